package segments

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/overlay/internal/segmentrules"
	"github.com/cnikit/cnikit/reconcile"
)

const network = "tenants"

var names = segment.Of(network)

// declared is short for the argument of Replace and Amend.
type declared = map[string]Segment

// A site has nodes on one underlay. They are named a, b, c and so on, and their addresses end in 1, 2, 3.
type site struct {
	t     testing.TB
	nodes []*node
}

// A node runs a set, its rules and an engine in the test's process. The engine has no periodic resync, so the events
// must show each drift.
type node struct {
	*rig.Host
	self    overlay.Peer
	peers   []overlay.Peer
	maxMTU  int
	port    int
	holdFor time.Duration
	bare    bool // The node has no rules, so that only the links' own settings take effect.

	set    *Set
	rules  *segmentrules.Rules
	conn   *hostnet.Conn
	engine *reconcile.Engine
	stop   func()
}

// newSite returns nodes that are not started. prefix is "192.0.2." or "2001:db8::".
func newSite(t testing.TB, count int, prefix string) *site {
	testenv.Kernel(t, testenv.Veth, testenv.Bridge, testenv.VXLAN)
	wire, _ := rig.NewUnderlay(t, 1500)

	s := &site{t: t}
	var all []overlay.Peer
	for i := range count {
		address := netip.MustParseAddr(fmt.Sprint(prefix, i+1))
		all = append(all, overlay.Peer{Name: string(rune('a' + i)), Underlay: address})
	}
	for i, self := range all {
		n := &node{Host: rig.NewHost(t), self: self, peers: slices.Delete(slices.Clone(all), i, i+1), holdFor: time.Hour}
		n.Join(wire, netip.PrefixFrom(self.Underlay, self.Underlay.BitLen()-16).String())
		s.nodes = append(s.nodes, n)
	}
	return s
}

// startSite returns running nodes on an IPv4 underlay that have converged on some segments.
func startSite(t testing.TB, count int, segments declared) []*node {
	s := newSite(t, count, "192.0.2.")
	s.start(segments)
	return s.nodes
}

func (s *site) start(segments declared) {
	for _, n := range s.nodes {
		n.start()
		n.replace(segments)
	}
}

// start runs a new set, which has the nodes but no declarations yet.
func (n *node) start() {
	n.prepare()
	n.change(overlay.Change{Added: n.peers})
	n.run()
}

// prepare creates the set, its rules and its engine.
func (n *node) prepare() {
	var err error
	n.set = New(Options{Port: n.port})
	n.rules, err = segmentrules.New(segmentrules.Config{Network: network, NetNS: n.Path(), Port: n.set.udpPort})
	require.NoError(n.T, err)

	rules, targets := n.rules.Describe(), n.rules.Targets()
	if n.bare {
		nothing := reconcile.NewTable("no rules", noStore{}, reconcile.TableOptions[int, int]{})
		nothing.Replace(nil)
		rules.Essential = []reconcile.Target{nothing}
		targets = rules.Essential
	}

	var engine *reconcile.Engine
	own := n.set.attach(agentSide{
		node: n.self.Name, network: network, maxMTU: n.maxMTU, rules: rules, refresh: func() {},
		trigger: func(targets ...reconcile.Target) { engine.Trigger(targets...) },
		engine:  func() reconcile.Status { return engine.Status() },
	})
	engine, err = reconcile.New(reconcile.Options{
		Targets: slices.Concat(targets, own), Resync: -1, BackoffMin: 5 * time.Millisecond, BackoffMax: time.Second,
		HoldFor: n.holdFor, Timeout: rig.Patience,
	})
	require.NoError(n.T, err)
	n.engine = engine

	n.In(func() (err error) {
		n.conn, err = n.set.kernel.dialer.Connect("")
		return err
	})
	n.T.Cleanup(n.set.kernel.close)
}

func (n *node) run() {
	var view *nl.View
	n.In(func() (err error) {
		view, err = nl.OpenView()
		return err
	})
	n.T.Cleanup(view.Close)

	set, rules, engine := n.set, n.rules, n.engine
	parts := []func(context.Context) error{
		view.Run, engine.Run, func(ctx context.Context) error { return set.kernel.watch(nl.WithView(ctx, view)) },
	}
	if !n.bare {
		parts = append(parts, func(ctx context.Context) error { return rules.Watch(ctx, engine.Trigger) })
	}
	n.stop = rig.Background(n.T, parts...)
}

type noStore struct{}

func (noStore) Observe(context.Context) (map[int]int, error) { return nil, nil }
func (noStore) Apply(context.Context, int, int, *int) error  { return nil }
func (noStore) Delete(context.Context, int, int) error       { return nil }

// change delivers a change of the peers, or of n.self.
func (n *node) change(c overlay.Change) {
	changed := func(p overlay.Peer) bool {
		return slices.ContainsFunc(slices.Concat(c.Removed, c.Added), func(o overlay.Peer) bool { return o.Name == p.Name })
	}
	n.peers = append(slices.DeleteFunc(slices.Clone(n.peers), changed), c.Added...)

	n.rules.SetTopology(overlay.Topology{Self: &n.self, Peers: n.peers})
	n.set.changeNodes(&n.self, c)
}

func (n *node) replace(segments declared) {
	n.T.Helper()
	n.set.Replace(segments)
	n.settle()
}

// settle waits until the kernel has the desired state, apart from held deletes. It triggers nothing.
func (n *node) settle() {
	n.T.Helper()
	rig.Retry(n.T, "the segments converge", func() error {
		plan, err := n.engine.Plan(n.T.Context())
		for _, target := range plan.Targets {
			outstanding := func(c reconcile.Change) bool { return !c.Held }
			if target.Err != nil || slices.ContainsFunc(target.Changes, outstanding) {
				return fmt.Errorf("%v%+v", plan, n.engine.Status().Targets)
			}
		}
		return err
	})
}

// await waits for a condition without reading anything through the set, because a plan would refresh its records.
func (n *node) await(what string, holds func() bool) {
	n.T.Helper()
	rig.Await(n.T, what, holds)
}

// idle waits until the set has handled all events so far, and the engine has done what they caused.
func (n *node) idle() {
	n.T.Helper()
	for {
		rig.Settle(n.T, n.engine)
		before := n.requests()
		time.Sleep(100 * time.Millisecond) // The view holds the events of a new link back for half of that.
		if n.requests() == before {
			return
		}
	}
}

func (n *node) writes() uint64   { return n.conn.Conn.Writes() + n.conn.Bulk.Writes() }
func (n *node) requests() uint32 { return n.conn.Conn.Requests() + n.conn.Bulk.Requests() }

func (n *node) target(name string) reconcile.TargetStatus {
	targets := n.engine.Status().Targets
	return targets[slices.IndexFunc(targets, func(t reconcile.TargetStatus) bool { return t.Name == name })]
}

// link returns a link as the kernel has it, or the zero value.
func (n *node) link(name string) nl.SwitchLink {
	l, err := n.Conn.SwitchLink(0, name)
	require.NoError(n.T, err)
	return l
}

func (n *node) bridge(segment string) nl.SwitchLink { return n.link(names.Bridge(segment)) }
func (n *node) device(segment string) nl.SwitchLink { return n.link(deviceOf(segment)) }

func deviceOf(segment string) string { return names.Device(names.Bridge(segment)) }

// entries returns the sorted destinations of a segment's flood list, or else of its learned entries.
func (n *node) entries(segment string, flood bool) (found []string) {
	device := n.device(segment).Index
	if device == 0 {
		return nil
	}

	entries, err := n.Conn.FDB(device)
	require.NoError(n.T, err)
	for _, e := range entries {
		if e.IP != nil && slices.Equal(e.HardwareAddr, make(net.HardwareAddr, 6)) == flood {
			found = append(found, e.IP.String())
		}
	}
	slices.Sort(found)
	return found
}

func (n *node) floods(segment string) []string  { return n.entries(segment, true) }
func (n *node) learned(segment string) []string { return n.entries(segment, false) }

func podIPv4(number int) netip.Addr { return netip.MustParseAddr(fmt.Sprint("10.0.0.", number)) }
func podIPv6(number int) netip.Addr { return netip.MustParseAddr(fmt.Sprint("fd00::", number)) }
func podMAC(number int) string      { return fmt.Sprintf("02:00:00:00:00:%02x", number) }
func portOf(segment string, number int) string {
	return fmt.Sprint(strings.ReplaceAll(segment, "/", ""), number)
}

// pod attaches a pod as the bridge plugin does. Pods with one number have the same addresses in all segments.
func (n *node) pod(name string, number int) *rig.Host {
	n.T.Helper()
	bridge, port := n.bridge(name), portOf(name, number)
	pod := rig.NewHost(n.T)
	n.IP(
		fmt.Sprintf("link add %s mtu %d group %d type veth peer name eth0 address %s mtu %[2]d netns %[5]s",
			port, bridge.MTU, bridge.Group, podMAC(number), pod.Path()),
		fmt.Sprintf("link property add dev %s altname %s", port, names.ID(name).PortName(port)),
		fmt.Sprintf("link set %s arp off addrgenmode none", port),
		fmt.Sprintf("link set %s master %s", port, bridge.Name),
		fmt.Sprintf("link set %s up", port))
	pod.Up("eth0", podIPv4(number).String()+"/24", podIPv6(number).String()+"/64")
	return pod
}

// answers reports whether a pod's ping gets an answer. Links deliver a packet within the sender's system call, so a
// short silence shows that it was dropped.
func answers(from *rig.Host, to netip.Addr) bool {
	_, err := from.Ping(from.T.Context(), cnitest.Ping{To: to, Timeout: 100 * time.Millisecond})
	return err == nil
}

// sniff returns a function that lists the frames that a pod has received since the call.
func sniff(pod *rig.Host) func() [][]byte {
	var fd int
	pod.In(func() (err error) {
		const all = unix.ETH_P_ALL << 8 // This is network byte order on the little-endian machines that run the tests.
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, all)
		return err
	})
	pod.T.Cleanup(func() { _ = unix.Close(fd) })

	return func() (frames [][]byte) {
		for {
			frame := make([]byte, 2000)
			size, from, err := unix.Recvfrom(fd, frame, 0)
			if err != nil {
				require.ErrorIs(pod.T, err, unix.EAGAIN)
				return frames
			}
			if link := from.(*unix.SockaddrLinklayer); link.Pkttype != unix.PACKET_OUTGOING && link.Ifindex != 1 {
				frames = append(frames, frame[:size])
			}
		}
	}
}

// announce broadcasts a frame with a source address and a text, as a VM does after its migration.
func announce(from *rig.Host, source, text string) {
	mac, err := net.ParseMAC(source)
	require.NoError(from.T, err)
	to := &unix.SockaddrLinklayer{Ifindex: from.Link("eth0").Attrs().Index}

	from.In(func() error {
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer unix.Close(fd)

		header := slices.Concat(slices.Repeat([]byte{0xff}, 6), mac, []byte{0x80, 0x35}) // It is RARP, as from QEMU.
		return unix.Sendto(fd, fmt.Appendf(header, "%-46s", text), 0, to)
	})
}

func hasText(frames [][]byte, text string) bool {
	return slices.ContainsFunc(frames, func(frame []byte) bool { return strings.Contains(string(frame), text) })
}

// many returns some segments that span all nodes.
func many(count int) declared {
	all := declared{}
	for i := range count {
		all[fmt.Sprint("s", i)] = Segment{VNI: 1000 + i}
	}
	return all
}

// imaginary returns peers that only have addresses.
func imaginary(count int) (peers []overlay.Peer) {
	for i := range count {
		address := netip.AddrFrom4([4]byte{192, 0, byte(3 + i/250), byte(1 + i%250)})
		peers = append(peers, overlay.Peer{Name: fmt.Sprint("node", i), Underlay: address})
	}
	return peers
}

func codesOf(found reconcile.Findings) (all []string) {
	for _, f := range found {
		all = append(all, f.Code)
	}
	return all
}
