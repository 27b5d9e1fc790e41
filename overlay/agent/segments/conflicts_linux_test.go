package segments

import (
	"context"
	"fmt"
	"maps"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

var older, newer = time.Unix(1000, 0), time.Unix(2000, 0)

// refusal returns the error of Bridge, without waiting.
func (n *node) refusal(name string) *cni.Error {
	n.T.Helper()
	ctx, cancel := context.WithCancel(n.T.Context())
	cancel()

	_, err := n.set.Bridge(ctx, name)
	require.Error(n.T, err)
	return cni.AsError(err)
}

func TestAVNIThatPassesIsCutWhileDeletesAreHeld(t *testing.T) {
	t.Parallel()
	former := many(12)
	nodes := startSite(t, 2, former)
	a, b := nodes[0], nodes[1]
	old := a.pod("s0", 1)
	b.pod("s0", 2)
	old.Reach(podIPv4(2))

	// The new segment doesn't span the node of the former one's pod.
	next := declared{"next": {VNI: former["s0"].VNI, Nodes: []string{"b"}}}
	a.engine.HoldDeletes(true)
	a.set.Replace(next)
	b.set.Replace(next)
	a.await("the former device is gone", func() bool { return a.device("s0").Index == 0 })
	b.await("the new device is up", func() bool { return b.device("next").Up })
	assert.True(t, a.device("s1").Up && b.device("s1").Up, "the brake must still hold the others")

	received := sniff(b.pod("next", 3))
	announce(old, podMAC(1), "former tenant")
	assert.False(t, answers(old, podIPv4(3)))
	assert.False(t, hasText(received(), "former tenant"))

	// The source recovers.
	a.replace(former)
	b.replace(former)
	old.Reach(podIPv4(2))
}

func TestAVNIThatPassedWhileTheAgentWasDownIsCut(t *testing.T) {
	t.Parallel()
	a := startSite(t, 2, blueAndRed)[0]
	a.stop()
	a.start()
	a.await("the segments are adopted", func() bool { return a.target("segments").Desired == 2 })

	a.set.Replace(declared{"next": {VNI: 100, Nodes: []string{}}, "red": blueAndRed["red"]})
	a.await("the former segment is gone", func() bool { return a.device("blue").Index+a.bridge("blue").Index == 0 })
	assert.True(t, a.device("red").Up)
}

func TestTwoSegmentsSwapTheirVNIs(t *testing.T) {
	t.Parallel()
	a := startSite(t, 2, blueAndRed)[0]
	a.set.Replace(declared{"blue": {VNI: 200}, "red": {VNI: 100}})
	a.idle()
	assert.Equal(t, []int{200, 100}, []int{a.device("blue").VNI, a.device("red").VNI})
	assert.Equal(t, []string{"192.0.2.2"}, a.floods("blue"))
}

func TestTheOlderSegmentKeepsAVNI(t *testing.T) {
	t.Parallel()
	a := startSite(t, 1, declared{"shop/new": {VNI: 100, Created: newer}})[0]
	a.pod("shop/new", 1)

	a.set.Amend(declared{"web/old": {VNI: 100, Created: older}}, nil)
	a.idle()
	assert.Equal(t, 100, a.device("web/old").VNI)
	assert.Zero(t, a.device("shop/new").Index+a.link(portOf("shop/new", 1)).Master)

	found := a.set.findings()
	require.Equal(t, []string{codes.SegmentConflict}, codesOf(found))
	assert.Equal(t, reconcile.Advisory, found[0].Level)
	assert.Contains(t, found[0].Message, "shop/new")
	assert.Contains(t, found[0].Message, "web/old")
	assert.Equal(t, cni.CodeInvalidConfig, a.refusal("shop/new").Code)
	assert.NotContains(t, a.refusal("shop/new").Error(), "web")

	a.set.Amend(nil, []string{"web/old"})
	a.await("the loser takes over", func() bool {
		return a.device("shop/new").Up && a.link(portOf("shop/new", 1)).Master != 0
	})
	assert.Empty(t, a.set.findings())
}

func TestARefusedDeclarationKeepsItsDevices(t *testing.T) {
	t.Parallel()
	a := startSite(t, 2, declared{"blue": {VNI: 100}, "red": {VNI: 200}, "green": {VNI: 300, Created: older}})[0]
	want := a.snapshot()
	refused := declared{"blue": {VNI: 1 << 24}, "red": {VNI: 300}, "green": {VNI: 300, Created: older}}

	for range 2 { // The second agent has never seen the valid declarations.
		a.replace(refused)
		a.IP("link del " + deviceOf("blue"))
		a.awaitSnapshot(want)
		assert.Equal(t, []string{codes.SegmentInvalid, codes.SegmentConflict}, codesOf(a.set.findings()))
		assert.Equal(t, cni.CodeInvalidConfig, a.refusal("blue").Code)
		a.stop()
		a.start()
	}

	refused["next"] = Segment{VNI: 100}
	a.replace(refused)
	assert.Zero(t, a.device("blue").Index)
	assert.Equal(t, 100, a.device("next").VNI)
}

func TestABadSegmentHoldsUpNoOther(t *testing.T) {
	t.Parallel()
	a := newSite(t, 2, "192.0.2.").nodes[0]
	a.IP("link add "+names.Bridge("name-taken")+" type bridge",
		"link add "+deviceOf("device-taken")+" type vxlan id 77 dstport 4789",
		fmt.Sprint("link add theirs up type vxlan id 5 dstport ", defaultPort))
	foreign := func() string {
		return fmt.Sprint(a.bridge("name-taken"), a.device("device-taken"), a.link("theirs"))
	}
	before := foreign()

	good := declared{"blue": {VNI: 100}, "typo": {VNI: 6, Nodes: []string{"a", "b", "x"}}, "odd\x00\n": {VNI: 7}}
	good[fmt.Sprintf("%300s", "long")] = Segment{VNI: 8}
	all := declared{
		"": {VNI: 1}, "zero": {}, "name-taken": {VNI: 3}, "device-taken": {VNI: 4}, "vni-taken": {VNI: 5},
		"away": {VNI: 9, Nodes: []string{"b"}},
	}
	maps.Copy(all, good)
	a.start()
	a.set.Replace(all)

	a.await("three segments fail", func() bool { return len(a.target("segments").Failing) == 3 })
	for name := range good {
		_, err := a.set.Bridge(t.Context(), name)
		require.NoError(t, err)
	}
	assert.Equal(t, []string{"192.0.2.2"}, a.floods("typo"))
	assert.ElementsMatch(t, []string{
		codes.DeviceTaken, codes.DeviceTaken, codes.VNITaken, codes.SegmentInvalid, codes.SegmentInvalid,
		codes.SegmentUnknownNode,
	}, codesOf(a.set.findings()))

	assert.Equal(t, cni.CodeTryAgain, a.refusal("vni-taken").Code)
	assert.ErrorContains(t, a.refusal("vni-taken"), "theirs")
	assert.Equal(t, cni.CodeTryAgain, a.refusal("undeclared").Code)
	assert.Equal(t, cni.CodeInvalidConfig, a.refusal("away").Code)
	assert.Equal(t, before, foreign())

	a.replace(good)
	a.In(func() error { return removeAll(network) })
	assert.Equal(t, before, foreign())
}

func TestATakenPortIsNamed(t *testing.T) {
	t.Parallel()
	a := newSite(t, 1, "192.0.2.").nodes[0]
	var socket *net.UDPConn
	a.In(func() (err error) {
		socket, err = net.ListenUDP("udp4", &net.UDPAddr{Port: defaultPort})
		return err
	})
	defer socket.Close()

	a.start()
	a.set.Replace(blueAndRed)
	a.await("the segments fail", func() bool { return len(a.target("segments").Failing) == 2 })
	var cause reconcile.Finding
	require.ErrorAs(t, a.target("segments").Failing[0], &cause)
	assert.Equal(t, codes.PortTaken, cause.Code)
	assert.Equal(t, []string{codes.PortTaken}, codesOf(a.set.findings()))

	require.NoError(t, socket.Close())
	a.idle()
	assert.Empty(t, a.set.findings())

	a.IP(fmt.Sprint("link add theirs type vxlan id 5 dstport ", defaultPort))
	a.await("the device is named", func() bool { return len(a.set.findings()) == 1 })

	a.stop()
	a.port = 4800
	a.start()
	a.replace(blueAndRed)
	assert.Equal(t, 4800, a.device("blue").Port)
	assert.Empty(t, a.set.findings())
}

func TestNoSegmentExistsBeforeItsRules(t *testing.T) {
	t.Parallel()
	a := newSite(t, 1, "192.0.2.").nodes[0]
	a.prepare()
	a.set.changeNodes(&a.self, overlay.Change{}) // The rules don't get the nodes yet.
	a.run()
	a.set.Replace(blueAndRed)

	a.await("the segments wait", func() bool { return len(a.target("segments").Waiting) > 0 })
	assert.Zero(t, a.bridge("blue").Index)
	assert.Equal(t, cni.CodeTryAgain, a.refusal("blue").Code)
	require.Len(t, a.set.blockers(), 1)

	a.change(overlay.Change{})
	rig.Retry(t, "the segment is up", func() error {
		_, err := a.set.Bridge(t.Context(), "blue")
		return err
	})
	assert.Empty(t, a.set.blockers())
}
