package netif_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/netif"
)

// undoStack is the stack of a cni.Request.
type undoStack []func(context.Context) error

func (u *undoStack) push(_ string, fn func(context.Context) error) { *u = append(*u, fn) }

func (u *undoStack) run(t *testing.T) (err error) {
	for _, fn := range slices.Backward(*u) {
		err = errors.Join(err, fn(t.Context()))
	}
	return err
}

// snapshot describes everything that WithUndo restores. The kernel adds the omitted parts in the background.
func (s space) snapshot(t *testing.T) (lines []string) {
	t.Helper()
	links, err := s.Links()
	require.NoError(t, err)
	names := map[int]string{}
	for _, l := range links {
		names[l.Index] = l.Name
		addrs, err := s.On(l).Addresses()
		require.NoError(t, err)
		slices.SortFunc(addrs, func(a, b netip.Prefix) int { return a.Addr().Compare(b.Addr()) })
		filter, err := s.On(l).Setting("ipv4/conf/arp_filter")
		require.NoError(t, err)
		lines = append(lines, fmt.Sprintln(l.Name, l.Up, l.Alias, l.MAC, l.MTU, addrs, filter))
	}
	routes, err := s.nl.Routes(&netlink.Route{}, netlink.RT_FILTER_TABLE, unix.AF_UNSPEC)
	require.NoError(t, err)
	for _, r := range routes {
		if r.Table == unix.RT_TABLE_LOCAL || r.Dst != nil && r.Dst.IP.IsLinkLocalUnicast() {
			continue
		}
		hops := r.MultiPath
		if hops == nil {
			hops = []*netlink.NexthopInfo{{LinkIndex: r.LinkIndex, Gw: r.Gw}}
		}
		for _, hop := range hops {
			lines = append(lines,
				fmt.Sprintln(r.Dst, hop.Gw, names[hop.LinkIndex], r.Src, r.Table, r.Priority, r.MTU, r.Protocol))
		}
	}
	rules, err := s.Rules()
	require.NoError(t, err)
	ports, err := s.Sysctl("net.ipv4.ip_local_reserved_ports")
	require.NoError(t, err)
	slices.Sort(lines)
	return append(lines, fmt.Sprint(rules), ports)
}

// twoNetworks returns a container with a default route of each family through each of its interfaces.
func twoNetworks(t *testing.T) space {
	t.Helper()
	pod := routed(t)
	require.NoError(t, pod.Named("net1").AddRoutesBeside(route("0.0.0.0/0", "10.2.0.1"), route("::/0", "fd02::1")))
	require.NoError(t, pod.Named("eth0").AddRoutesBeside(route("0.0.0.0/0", "10.1.0.1"), route("::/0", "fd00::1"),
		route("10.9.0.0/16", "192.0.2.1")))
	return pod
}

func TestUndo(t *testing.T) {
	type handles struct {
		pod, other *netif.Namespace
		netif.Interface
	}
	rule := netif.Rule{Priority: 10, From: parse("10.1.0.2/32")[0], Table: 7}
	second := func(_ any, err error) error { return err }
	for name, change := range map[string]func(handles) error{
		"SetDown":  func(h handles) error { return h.SetDown() },
		"SetUp":    func(h handles) error { return h.pod.Named("net1x").SetUp() },
		"SetAlias": func(h handles) error { return h.SetAlias("mark") },
		"SetMTU":   func(h handles) error { return h.SetMTU(1400) },
		"SetMAC":   func(h handles) error { return h.SetMAC(net.HardwareAddr{2, 0, 0, 0, 0, 1}) },
		"SetName": func(h handles) error {
			return errors.Join(h.SetDown(), h.SetName("new0"), second(h.SetSetting("ipv4/conf/arp_filter", "1")), h.SetUp())
		},
		"SetSysctl": func(h handles) error { return second(h.pod.SetSysctl("net.ipv4.ip_local_reserved_ports", "80")) },
		"AddAddresses": func(h handles) error {
			return h.AddAddresses(parse("10.1.0.2/24", "10.3.0.2/24", "fd03::2/64")...)
		},
		"DeleteAddresses": func(h handles) error { return h.DeleteAddresses(parse("10.1.0.2/24", "fd00::2/64")...) },
		"SetGateways":     func(h handles) error { return second(h.SetGateways(parse("10.4.0.1/24"), true)) },
		"AddRoutes": func(h handles) error {
			return h.AddRoutes(route("10.9.0.0/16", "192.0.2.1"), route("fd09::/64", ""))
		},
		"DeleteRoutes": func(h handles) error { return h.DeleteRoutes(route("10.9.0.0/16", "192.0.2.1")) },
		"MoveRoutes":   func(h handles) error { return h.MoveRoutes(0, 1000) },
		"AddRules":     func(h handles) error { return h.pod.AddRules(rule, netif.Rule{Priority: 11, To: parse("::/0")[0]}) },
		"DeleteRules":  func(h handles) error { return h.pod.DeleteRules(rule) },
		"MoveTo":       func(h handles) error { return second(h.MoveTo(h.other, "moved0")) },
		"CreateVeth": func(h handles) error {
			_, _, err := h.pod.CreateVeth(netif.Veth{Name: "new0", Peer: "new1"}, h.other)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			pod, other := twoNetworks(t), newSpace(t)
			require.NoError(t, pod.AddRules(rule))
			before, outside := pod.snapshot(t), other.snapshot(t)
			var undo undoStack
			h := handles{pod: pod.open(t).WithUndo(undo.push), other: other.open(t)}
			var err error
			h.Interface, err = h.pod.Interface("eth0")
			require.NoError(t, err)
			require.NoError(t, change(h))
			require.NotEqual(t, before, pod.snapshot(t))
			h.pod.Close()
			h.other.Close()
			require.NoError(t, undo.run(t))
			require.Equal(t, before, pod.snapshot(t))
			require.Equal(t, outside, other.snapshot(t))
		})
	}
}

// open returns another handle.
func (s space) open(t *testing.T) *netif.Namespace {
	t.Helper()
	n, err := netif.Open(s.ns.Path())
	require.NoError(t, err)
	t.Cleanup(n.Close)
	return n
}

func TestUndoTouchesOnlyItsInterface(t *testing.T) {
	pod, next := newSpace(t), newSpace(t)
	link := pod.addLink(t, "eth0")
	next.addLink(t, "eth0")
	require.NoError(t, next.Named("eth0").SetMTU(9000))
	path := filepath.Join(t.TempDir(), "netns")
	lead := func(to string) {
		_ = os.Remove(path)
		require.NoError(t, os.Symlink(to, path))
	}
	lead(pod.ns.Path())
	handle, err := netif.Open(path)
	require.NoError(t, err)
	var undo undoStack
	require.NoError(t, handle.WithUndo(undo.push).Named("eth0").SetMTU(1400))
	handle.Close()

	for _, to := range []string{next.ns.Path(), "/none", os.DevNull} {
		lead(to)
		require.NoError(t, undo.run(t), to)
	}
	require.Equal(t, 9000, next.link(t, "eth0").Attrs().MTU)

	lead(pod.ns.Path())
	require.NoError(t, pod.nl.SetName(link, "new0"))
	require.NoError(t, pod.Named("eth0x").SetName("eth0"))
	require.NoError(t, pod.Named("eth0").SetMTU(9000))
	require.NoError(t, undo.run(t))
	require.Equal(t, []int{1500, 9000}, []int{pod.link(t, "new0").Attrs().MTU, pod.link(t, "eth0").Attrs().MTU})
	require.NoError(t, pod.Named("new0").Delete())
	require.NoError(t, undo.run(t), "the interface is gone")
}

func TestUndoOnTheNode(t *testing.T) {
	node, elsewhere := newSpace(t), newSpace(t)
	var undo undoStack
	require.NoError(t, node.Do(func() error {
		here, err := netif.Current()
		require.NoError(t, err)
		defer here.Close()
		return here.WithUndo(undo.push).Named("lo").SetAlias("mark")
	}))
	run := func() error { return undo.run(t) }
	require.ErrorContains(t, elsewhere.Do(run), "another network namespace")
	require.NoError(t, node.Do(run))
	require.Empty(t, node.link(t, "lo").Attrs().Alias)
}
