package vxlan_test

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

const underlayMTU = 1500

// fabric has several nodes on one underlay.
type fabric struct {
	t      testing.TB
	bridge *rig.Host // of the underlay
	wire   *cnitest.Underlay
	nodes  []*node
}

// node is a namespace with an underlay link, a pod in a namespace of its own, and a backend
// with an engine.
type node struct {
	*rig.Host
	peer    overlay.Peer
	pod     *rig.Host
	backend *vxlan.Backend
	whole   overlay.Backend // backend, with its filter if the node is filtered
	engine  *reconcile.Engine
	stop    func() // engine and watch; the state of the kernel stays

	filtered bool
	options  reconcile.Options
}

// These are options of newFabric.
func filtered(n *node) { n.filtered = true }
func direct(n *node)   { n.peer.Path = overlay.Direct }
func dualStack(n *node) {
	n.peer.Alternate = netip.MustParseAddr(fmt.Sprintf("2001:db8::%d", n.peer.Underlay.As4()[3]))
}
func advertising(n *node) { n.peer.Tunnel = overlay.Parameters{Port: 4789, VNI: 5000, MTU: 1400} }

func overIPv6(n *node) {
	dualStack(n)
	n.peer.Underlay, n.peer.Alternate = n.peer.Alternate, netip.Addr{}
}

// some returns all cases of a long test, or by hand only the first n.
func some[T any](t testing.TB, n int, cases []T) []T {
	if testenv.Everything(t) {
		return cases
	}
	return cases[:n]
}

func newFabric(t testing.TB, nodes int, options ...func(*node)) *fabric {
	t.Helper()
	testenv.Kernel(t, testenv.Veth, testenv.Bridge, testenv.VXLAN)
	f := &fabric{t: t}
	f.wire, f.bridge = rig.NewUnderlay(t, underlayMTU)
	for i := range nodes {
		n := &node{Host: rig.NewHost(t), peer: peerNumber(i + 1), pod: rig.NewHost(t)}
		n.Run("sysctl net/ipv4/ip_forward=0") // a new namespace inherits the setting of the machine
		for _, option := range options {
			option(n)
		}
		f.join(n)
		n.addPod()
		f.nodes = append(f.nodes, n)
	}
	return f
}

// join connects a node to the underlay.
func (f *fabric) join(n *node) {
	f.t.Helper()
	n.Join(f.wire, netip.PrefixFrom(n.peer.Underlay, n.peer.Underlay.BitLen()-8).String())
	if n.peer.Alternate.IsValid() {
		n.Up("eth0", n.peer.Alternate.String()+"/64")
	}
	if n.peer.Underlay.Is6() || n.peer.Alternate.Is6() { // see addPod
		n.Up("eth0", "fe80::"+strings.TrimPrefix(n.peer.Name, "node")+"/64")
	}
}

// peerNumber returns node n: Pod CIDRs 10.244.n.0/24 and fd00:10:244:n::/64.
func peerNumber(n int) overlay.Peer {
	uid := fmt.Sprintf("uid-%d", n)
	return overlay.Peer{
		Name: fmt.Sprintf("node%d", n), UID: uid, MAC: overlay.TunnelMAC(uid),
		Underlay: netip.AddrFrom4([4]byte{192, 0, 2, byte(n)}),
		PodCIDRs: []netip.Prefix{
			netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 244, byte(n), 0}), 24),
			netip.MustParsePrefix(fmt.Sprintf("fd00:10:244:%x::/64", n)),
		},
	}
}

// addPod adds one pod to the node, with the first address after the gateway's. Without a
// link-local address the kernel does not solicit the pod for packets that it forwards.
func (n *node) addPod() {
	n.T.Helper()
	n.Veth("pod", n.pod, "eth0")
	rig.Must(n.T, n.Conn.SetNoLinkLocal(n.Link("pod")), n.pod.Conn.SetNoLinkLocal(n.pod.Link("eth0")))
	n.Up("pod", "fe80::1/64")
	local6 := 1
	for _, cidr := range n.peer.PodCIDRs {
		gateway := cidr.Addr().Next()
		n.Up("pod", netip.PrefixFrom(gateway, cidr.Bits()).String())
		n.pod.Up("eth0", netip.PrefixFrom(gateway.Next(), cidr.Bits()).String())
		n.pod.Gateways(gateway.String())
		if gateway.Is6() {
			local6++
		}
	}
	n.eventually("local routes", func() bool { // the kernel adds them in the background, and tests compare states
		return strings.Count(n.Run("ip -6 route show table local dev pod type local"), "\n") >= local6
	})
}

// start creates a backend in the node's namespace, and an engine without periodic resync:
// all repairs follow from events.
func (n *node) start(c vxlan.Config) {
	n.T.Helper()
	n.prepare(c)
	n.launch()
}

func (n *node) prepare(c vxlan.Config) {
	n.T.Helper()
	c.NetNS = n.Path()
	backend, err := vxlan.New(c)
	require.NoError(n.T, err)
	n.T.Cleanup(func() { _ = backend.Close() })
	n.backend, n.whole = backend, backend
	if n.filtered {
		n.whole, err = filter.New(backend, filter.Config{NetNS: c.NetNS, Linger: c.Linger, Inside: []string{"pod"}})
		require.NoError(n.T, err)
	}
	n.options.Targets, n.options.Resync = n.whole.Targets(), -1
	n.options.BackoffMin = 5 * time.Millisecond // tests undo changes at once, which looks like a contested key
	n.engine, err = reconcile.New(n.options)
	require.NoError(n.T, err)
}

func (n *node) launch() {
	backend, engine := n.whole, n.engine
	n.stop = rig.Background(n.T, engine.Run, func(ctx context.Context) error { return backend.Watch(ctx, engine.Trigger) })
}

// restart replaces the backend, and waits until it has converged.
func (n *node) restart(c vxlan.Config, t overlay.Topology) {
	n.T.Helper()
	n.stop()
	n.start(c)
	require.NoError(n.T, n.whole.SetTopology(t))
	n.settled()
}

// start starts all nodes with a topology of all nodes.
func (f *fabric) start(c vxlan.Config) {
	f.t.Helper()
	for _, n := range f.nodes {
		n.start(c)
	}
	f.setNodes(f.nodes...)
	f.settled()
}

func (f *fabric) settled() {
	f.t.Helper()
	for _, n := range f.nodes {
		n.settled()
	}
}

// setNodes sets the topology of all nodes to these nodes.
func (f *fabric) setNodes(nodes ...*node) {
	f.t.Helper()
	for _, n := range f.nodes {
		require.NoError(f.t, n.whole.SetTopology(topology(n, nodes...)))
	}
}

func topology(self *node, nodes ...*node) overlay.Topology {
	t := overlay.Topology{Self: &self.peer}
	for _, n := range nodes {
		if n != self {
			t.Peers = append(t.Peers, n.peer)
		}
	}
	return t
}

// eventually waits for a condition, and prints the node's state if it does not come true.
func (n *node) eventually(event string, done func() bool) {
	n.T.Helper()
	for deadline := time.Now().Add(rig.Patience); !done(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			n.T.Fatalf("no %s; %s\n%s", event, n.failing(), n.state())
		}
	}
}

// settled waits until all targets have converged, and a new observation finds no
// difference.
func (n *node) settled() {
	n.T.Helper()
	n.eventually("convergence of "+n.peer.Name, func() bool {
		plan, err := n.engine.Plan(context.Background())
		return err == nil && plan.Empty() && n.converged()
	})
}

func (n *node) converged() bool {
	return !slices.ContainsFunc(n.engine.Status().Targets, func(s reconcile.TargetStatus) bool { return !s.Converged })
}

// failing prints the state of the engine.
func (n *node) failing() string { return fmt.Sprintf("%+v", n.engine.Status()) }

// state returns the node's state without its pod, its underlay and the routes of the
// kernel.
func (n *node) state() string {
	n.T.Helper()
	s, err := n.State()
	if err != nil { // a link was deleted in the meantime
		return err.Error()
	}
	s = slices.DeleteFunc(s, func(line string) bool {
		return !strings.Contains(line, "cnikit.5000") && !strings.Contains(line, "proto 155") ||
			strings.HasSuffix(line, "proto 2")
	})
	for _, key := range []string{"ipv4/ip_forward", "ipv6/conf/all/forwarding", "ipv4/conf/cnikit.5000/forwarding"} {
		value, _ := n.Conn.Sysctl("net/" + key)
		s = append(s, key+" "+value)
	}
	link, _ := n.Command(n.T.Context(), testenv.Tool(n.T, "ip"), "-details", "link", "show", "cnikit.5000").Output()
	s = append(s, regexp.MustCompile("NOARP|(no)?learning").FindAllString(string(link), -1)...)
	return s.String() + "\n"
}

// index returns the index of the device.
func (n *node) index() int {
	n.T.Helper()
	return n.Link("cnikit.5000").Attrs().Index
}

// reach fails the test unless a pod reaches another in a family, 0 for IPv4 and 1 for IPv6.
func reach(from, to *node, family int) {
	from.T.Helper()
	var err error
	for range 20 { // a busy machine may lose some packets
		if _, err = from.pod.Ping(from.T.Context(),
			cnitest.Ping{To: to.peer.PodCIDRs[family].Addr().Next().Next()}); err == nil {
			return
		}
	}
	require.NoError(from.T, err, "%s to %s\n%s", from.peer.Name, to.peer.Name, from.state())
}

// allReach fails the test unless every pod reaches every other in both families.
func allReach(nodes ...*node) {
	for _, from := range nodes {
		from.T.Helper()
		for _, to := range nodes {
			if from != to {
				reach(from, to, 0)
				reach(from, to, 1)
			}
		}
	}
}

// echo runs a UDP echo between two pods in both families. The returned function ends it, and fails the test if a
// datagram was lost.
func echo(from, to *node) (lossless func()) {
	from.T.Helper()
	var pods []netip.Addr
	for family, cidr := range to.peer.PodCIDRs {
		reach(from, to, family)
		pods = append(pods, cidr.Addr().Next().Next())
	}
	return echoAt(from, from.pod, to.pod, pods)
}

// echoAt is like echo between a client on a node and the addresses of any server.
func echoAt(from *node, client, server *rig.Host, addrs []netip.Addr) (lossless func()) {
	t := from.T
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	var flows []*cnitest.Flow
	interval := 2 * time.Millisecond
	if os.Getenv("CNIKIT_GUEST") != "" { // the echo would take most of an emulated CPU
		interval *= 25
	}
	for _, addr := range addrs {
		flow, err := cnitest.OpenUDP(ctx, client.Namespace, server.Namespace, addr, interval)
		require.NoError(t, err)
		flows = append(flows, flow)
		running.Go(func() { flow.Run(ctx) })
		from.eventually("echo", func() bool { return flow.Report().Back > 0 })
	}
	return func() {
		t.Helper()
		cancel()
		running.Wait()
		for i, flow := range flows {
			require.Zero(t, flow.Report().Lost(), "%s to %v: %v", from.peer.Name, addrs[i], flow.Report())
		}
	}
}
