package vxlan_test

import (
	"context"
	"fmt"
	"net"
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
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

const underlayMTU = 1500

// fabric has several nodes on one underlay.
type fabric struct {
	t     testing.TB
	ns    *cnitest.Namespace // of the underlay
	wire  *cnitest.Underlay
	nodes []*node
}

// node is a namespace with an underlay link, a pod in a namespace of its own, and a backend
// with an engine.
type node struct {
	t       testing.TB
	peer    overlay.Peer
	ns, pod *cnitest.Namespace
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

func newNamespace(t testing.TB) *cnitest.Namespace {
	t.Helper()
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Close() })
	return ns
}

func newFabric(t testing.TB, nodes int, options ...func(*node)) *fabric {
	t.Helper()
	testenv.Kernel(t, testenv.Veth, testenv.Bridge, testenv.VXLAN)
	f := &fabric{t: t, ns: newNamespace(t)}
	var err error
	f.wire, err = cnitest.NewUnderlay(f.ns, underlayMTU)
	require.NoError(t, err)
	for i := range nodes {
		n := &node{t: t, peer: peerNumber(i + 1), ns: newNamespace(t), pod: newNamespace(t)}
		n.run("sysctl net/ipv4/ip_forward=0") // a new namespace inherits the setting of the machine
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
	require.NoError(f.t,
		f.wire.Join(f.t.Context(), n.ns, "eth0", netip.PrefixFrom(n.peer.Underlay, n.peer.Underlay.BitLen()-8)))
	if n.peer.Alternate.IsValid() {
		n.run(fmt.Sprintf("ip address add %v/64 dev eth0 nodad", n.peer.Alternate))
	}
	if n.peer.Underlay.Is6() || n.peer.Alternate.Is6() { // see addPod
		n.run("ip address add fe80::" + strings.TrimPrefix(n.peer.Name, "node") + "/64 dev eth0 nodad")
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
	n.t.Helper()
	node := []string{
		"link add pod type veth peer name eth0 netns " + n.pod.Path(), "link set pod addrgenmode none up",
		"address add fe80::1/64 dev pod nodad",
	}
	pod := []string{"link set eth0 addrgenmode none up"}
	for _, cidr := range n.peer.PodCIDRs {
		gateway := cidr.Addr().Next()
		node = append(node, fmt.Sprintf("address add %v/%d dev pod %s", gateway, cidr.Bits(), noDAD(cidr)))
		pod = append(pod, fmt.Sprintf("address add %v/%d dev eth0 %s", gateway.Next(), cidr.Bits(), noDAD(cidr)),
			fmt.Sprintf("route add default via %v", gateway))
	}
	batch(n.t, n.ns, node...)
	batch(n.t, n.pod, pod...)
	n.eventually("local routes", func() bool { // the kernel adds them in the background, and tests compare states
		return strings.Count(n.run("ip -6 route show table local dev pod type local"), "\n") >=
			strings.Count(strings.Join(node, ""), "nodad")
	})
}

func noDAD(cidr netip.Prefix) string {
	if cidr.Addr().Is4() {
		return ""
	}
	return "nodad"
}

// batch runs commands of ip(8) in one process.
func batch(t testing.TB, ns *cnitest.Namespace, commands ...string) {
	t.Helper()
	ip := ns.Command(t.Context(), testenv.Tool(t, "ip"), "-batch", "-")
	ip.Stdin = strings.NewReader(strings.Join(commands, "\n") + "\n")
	out, err := ip.CombinedOutput()
	require.NoError(t, err, "%s\n%s", out, strings.Join(commands, "\n"))
}

// run runs commands in the node's namespace, separated by "; ", and returns their output. A
// command is a program, or "sysctl KEY=VALUE".
func (n *node) run(commands string) string {
	n.t.Helper()
	var all strings.Builder
	for command := range strings.SplitSeq(commands, "; ") {
		if setting, ok := strings.CutPrefix(command, "sysctl "); ok {
			key, value, _ := strings.Cut(setting, "=")
			require.NoError(n.t, n.ns.Do(func() error { return os.WriteFile("/proc/sys/"+key, []byte(value), 0) }))
			continue
		}
		args := strings.Fields(command)
		for i := range args {
			args[i] = strings.Trim(args[i], `"`)
		}
		out, err := n.ns.Command(n.t.Context(), testenv.Tool(n.t, args[0]), args[1:]...).CombinedOutput()
		require.NoError(n.t, err, "%s: %s", command, out)
		all.Write(out)
	}
	return all.String()
}

// start creates a backend in the node's namespace, and an engine without periodic resync:
// all repairs follow from events.
func (n *node) start(c vxlan.Config) {
	n.t.Helper()
	n.prepare(c)
	n.launch()
}

func (n *node) prepare(c vxlan.Config) {
	n.t.Helper()
	c.NetNS = n.ns.Path()
	backend, err := vxlan.New(c)
	require.NoError(n.t, err)
	n.t.Cleanup(func() { _ = backend.Close() })
	n.backend, n.whole = backend, backend
	if n.filtered {
		n.whole, err = filter.New(backend,
			filter.Config{NetNS: c.NetNS, Port: c.Port, VNI: c.VNI, Linger: c.Linger, Inside: []string{"pod"}})
		require.NoError(n.t, err)
	}
	n.options.Targets, n.options.Resync = n.whole.Targets(), -1
	n.options.BackoffMin = 5 * time.Millisecond // tests undo changes at once, which looks like a contested key
	n.engine, err = reconcile.New(n.options)
	require.NoError(n.t, err)
}

func (n *node) launch() {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { _ = n.engine.Run(ctx) })
	wg.Go(func() {
		if err := n.whole.Watch(ctx, n.engine.Trigger); err != nil {
			n.t.Error(err)
		}
	})
	n.stop = sync.OnceFunc(func() {
		cancel()
		wg.Wait()
	})
	n.t.Cleanup(n.stop)
}

// restart replaces the backend, and waits until it has converged.
func (n *node) restart(c vxlan.Config, t overlay.Topology) {
	n.t.Helper()
	n.stop()
	n.start(c)
	require.NoError(n.t, n.whole.SetTopology(t))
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

// eventually waits for a condition, with a time limit for busy machines.
func (n *node) eventually(event string, done func() bool) {
	n.t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); !done(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			n.t.Fatalf("no %s; %s\n%s", event, n.failing(), n.state())
		}
	}
}

// settled waits until all targets have converged, and a new observation finds no
// difference.
func (n *node) settled() {
	n.t.Helper()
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
	n.t.Helper()
	s, err := n.ns.State()
	if err != nil { // a link was deleted in the meantime
		return err.Error()
	}
	s = slices.DeleteFunc(s, func(line string) bool {
		return !strings.Contains(line, "cnikit.5000") && !strings.Contains(line, "proto 155") ||
			strings.HasSuffix(line, "proto 2")
	})
	for _, key := range []string{"ipv4/ip_forward", "ipv6/conf/all/forwarding", "ipv4/conf/cnikit.5000/forwarding"} {
		_ = n.ns.Do(func() error {
			value, err := os.ReadFile("/proc/sys/net/" + key)
			s = append(s, key+" "+strings.TrimSpace(string(value)))
			return err
		})
	}
	link, _ := n.ns.Command(n.t.Context(), testenv.Tool(n.t, "ip"), "-details", "link", "show", "cnikit.5000").Output()
	s = append(s, regexp.MustCompile("NOARP|(no)?learning").FindAllString(string(link), -1)...)
	return s.String() + "\n"
}

// index returns the index of the device.
func (n *node) index() int {
	n.t.Helper()
	var link *net.Interface
	require.NoError(n.t, n.ns.Do(func() (err error) {
		link, err = net.InterfaceByName("cnikit.5000")
		return err
	}))
	return link.Index
}

// reach fails the test unless a pod reaches another in a family, 0 for IPv4 and 1 for IPv6.
func reach(from, to *node, family int) {
	from.t.Helper()
	var err error
	for range 20 { // a busy machine may lose some packets
		if _, err = from.pod.Ping(from.t.Context(),
			cnitest.Ping{To: to.peer.PodCIDRs[family].Addr().Next().Next()}); err == nil {
			return
		}
	}
	require.NoError(from.t, err, "%s to %s\n%s", from.peer.Name, to.peer.Name, from.state())
}

// allReach fails the test unless every pod reaches every other in both families.
func allReach(nodes ...*node) {
	for _, from := range nodes {
		from.t.Helper()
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
	t := from.t
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	var flows []*cnitest.Flow
	interval := 2 * time.Millisecond
	if os.Getenv("CNIKIT_GUEST") != "" { // the echo would take most of an emulated CPU
		interval *= 25
	}
	for family, cidr := range to.peer.PodCIDRs {
		reach(from, to, family)
		flow, err := cnitest.OpenUDP(ctx, from.pod, to.pod, cidr.Addr().Next().Next(), interval)
		require.NoError(t, err)
		flows = append(flows, flow)
		running.Go(func() { flow.Run(ctx) })
		from.eventually("echo", func() bool { return flow.Report().Back > 0 })
	}
	return func() {
		t.Helper()
		cancel()
		running.Wait()
		for _, flow := range flows {
			require.Zero(t, flow.Report().Lost(), "%s to %s: %v", from.peer.Name, to.peer.Name, flow.Report())
		}
	}
}
