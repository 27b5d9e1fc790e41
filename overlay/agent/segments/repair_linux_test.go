package segments

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
)

// snapshot describes the segments' links and ports without their indexes.
func (n *node) snapshot() string {
	links, _ := n.Conn.SwitchLinks() // The callers retry.
	byIndex, byName := map[int]string{}, map[string]string{}
	for _, l := range links {
		byIndex[l.Index] = l.Name
	}
	for _, l := range links {
		master := byIndex[l.Master]
		l.Index, l.Master = 0, 0
		byName[l.Name] = fmt.Sprintf("%+v on %q\n", l, master)
	}
	return fmt.Sprint(byName, n.floods("blue"), n.floods("red"))
}

func (n *node) awaitSnapshot(want string) {
	n.T.Helper()
	rig.Retry(n.T, "the drift is repaired", func() error {
		if got := n.snapshot(); got != want {
			return fmt.Errorf("got %s\nwant %s", got, want)
		}
		return nil
	})
}

// drifts returns commands that damage the segment blue and the port of its first pod.
func drifts() []string {
	const flood = "bridge fdb append 00:00:00:00:00:00 dev DEVICE dst "
	all := []string{
		"ip link del BRIDGE", "ip link del DEVICE", "ip link set BRIDGE down", "ip link set DEVICE down",
		"ip link set BRIDGE group 5", "ip link set DEVICE group 5", "ip link set BRIDGE alias mine",
		"ip link set DEVICE alias mine",
		"ip link set BRIDGE mtu 1300", "ip link set DEVICE mtu 1000", "ip link set BRIDGE arp on",
		"ip link set BRIDGE type bridge stp_state 1", "ip link set DEVICE addrgenmode eui64",
		"ip link set DEVICE nomaster", "ip link set DEVICE master RED", "ip link set DEVICE type vxlan nolearning",
		"ip link set DEVICE type vxlan local 192.0.2.77", "bridge link set dev DEVICE flood off",
		"ip link set DEVICE down name other", "ip link set BRIDGE down name other",
		"bridge fdb del 00:00:00:00:00:00 dev DEVICE dst 192.0.2.2", flood + "192.0.2.66", flood + "192.0.2.2 vni 200",
		"ip link set PORT nomaster", "ip link set PORT master RED", "ip link set PORT group 0", "ip link set PORT arp on",
		"ip link property del dev PORT altname ALTNAME",
	}

	replacer := strings.NewReplacer("BRIDGE", names.Bridge("blue"), "DEVICE", deviceOf("blue"),
		"RED", names.Bridge("red"), "PORT", portOf("blue", 1), "ALTNAME", names.ID("blue").PortName(portOf("blue", 1)))
	for i, command := range all {
		all[i] = replacer.Replace(command)
		if before, _, renames := strings.Cut(all[i], " down name "); renames { // Old kernels need two requests.
			all[i] = before + " down; " + before + " name other"
		}
	}
	return all
}

func TestEventsRepairDrift(t *testing.T) {
	t.Parallel()
	nodes := startSite(t, 2, blueAndRed)
	a := nodes[0]
	client := a.pod("blue", 1)
	nodes[1].pod("blue", 2)
	want := a.snapshot()

	for _, command := range drifts() {
		t.Log(command)
		writes := a.writes()
		a.set.kernel.mu.Lock() // The repair must not overtake the second command.
		a.Run(command)
		a.set.kernel.mu.Unlock()

		a.awaitSnapshot(want)
		client.Reach(podIPv4(2))
		assert.Greater(t, a.writes(), writes, command)
		rig.Settle(t, a.engine)
	}
}

func TestANewAgentRepairsDrift(t *testing.T) {
	t.Parallel()
	a := startSite(t, 2, blueAndRed)[0]
	a.pod("blue", 1)
	a.pod("red", 1)
	want := a.snapshot()

	a.stop()
	a.IP("link del "+names.Bridge("blue"), "link set "+portOf("red", 1)+" nomaster")
	a.start()
	a.set.Replace(blueAndRed)
	a.awaitSnapshot(want)
}

func TestARestartWritesNothing(t *testing.T) {
	t.Parallel()
	nodes := startSite(t, 3, blueAndRed)
	a := nodes[0]
	client := a.pod("blue", 1)
	nodes[1].pod("blue", 2)
	client.Reach(podIPv4(2))

	a.stop()
	a.start()
	a.await("the segments are read", func() bool { return a.target("segments").Observed == 2 })
	a.replace(blueAndRed)
	a.idle()

	assert.Zero(t, a.writes())
	_, err := client.Ping(t.Context(), cnitest.Ping{To: podIPv4(2), Timeout: rig.Patience})
	require.NoError(t, err)
}

func TestSegmentsAreRepairedButNotDeletedBeforeTheFirstReplace(t *testing.T) {
	t.Parallel()
	a := startSite(t, 3, declared{"blue": {VNI: 100, Nodes: []string{"a", "b"}}, "red": {VNI: 200}})[0]
	a.pod("blue", 1)
	want := a.snapshot()

	a.stop()
	a.start()
	a.await("the segments are read", func() bool { return a.target("segments").Observed == 2 })
	a.set.Amend(nil, []string{"red"})
	a.IP("link del "+names.Bridge("blue"), "link del "+deviceOf("blue"))
	a.awaitSnapshot(want)

	// A part of the list cannot show that an older segment has this VNI.
	a.set.Amend(declared{"green": {VNI: 200}}, nil)
	assert.Equal(t, cni.CodeTryAgain, a.refusal("green").Code)
	_, err := a.set.NameOf(200)
	require.ErrorContains(t, err, "has not received the list")
	assert.NotZero(t, a.device("red").Index)

	a.replace(declared{"green": {VNI: 300}})
	assert.Zero(t, a.bridge("blue").Index+a.device("red").Index)
}

func TestAnAdoptedSegmentFollowsTheAddressesOfItsNodes(t *testing.T) {
	t.Parallel()
	a := startSite(t, 2, blueAndRed)[0]
	a.stop()
	a.start()
	a.await("the segments are adopted", func() bool { return a.target("segments").Desired == 2 })

	moved := overlay.Peer{Name: "b", Underlay: netip.MustParseAddr("192.0.2.9")}
	a.change(overlay.Change{Removed: a.peers, Added: []overlay.Peer{moved}})
	a.await("the node has its new address", func() bool { return slices.Contains(a.floods("blue"), "192.0.2.9") })
}

func TestNodesStayWhileDeletesAreHeld(t *testing.T) {
	t.Parallel()
	a := startSite(t, 4, blueAndRed)[0]
	all := a.floods("blue")

	// A new agent has an old list from its cache, which lacks a node.
	a.stop()
	a.peers = a.peers[:2]
	a.prepare()
	a.change(overlay.Change{Added: a.peers})
	a.engine.HoldDeletes(true)
	a.run()
	a.set.Replace(blueAndRed)
	a.await("the delete is held", func() bool { return len(a.target("segment peers").Held) == 1 })
	assert.Equal(t, all, a.floods("blue"))

	a.engine.HoldDeletes(false)
	a.await("the node is gone", func() bool { return len(a.floods("blue")) == 2 })

	// The source loses all nodes.
	a.change(overlay.Change{Removed: a.peers})
	a.await("the brake holds", func() bool { return len(a.target("segment peers").Held) == 2 })
	assert.Equal(t, all[:2], a.floods("blue"))
}

func TestATapBecomesAPort(t *testing.T) {
	t.Parallel()
	a := startSite(t, 1, blueAndRed)[0]
	vm := rig.NewHost(t)
	a.Veth("tap0", vm, "eth0")
	vm.Up("eth0")
	a.Up("tap0", "fe80::1/64")

	a.IP("link set tap0 master " + names.Bridge("blue"))
	a.await("the port is repaired", func() bool { return !strings.Contains(a.IP("addr show tap0"), "inet6") })
	tap := a.link("tap0")
	assert.Equal(t, names.Group(), tap.Group)
	assert.Equal(t, []string{names.ID("blue").PortName("tap0")}, tap.AltNames)
	assert.False(t, tap.ARP || tap.LinkLocal)

	// The package comment has these steps.
	a.IP("link set tap0 down nomaster", "link property del dev tap0 altname "+tap.AltNames[0],
		"link set tap0 master "+names.Bridge("red")+" up")
	a.await("the port belongs to red", func() bool {
		return names.OfPort(a.link("tap0").AltNames) == names.ID("red")
	})
	a.idle()
	assert.Equal(t, a.bridge("red").Index, a.link("tap0").Master)
}

func TestPortsWaitForTheirOwnSegment(t *testing.T) {
	t.Parallel()
	a := startSite(t, 1, blueAndRed)[0]
	client := a.pod("blue", 1)
	a.pod("blue", 2)
	port := portOf("blue", 1)

	a.set.Replace(declared{"red": {VNI: 200}, "green": {VNI: 100}})
	a.idle()
	require.Zero(t, a.bridge("blue").Index)
	assert.Zero(t, a.link(port).Master)
	client.IP("route add default dev eth0")
	assert.False(t, answers(client, a.self.Underlay))

	a.IP("link set " + port + " master " + names.Bridge("green"))
	a.await("the port is detached", func() bool { return a.link(port).Master == 0 })
	a.idle()

	a.set.Amend(declared{"blue": {VNI: 300}}, nil)
	client.Reach(podIPv4(2))
}

func TestPodsAndLearningCauseNoObservation(t *testing.T) {
	t.Parallel()
	nodes := startSite(t, 2, blueAndRed)
	a, b := nodes[0], nodes[1]
	a.idle()
	looks := func() string { return fmt.Sprint(a.target("segments").LastLook, a.target("segment ports").LastLook) }
	before, writes := looks(), a.writes()

	remote := b.pod("blue", 2)
	a.pod("blue", 1).Reach(podIPv4(2))
	for i := range 50 {
		announce(remote, podMAC(100+i), "learn me")
	}
	a.await("the addresses are learned", func() bool { return len(a.learned("blue")) > 50 })
	a.IP("link del " + portOf("blue", 1))
	a.idle()

	assert.Equal(t, before, looks())
	assert.Equal(t, writes, a.writes())
}

func TestAChangeCostsTheSameBesideMoreSegments(t *testing.T) {
	t.Parallel()
	cost := func(beside int) (costs []uint64) {
		a := newSite(t, 1, "192.0.2.").nodes[0]
		a.peers = imaginary(5)
		a.start()
		a.replace(many(beside))
		a.idle()
		looked := a.target("segments").LastLook

		measure := func(change func()) uint64 {
			before := a.writes()
			change()
			a.idle()
			return a.writes() - before
		}
		costs = append(costs,
			measure(func() { a.set.Amend(declared{"one": {VNI: 1}}, nil) }),
			measure(func() { a.set.Amend(declared{"one": {VNI: 1}}, nil) }),
			measure(func() { a.set.Amend(declared{"one": {VNI: 2}}, nil) }),
			measure(func() { a.set.Amend(nil, []string{"one"}) }))

		joining := measure(func() { a.change(overlay.Change{Added: imaginary(6)[5:]}) })
		assert.EqualValues(t, beside, joining, "a joining node costs one write for each segment")
		leaving := measure(func() { a.change(overlay.Change{Removed: imaginary(6)[5:]}) })
		assert.EqualValues(t, beside, leaving)
		assert.Equal(t, looked, a.target("segments").LastLook, "no change may cause a dump")
		return costs
	}

	few := cost(2)
	assert.Zero(t, few[1], "an equal declaration costs nothing")
	assert.Equal(t, few, cost(30))
}

// The test compares nodes with 2 and 40 segments. A dump of their flood lists would cost a request for each.
func TestAHandoverAndARetryReadNoOtherSegment(t *testing.T) {
	t.Parallel()
	cost := func(beside int) (handover, retry float64) {
		a := startSite(t, 1, many(beside))[0]
		a.IP(fmt.Sprint("link add theirs type vxlan id 5 dstport ", defaultPort))
		a.idle()

		before := a.requests()
		a.set.Amend(declared{"next": {VNI: 1000}}, []string{"s0"})
		a.idle()
		require.Equal(t, 1000, a.device("next").VNI)
		handover = float64(a.requests() - before)

		tries := func(least int) {
			a.await("the segment fails", func() bool {
				failing := a.target("segments").Failing
				return len(failing) == 1 && failing[0].Tries >= least
			})
		}
		a.set.Amend(declared{"taken": {VNI: 5}}, nil)
		tries(6)
		before = a.requests()
		tries(7)
		return handover, float64(a.requests() - before)
	}

	fewHandover, fewRetry := cost(2)
	manyHandover, manyRetry := cost(40)
	assert.InDelta(t, fewHandover, manyHandover, 19)
	assert.InDelta(t, fewRetry, manyRetry, 19)
}

func TestDriftIsRepairedBesideASegmentThatKeepsFailing(t *testing.T) {
	t.Parallel()
	a := startSite(t, 2, blueAndRed)[0]
	a.IP(fmt.Sprint("link add theirs type vxlan id 5 dstport ", defaultPort))
	a.set.Amend(declared{"taken": {VNI: 5}}, nil)
	a.await("the segment fails", func() bool { return len(a.target("segments").Failing) == 1 })

	a.Run("bridge fdb del 00:00:00:00:00:00 dev " + deviceOf("blue") + " dst 192.0.2.2")
	a.await("the flood list is repaired", func() bool { return len(a.floods("blue")) == 1 })

	a.IP("link del theirs")
	a.await("the obstacle is gone", func() bool { return a.device("taken").Up && len(a.set.findings()) == 0 })
}

func TestManySegmentsGoAsAGroupAfterTheBrake(t *testing.T) {
	t.Parallel()
	a := startSite(t, 2, many(12))[0]
	a.IP("link add foreign group 7 type bridge")

	a.replace(nil)
	a.await("the brake holds", func() bool { return len(a.target("segments").Held) == 12 })
	require.True(t, a.device("s0").Up)

	// The agent is killed after it has moved a segment to another group, and the next one still wants that segment.
	a.stop()
	for _, name := range []string{"s0", "s1"} {
		a.IP("link set "+deviceOf(name)+" down group 1610612999", "link set "+names.Bridge(name)+" down group 1610612999")
	}
	a.holdFor = 1
	a.start()
	a.set.Replace(many(1))
	a.idle()

	links, err := a.Conn.SwitchLinks()
	require.NoError(t, err)
	assert.Len(t, a.set.kernel.pairs(links), 1)
	assert.Zero(t, a.device("s1").Index+a.bridge("s1").Index)
	assert.True(t, a.device("s0").Up && a.device("s0").Group == names.Group())
	assert.NotZero(t, a.link("foreign").Index)
}

func TestTheGroupForADeletionHasNoOtherLink(t *testing.T) {
	draws := []uint32{0x10, 0x20, 0x30}
	random := func() (next uint32) {
		next, draws = draws[0], draws[1:]
		return next
	}
	assert.EqualValues(t, 0x60000003, unusedGroup([]nl.SwitchLink{{Group: 0x60000002}, {Group: 0x60000001}}, random))
}
