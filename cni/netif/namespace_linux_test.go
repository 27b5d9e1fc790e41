package netif_test

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestClosedHandle calls all methods on a thread of a node whose interface has the name
// of the container's, as in an undo step that runs after a deferred Close.
func TestClosedHandle(t *testing.T) {
	node, pod, other := newSpace(t), newSpace(t), newSpace(t)
	node.addLink(t, "eth0")
	pod.addLink(t, "eth0")
	before, inPod := node.state(t), pod.state(t)
	require.NoError(t, node.ns.Do(func() error {
		pod.Close()
		testenv.Closed(t, pod.Namespace, []string{"Close", "On", "Named", "WithUndo"}, "eth0", 1, true, other.Namespace,
			netif.Veth{Name: "new0", Peer: "new1"}, netif.Bridge{Name: "br0"},
			netif.AddressChange{Added: []netip.Prefix{netip.MustParsePrefix("10.1.0.1/24")}},
			[]netip.Prefix{netip.MustParsePrefix("10.1.0.1/24")}, netip.MustParsePrefix("10.1.0.1/24"),
			netip.MustParseAddr("fd00::1"), netif.Route{Dst: netip.MustParsePrefix("10.2.0.0/16")})
		_, _, err := other.CreateVeth(netif.Veth{Name: "new0", Peer: "new1"}, pod.Namespace)
		require.ErrorIs(t, err, fs.ErrClosed)
		pod.Close()
		return nil
	}))
	require.Equal(t, before, node.state(t))
	require.Equal(t, inPod, pod.state(t))
	require.Equal(t, []string{"lo"}, other.names(t))
}

func (s space) state(t *testing.T) []string {
	t.Helper()
	links, err := s.nl.Links()
	require.NoError(t, err)
	var state []string
	for _, l := range links {
		a := l.Attrs()
		addrs, err := s.nl.Addrs(l, 0)
		require.NoError(t, err)
		state = append(state, fmt.Sprint(a.Name, a.Flags, a.Alias, a.MasterIndex, addrs))
	}
	return state
}

func TestWatch(t *testing.T) {
	node := newSpace(t)
	_, _, err := node.EnsureBridge(netif.Bridge{Name: "br0"})
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	changed, ended := make(chan struct{}, 1000), make(chan error)
	go func() { ended <- node.Watch(ctx, func() { changed <- struct{}{} }) }()
	<-changed

	gateway := netip.MustParsePrefix("10.0.0.1/24")
	for _, test := range []struct {
		name   string
		change func() error
	}{
		{"address added", func() error { return node.Named("br0").AddAddresses(gateway) }},
		{"address removed", func() error {
			return node.Named("br0").RevertAddresses(netif.AddressChange{Added: []netip.Prefix{gateway}})
		}},
		{"setting", func() error {
			_, err := node.Named("br0").SetSetting("ipv4/conf/forwarding", "1")
			return err
		}},
		{"interface", func() error { return node.Named("br0").SetAlias("x") }},
	} {
		for quiet := false; !quiet; { // a new bridge gets its link-local address asynchronously
			select {
			case <-changed:
			case <-time.After(100 * time.Millisecond):
				quiet = true
			}
		}
		require.NoError(t, test.change(), test.name)
		select {
		case <-changed:
		case <-time.After(time.Minute):
			t.Fatal("no call: " + test.name)
		}
	}
	cancel()
	require.NoError(t, <-ended)
}

func TestWaysOut(t *testing.T) {
	s := newSpace(t)
	index := s.addLink(t, "mark").Attrs().Index
	require.NoError(t, s.Do(func() error {
		_, err := net.InterfaceByName("mark")
		return err
	}))
	require.ErrorIs(t, s.Do(func() error { return fs.ErrInvalid }), fs.ErrInvalid)
	require.NoError(t, s.Netlink(func(h *netlink.Handle) error {
		return h.LinkSetTxQLen(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: index}}, 77)
	}))
	require.Equal(t, 77, s.link(t, "mark").Attrs().TxQLen)
	require.NoError(t, s.WithFd(func(fd int) error {
		again, err := netif.Open(fmt.Sprintf("/proc/self/fd/%d", fd))
		require.NoError(t, err)
		defer again.Close()
		_, err = again.Link("mark")
		return err
	}))
}

// TestKeptNetlinkHandle uses the handle on a thread of the node, as an undo function would.
func TestKeptNetlinkHandle(t *testing.T) {
	uses := map[string]func(*netlink.Handle){
		"returns": func(*netlink.Handle) {},
		"closes":  func(h *netlink.Handle) { h.Close() },
		"panics":  func(*netlink.Handle) { panic("on purpose") },
	}
	for name, use := range uses {
		t.Run("the function "+name, func(t *testing.T) {
			node, pod := newSpace(t), newSpace(t)
			uplink := node.addLink(t, "eth0")
			pod.addLink(t, "eth0")
			before, inPod := node.state(t), pod.state(t)

			var kept *netlink.Handle
			func() {
				defer func() { _ = recover() }()
				require.NoError(t, pod.Netlink(func(h *netlink.Handle) error {
					kept = h
					use(h)
					return nil
				}))
			}()

			// The node's next socket gets the number of the closed descriptor.
			require.NoError(t, node.Netlink(func(*netlink.Handle) error {
				_, generic := kept.GenlFamilyList()
				assert.Error(t, generic, "generic netlink")
				assert.Error(t, kept.ConntrackTableFlush(netlink.ConntrackTable), "netfilter")
				assert.Error(t, kept.XfrmPolicyFlush(), "xfrm")
				assert.Error(t, kept.LinkDel(uplink), "route netlink")
				return nil
			}))
			require.Equal(t, before, node.state(t))
			require.Equal(t, inPod, pod.state(t))
		})
	}
}

// An open socket would keep the namespace of a deleted pod alive, with its interfaces.
func TestNetlinkLeavesNoSocket(t *testing.T) {
	pod := newSpace(t)
	sockets := func() (count int) {
		require.NoError(t, pod.Do(func() error {
			table, err := os.ReadFile("/proc/thread-self/net/netlink")
			count = bytes.Count(table, []byte("\n"))
			return err
		}))
		return count
	}
	before := sockets()

	var kept *netlink.Handle
	require.NoError(t, pod.Netlink(func(h *netlink.Handle) error {
		kept = h
		require.Equal(t, before+1, sockets())
		return nil
	}))
	require.Equal(t, before, sockets())
	runtime.KeepAlive(kept)
}
