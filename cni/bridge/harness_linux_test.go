package bridge_test

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// space is a network namespace: a node or a container.
type space struct {
	*rig.Host
	id string // a container's
}

func newSpace(t *testing.T, id string) *space { return &space{plugintest.NewHost(t), id} }

// link returns nil if the interface does not exist.
func (s *space) link(t *testing.T, name string) netlink.Link {
	t.Helper()
	link, err := s.Conn.Link(name)
	if err != nil {
		require.ErrorIs(t, err, nl.ErrNotFound)
		return nil
	}
	return link
}

// addLink creates an unrelated interface that is up: one end of a veth pair,
// whose other end has an x after its name and stays here.
func (s *space) addLink(t *testing.T, name string) netlink.Link {
	t.Helper()
	attrs := netlink.NewLinkAttrs()
	attrs.Name = name
	pair := &netlink.Veth{LinkAttrs: attrs}
	pair.PeerName = name + "x"
	require.NoError(t, s.Conn.AddLink(pair))
	require.NoError(t, s.Conn.SetUp(s.link(t, name)))
	return s.link(t, name)
}

func (s *space) addBridge(t *testing.T, name string, addrs ...string) netlink.Link {
	t.Helper()
	attrs := netlink.NewLinkAttrs()
	attrs.Name = name
	require.NoError(t, s.Conn.AddLink(&netlink.Bridge{LinkAttrs: attrs}))
	require.NoError(t, s.Conn.SetUp(s.link(t, name)))
	for _, addr := range addrs {
		parsed, err := netlink.ParseAddr(addr)
		require.NoError(t, err)
		parsed.Flags = unix.IFA_F_NODAD
		require.NoError(t, s.Conn.ReplaceAddr(s.link(t, name), parsed))
	}
	return s.link(t, name)
}

// addUplink adds a port to the bridge that leads out of the node.
func (s *space) addUplink(t *testing.T, name, bridge string, mtu int) {
	t.Helper()
	testenv.Kernel(t, testenv.VXLAN)
	attrs := netlink.NewLinkAttrs()
	attrs.Name = name
	require.NoError(t, s.Conn.AddLink(&netlink.Vxlan{LinkAttrs: attrs, VxlanId: 1, Port: 4789}))
	require.NoError(t, s.Conn.SetMTU(s.link(t, name), mtu))
	require.NoError(t, s.Conn.SetMaster(s.link(t, name), s.link(t, bridge)))
}

// state returns the state that a failed ADD must restore: interfaces with their
// settings, addresses and routes. It omits the state that the kernel derives
// asynchronously: link-local addresses, and routes to own and to multicast addresses.
func (s *space) state(t *testing.T) []string {
	t.Helper()
	links, err := s.Conn.Links()
	require.NoError(t, err)
	var lines []string
	for _, link := range links {
		a := link.Attrs()
		noIPv6, _ := s.Conn.Sysctl("net/ipv6/conf/" + a.Name + "/disable_ipv6") // absent where the MTU is too small for IPv6
		lines = append(lines, fmt.Sprintf("link %s %s %q %s mtu %d master %d up %t promiscuous %t without IPv6 %s",
			a.Name, link.Type(), a.Alias, a.HardwareAddr, a.MTU,
			a.MasterIndex, a.RawFlags&unix.IFF_UP != 0, a.RawFlags&unix.IFF_PROMISC != 0, noIPv6))
	}
	addrs, err := s.Conn.Addrs(nil, unix.AF_UNSPEC)
	require.NoError(t, err)
	for _, addr := range addrs {
		if addr.Scope != unix.RT_SCOPE_LINK {
			lines = append(lines, fmt.Sprintf("address %s on %d", addr.IPNet, addr.LinkIndex))
		}
	}
	routes, err := s.Conn.Routes(&netlink.Route{}, netlink.RT_FILTER_TABLE, unix.AF_UNSPEC)
	require.NoError(t, err)
	for _, r := range routes {
		derived := r.Table == unix.RT_TABLE_LOCAL || r.Dst != nil && (r.Dst.IP.IsLinkLocalUnicast() || r.Dst.IP.IsMulticast())
		if !derived {
			lines = append(lines, fmt.Sprintf("route %s via %s dev %d table %d type %d",
				r.Dst, r.Gw, r.LinkIndex, r.Table, r.Type))
		}
	}
	slices.Sort(lines)
	return lines
}

// node is the node of the plugin, with its IPAM plugin.
type node struct {
	*space
	ipam    *fakeIPAM
	timeout time.Duration // of a call; 0: the plugin's own
}

func newNode(t *testing.T) *node {
	t.Helper()
	return &node{space: newSpace(t, ""), ipam: newFakeIPAM()}
}

// gateway is the usual configuration; edits change it, a nil value removes a key.
func config(edits ...any) map[string]any {
	c := map[string]any{"cniVersion": "1.1.0", "name": "pods", "type": "cnikit-bridge", "isDefaultGateway": true,
		"ipam": map[string]any{"type": "host-local"}}
	for i := 0; i < len(edits); i += 2 {
		key := edits[i].(string)
		if edits[i+1] == nil {
			delete(c, key)
			continue
		}
		c[key] = edits[i+1]
	}
	return c
}

// call runs the plugin on a thread of the node.
func (n *node) call(ctx context.Context, inv cni.Invocation, config map[string]any) ([]byte, error) {
	var err error
	if inv.Config, err = json.Marshal(config); err != nil {
		return nil, err
	}
	var out []byte
	err = n.Do(func() error {
		out, err = n.handler().Handle(ctx, inv)
		return err
	})
	return out, err
}

func (n *node) handler() cni.Handler {
	p := bridge.Plugin()
	if n.timeout != 0 {
		p.Timeout = n.timeout
	}
	p.Delegates = cni.Builtin{"host-local": n.ipam.plugin().Handler(), "dhcp": n.ipam.plugin().Handler()}
	return p.Handler()
}

func invocation(command cni.Command, pod *space, ifName string) cni.Invocation {
	return cni.Invocation{Command: command, ContainerID: pod.id, NetNS: pod.Path(), IfName: ifName}
}

func (n *node) add(pod *space, ifName string, config map[string]any) (*cni.Result, error) {
	out, err := n.call(context.Background(), invocation(cni.CommandAdd, pod, ifName), config)
	if err != nil {
		return nil, err
	}
	return cni.ParseResult(out, "")
}

func (n *node) mustAdd(t *testing.T, pod *space, ifName string, config map[string]any) *cni.Result {
	t.Helper()
	result, err := n.add(pod, ifName, config)
	require.NoError(t, err)
	return result
}

func (n *node) del(pod *space, ifName string, config map[string]any) error {
	_, err := n.call(context.Background(), invocation(cni.CommandDel, pod, ifName), config)
	return err
}

// check passes the result on as a runtime does.
func (n *node) check(pod *space, ifName string, config map[string]any, result *cni.Result) error {
	doc, err := result.Encode("1.1.0")
	if err != nil {
		return err
	}
	with := map[string]any{"prevResult": json.RawMessage(doc)}
	maps.Copy(with, config)
	_, err = n.call(context.Background(), invocation(cni.CommandCheck, pod, ifName), with)
	return err
}

// hostEnd returns the node's end of an attachment, or nil.
func (n *node) hostEnd(t *testing.T, pod *space, ifName string) netlink.Link {
	t.Helper()
	return n.link(t, netif.HostName(pod.id, ifName))
}

// address returns the first address of a family in a result.
func address(t *testing.T, r *cni.Result, v6 bool) netip.Addr {
	t.Helper()
	for _, ip := range r.IPs {
		if ip.Address.Addr().Is6() == v6 {
			return ip.Address.Addr()
		}
	}
	t.Fatalf("no address with IPv6=%t in %v", v6, r.IPs)
	return netip.Addr{}
}

func requireCode(t *testing.T, err error, code cni.Code, words ...string) {
	t.Helper()
	plugintest.RequireCode(t, err, code, words...)
	require.NotContains(t, strings.ToLower(err.Error()), "undo", "an undo step failed")
}

// size returns few for the short form of a test, and otherwise all.
func size(t testing.TB, few, all int) int {
	t.Helper()
	if testenv.Everything(t) {
		return all
	}
	return few
}
