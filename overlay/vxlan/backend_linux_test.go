package vxlan_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

func TestPodsReachEachOther(t *testing.T) {
	f := newFabric(t, 3)
	f.start(vxlan.Config{})
	allReach(f.nodes...)
	a := f.nodes[0]
	assert.Equal(t, `addr 10.244.1.0/32 dev cnikit.5000 scope 0
addr fd00:10:244:1::/128 dev cnikit.5000 scope 0
altname cnikit.5000-proto155-v5000p4789 dev cnikit.5000
fdb MAC2 dev cnikit.5000 dst 192.0.2.2
fdb MAC3 dev cnikit.5000 dst 192.0.2.3
link cnikit.5000 vxlan mtu 1450 mac MAC1 alias "cnikit vxlan cnikit.5000" up vni 5000 port 4789 dev eth0 local 192.0.2.1
neighbour 10.244.2.0 dev cnikit.5000 mac MAC2
neighbour 10.244.3.0 dev cnikit.5000 mac MAC3
neighbour fd00:10:244:2:: dev cnikit.5000 mac MAC2
neighbour fd00:10:244:3:: dev cnikit.5000 mac MAC3
route ipv4 10.244.2.0/24 via 10.244.2.0 dev cnikit.5000 src 10.244.1.0 metric 28299876 flags 4 proto 155
route ipv4 10.244.3.0/24 via 10.244.3.0 dev cnikit.5000 src 10.244.1.0 metric 29964464 flags 4 proto 155
route ipv6 fd00:10:244:2::/64 via fd00:10:244:2:: dev cnikit.5000 src fd00:10:244:1:: metric 1024 flags 4 proto 155
route ipv6 fd00:10:244:3::/64 via fd00:10:244:3:: dev cnikit.5000 src fd00:10:244:1:: metric 1024 flags 4 proto 155
ipv4/ip_forward 1
ipv6/conf/all/forwarding 1
ipv4/conf/cnikit.5000/forwarding 1
nolearning
`, strings.NewReplacer(a.peer.MAC.String(), "MAC1", f.nodes[1].peer.MAC.String(), "MAC2", f.nodes[2].peer.MAC.String(),
		"MAC3").Replace(a.state()))
	assert.Equal(t, underlayMTU-50, a.backend.MTU())
}

// Without differences, full observations do not write, and the kernel does not announce
// changes.
func TestIdleRoundsWriteNothing(t *testing.T) {
	f := newFabric(t, 3)
	f.start(vxlan.Config{})
	allReach(f.nodes...)
	n := f.nodes[0]
	monitor, err := n.Monitor()
	require.NoError(t, err)
	defer monitor.Close()
	writes := n.backend.Writes()
	for range 5 {
		asked := time.Now()
		n.engine.Trigger()
		n.eventually("full look", func() bool { return n.lookedSince(asked) })
	}
	require.NoError(t, n.backend.SetTopology(topology(n, f.nodes...)), "the same topology again")
	n.settled()
	assert.Equal(t, writes, n.backend.Writes())
	changes, err := monitor.Changes()
	require.NoError(t, err)
	assert.Empty(t, changes)
}

// A restarted agent finds the correct state and does not write, whether or not its engine
// has observed the state before the topology is set.
func TestRestartWritesNothing(t *testing.T) {
	f := newFabric(t, 3)
	f.nodes[2].peer.Path = overlay.Direct
	f.start(vxlan.Config{})
	n := f.nodes[0]
	before, index := n.state(), n.index()
	for _, looked := range []bool{false, true} {
		n.stop()
		n.start(vxlan.Config{})
		if looked {
			n.eventually("look", func() bool { return n.lookedSince(time.Time{}) })
		}
		require.NoError(t, n.backend.SetTopology(topology(n, f.nodes...)))
		n.settled()
		assert.Zero(t, n.backend.Writes(), "looked before: %v", looked)
	}
	assert.Equal(t, before, n.state())
	assert.Equal(t, index, n.index())
}

// lookedSince reports whether each target has been observed after a time.
func (n *node) lookedSince(since time.Time) bool {
	return !slices.ContainsFunc(n.engine.Status().Targets, func(s reconcile.TargetStatus) bool {
		return !s.LastLook.After(since) && len(s.Waiting) == 0
	})
}

// An observation may miss an entry; creating the entry again must do no harm.
func TestApplyOfExistingStateChangesNothing(t *testing.T) {
	f := newFabric(t, 3)
	f.start(vxlan.Config{})
	n := f.nodes[0]
	before, index := n.state(), n.index()
	require.NoError(t, n.backend.ApplyBlindly(t.Context(), topology(n, f.nodes...)))
	assert.Equal(t, before, n.state())
	assert.Equal(t, index, n.index(), "the device must survive")
}

// The plan names each unknown object, but no entry that the kernel manages itself.
func TestPlan(t *testing.T) {
	f := newFabric(t, 2)
	f.start(vxlan.Config{})
	n := f.nodes[0]
	n.stop()
	n.Run("ip route add 10.200.0.0/24 via 10.200.0.1 dev cnikit.5000 onlink")
	_, err := listenUDP(t, n.Namespace, "udp4", 0).WriteToUDPAddrPort([]byte("x"), netip.MustParseAddrPort("10.200.0.1:9"))
	require.NoError(t, err)
	require.Regexp(t, "10.200.0.1 .*(INCOMPLETE|FAILED)", n.Run("ip neighbor show dev cnikit.5000 nud all"))
	n.start(vxlan.Config{})
	require.NoError(t, n.backend.SetTopology(topology(n, f.nodes...)))
	n.settled()
	assert.Zero(t, n.backend.Writes(), "the failing resolution is the kernel's")
	n.stop()

	n.Run("bridge fdb append 00:00:00:00:00:00 dev cnikit.5000 dst 192.0.2.77; " +
		"bridge fdb append 00:00:00:00:00:00 dev cnikit.5000 dst 192.0.2.78; " +
		"ip neighbor add 10.244.9.0 lladdr 02:00:00:00:00:99 dev cnikit.5000 nud reachable; " +
		"ip link set cnikit.5000 mtu 1300; ip route del 10.244.2.0/24 proto 155")
	plan, err := n.engine.Plan(t.Context())
	require.NoError(t, err)
	assert.Equal(t, `vxlan device (phase 0):
  ~ cnikit.5000: vni 5000 port 4789 local 192.0.2.1 mac `+n.peer.MAC.String()+` mtu 1300 => cnikit.5000: vni 5000 port 4789 local 192.0.2.1 mac `+n.peer.MAC.String()+` mtu auto
vxlan sysctls (phase 0): nothing to do
vxlan listener (phase 0), after vxlan device: nothing to do
vxlan addresses (phase 1), after vxlan device: nothing to do
vxlan forwarding entries (phase 2), after vxlan device:
  - 00:00:00:00:00:00 at 192.0.2.77: at 192.0.2.77
  - 00:00:00:00:00:00 at 192.0.2.78: at 192.0.2.78
vxlan neighbours (phase 3), after vxlan device:
  - 10.244.9.0: at 02:00:00:00:00:99 dynamic
vxlan routes (phase 4), after vxlan device:
  + 10.244.2.0/24: tunnel via 10.244.2.0 src 10.244.1.0
`, plan.String())
}

// A watch that starts late compensates for missed events.
func TestWatchBeginsWithALook(t *testing.T) {
	f := newFabric(t, 1)
	f.start(vxlan.Config{})
	ctx, cancel := context.WithCancel(t.Context())
	var first []reconcile.Target
	require.NoError(t, f.nodes[0].backend.Watch(ctx, func(targets ...reconcile.Target) { first = targets; cancel() }))
	assert.Equal(t, f.nodes[0].backend.Targets(), first)
}

func TestPeerComesAndGoes(t *testing.T) {
	f := newFabric(t, 3)
	f.start(vxlan.Config{})
	a, b, c := f.nodes[0], f.nodes[1], f.nodes[2]
	full := a.state()

	f.setNodes(a, b)
	f.settled()
	allReach(a, b)
	assert.NotContains(t, a.state(), c.peer.MAC.String())
	assert.NotContains(t, a.state(), "10.244.3.")
	assert.NotContains(t, a.state(), "fd00:10:244:3:")

	f.setNodes(f.nodes...)
	f.settled()
	assert.Equal(t, full, a.state())
	allReach(f.nodes...)

	t.Run("own node unknown leaves everything", func(t *testing.T) {
		require.NoError(t, a.backend.SetTopology(overlay.Topology{Peers: []overlay.Peer{b.peer, c.peer}}))
		a.settled()
		assert.Equal(t, full, a.state())
	})
}

func TestNothingIsDoneBeforeTheFirstTopology(t *testing.T) {
	f := newFabric(t, 1)
	n := f.nodes[0]
	n.start(vxlan.Config{})
	require.NoError(t, n.backend.SetTopology(overlay.Topology{}))
	n.engine.Trigger()
	plan, err := n.engine.Plan(t.Context())
	require.NoError(t, err)
	assert.True(t, plan.Empty(), "%v", plan)
	assert.Zero(t, n.backend.Writes())
	assert.Zero(t, n.backend.MTU())
}

// A Pod CIDR that moves to another node is one replacement: at no time is there no
// route.
func TestMoveOfAPodCIDRIsAtomic(t *testing.T) {
	f := newFabric(t, 3)
	f.start(vxlan.Config{})
	n := f.nodes[0]
	monitor, err := n.Monitor()
	require.NoError(t, err)
	defer monitor.Close()
	moved, successor := f.nodes[1].peer, f.nodes[2].peer
	moved.Underlay, moved.MAC, moved.UID = successor.Underlay, successor.MAC, successor.UID
	require.NoError(t, n.backend.SetTopology(overlay.Topology{Self: &n.peer, Peers: []overlay.Peer{moved}}))
	n.settled()
	assert.Contains(t, n.state(), "neighbour 10.244.2.0 dev cnikit.5000 mac "+successor.MAC.String())

	direct := moved
	direct.Path = overlay.Direct
	require.NoError(t, n.backend.SetTopology(overlay.Topology{Self: &n.peer, Peers: []overlay.Peer{direct, successor}}))
	n.settled()
	assert.Contains(t, n.state(), "route ipv4 10.244.2.0/24 via 192.0.2.3 dev eth0 src 10.244.1.0 metric 28299876")
	changes, err := monitor.Changes()
	require.NoError(t, err)
	gone := slices.DeleteFunc(changes, func(c cnitest.Change) bool {
		return !strings.HasPrefix(c.What, "delete route") && !strings.HasPrefix(c.What, "delete link")
	})
	assert.Len(t, gone, 2, "only the two routes of node3 that went for a while")
}

// On a shared link IPv4 can go without the tunnel.
func TestDirectPath(t *testing.T) {
	f := newFabric(t, 2)
	for _, n := range f.nodes {
		n.peer.Path = overlay.Direct
	}
	f.start(vxlan.Config{})
	allReach(f.nodes...)
	n := f.nodes[0]
	state := n.state()
	assert.Contains(t, state, "route ipv4 10.244.2.0/24 via 192.0.2.2 dev eth0 src 10.244.1.0 metric 28299876")
	assert.Contains(t, state, "route ipv6 fd00:10:244:2::/64 via fd00:10:244:2:: ")
	assert.NotContains(t, state, "neighbour 10.244.2.0")

	// A write fails while the link is down, and is retried with onlink. That succeeds if the link came up in between.
	onLink := strings.Replace(state, "metric 28299876", "metric 28299876 flags 4", 1)

	t.Run("comes back after the underlay was down", func(t *testing.T) {
		n.Run("ip link set eth0 down; ip link set eth0 up")
		n.eventually("direct route", func() bool { return slices.Contains([]string{state, onLink}, n.state()) })
		allReach(f.nodes...)
	})

	t.Run("works equally with onlink", func(t *testing.T) {
		n.settled()
		n.Run("ip route replace 10.244.2.0/24 via 192.0.2.2 dev eth0 onlink src 10.244.1.0 proto 155 metric 28299876")
		n.settled()
		assert.Equal(t, onLink, n.state())
		allReach(f.nodes...)
	})
}

// An invalid peer is named, and the others work.
func TestMalformedPeerDoesNotStopTheOthers(t *testing.T) {
	f := newFabric(t, 2)
	for _, n := range f.nodes {
		n.start(vxlan.Config{})
	}
	a, b := f.nodes[0], f.nodes[1]
	bad := peerNumber(7)
	bad.Name, bad.MAC = "broken", overlay.MAC{}
	refused := peerNumber(8) // its route exists already
	a.Run(fmt.Sprintf("ip route add unreachable 10.244.8.0/24 metric %d", vxlan.Metric(refused.PodCIDRs[0])))
	err := a.backend.SetTopology(overlay.Topology{Self: &a.peer, Peers: []overlay.Peer{b.peer, bad, refused}})
	require.ErrorContains(t, err, `peer "broken": tunnel MAC address 00:00:00:00:00:00`)
	require.NoError(t, b.backend.SetTopology(topology(b, a)))
	b.settled()
	a.eventually("route of the good peer", func() bool {
		return strings.Contains(a.state(), "route ipv6 fd00:10:244:2::/64")
	})
	allReach(a, b)

	// it follows the writes
	a.eventually("error of the refused route", func() bool { return strings.Contains(a.failing(), "10.244.8.0/24") })
	for _, target := range a.engine.Status().Targets {
		if target.Name != "vxlan routes" {
			assert.True(t, target.Converged, target.Name)
			continue
		}
		require.Len(t, target.Failing, 1)
		assert.Equal(t, "10.244.8.0/24", target.Failing[0].Key)
		assert.ErrorContains(t, target.Failing[0].Err, "another program's route")
	}
	for _, target := range a.backend.Essential() {
		assert.NotEqual(t, "vxlan routes", target.Name())
	}
}

func TestCleanup(t *testing.T) {
	f := newFabric(t, 2)
	n := f.nodes[0]
	f.nodes[1].peer.Path = overlay.Direct
	// of the backend's protocol, but foreign
	n.Run("sysctl net/ipv6/conf/all/forwarding=1; ip route add 10.99.0.0/24 via 192.0.2.2 proto 155 metric 5")
	before, err := n.State()
	require.NoError(t, err)
	f.start(vxlan.Config{})
	n.stop()
	left := netip.MustParsePrefix("10.244.66.0/24") // a direct route that remained after the address was deleted
	n.Run(fmt.Sprintf("ip route add %v via 192.0.2.2 proto 155 metric %d", left, vxlan.Metric(left)))

	other, err := vxlan.New(vxlan.Config{NetNS: n.Path()})
	require.NoError(t, err)
	defer other.Close()
	require.NoError(t, other.Cleanup(t.Context()))
	require.NoError(t, other.Cleanup(t.Context()), "idempotent")
	after, err := n.State()
	require.NoError(t, err)
	assert.Empty(t, before.Diff(after))

	t.Run("a device of our name without our mark is named, and stays", func(t *testing.T) {
		n.Run("ip link add cnikit.5000 type vxlan id 5000 dstport 4789")
		require.ErrorContains(t, other.Cleanup(t.Context()),
			"device cnikit.5000: not removed")
		n.index()
	})
	t.Run("ended context", func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		require.ErrorIs(t, other.Cleanup(ctx), context.Canceled)
	})
}

func TestPathThatIsNotANamespace(t *testing.T) {
	b, err := vxlan.New(vxlan.Config{NetNS: "/proc/self/status"})
	require.NoError(t, err, "no I/O yet")
	assert.Zero(t, b.MTU())
	require.Error(t, b.Cleanup(t.Context()))
	err = b.Watch(t.Context(), nil)
	require.ErrorContains(t, err, "/proc/self/status")
	assert.False(t, errors.Is(err, errors.ErrUnsupported))
	require.NoError(t, b.Close())
}

// TestClosedBackend runs on a thread of a node: a closed backend must not send requests to
// that node.
func TestClosedBackend(t *testing.T) {
	testenv.NetAdmin(t)
	require.NoError(t, rig.NewHost(t).Do(func() error {
		b, err := vxlan.New(vxlan.Config{})
		require.NoError(t, err)
		require.NoError(t, b.Close())
		self := peerNumber(1)
		require.NoError(t, b.SetTopology(overlay.Topology{Self: &self}))
		assert.ErrorIs(t, b.Cleanup(t.Context()), fs.ErrClosed)
		assert.ErrorIs(t, b.Watch(t.Context(), nil), fs.ErrClosed)
		assert.Zero(t, b.MTU())
		return nil
	}))
}

// TestNodeKeepsAdvertisedRoute uses a node that gets its IPv6 default route from a router.
func TestNodeKeepsAdvertisedRoute(t *testing.T) {
	f := newFabric(t, 2)
	n := f.nodes[0]
	advertised := func() bool { return n.Run("ip -6 route show proto ra") != "" }
	underlay := f.bridge
	underlay.Run("ip address add fe80::9/64 dev underlay nodad")
	n.Run("ip address add fe80::8/64 dev eth0 nodad")
	host, err := netns.Open(f.bridge.Path())
	require.NoError(t, err)
	defer host.Close()
	testenv.Router(t, host, "underlay", netip.Prefix{})
	require.Eventually(t, advertised, time.Minute, 50*time.Millisecond)
	f.start(vxlan.Config{})
	allReach(f.nodes...)
	require.Contains(t, n.state(), "ipv6/conf/all/forwarding 1")
	require.True(t, advertised())
}
