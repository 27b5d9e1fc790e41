package segments

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/segment"
)

// The hashes of these two segments begin with the same 50 bits, so their links have the same names.
const victim, collider = "0ee26426e9464", "277672d6ad0b5"

// The hash of this network begins with the same 15 bits as that of the tests' network.
const collidingNetwork = "net35082"

func TestASegmentNeverGetsThePortsOfOneWithTheSameBridgeName(t *testing.T) {
	t.Parallel()
	require.Equal(t, names.Bridge(victim), names.Bridge(collider))
	a := startSite(t, 1, declared{victim: {VNI: 100, Created: older}, collider: {VNI: 200, Created: newer}})[0]
	assert.Equal(t, []string{codes.SegmentConflict}, codesOf(a.set.findings()))
	client := a.pod(victim, 1)
	a.pod(victim, 2)

	a.set.Amend(nil, []string{victim})
	a.await("the collider has its links", func() bool { return a.device(collider).VNI == 200 && a.device(collider).Up })
	a.pod(collider, 3)
	a.idle()
	assert.Zero(t, a.link(portOf(victim, 1)).Master)
	assert.False(t, answers(client, podIPv4(3)))

	a.set.Replace(declared{victim: {VNI: 100}})
	client.Reach(podIPv4(2))
	a.idle()
	assert.Zero(t, a.link(portOf(collider, 3)).Master)
}

func TestAVNIThatPassesToASegmentWithTheSameBridgeNameIsCut(t *testing.T) {
	t.Parallel()
	a := startSite(t, 1, declared{victim: {VNI: 100}})[0]

	a.engine.HoldDeletes(true)
	a.set.Replace(declared{collider: {VNI: 100, Nodes: []string{}}})
	a.await("the former device is gone", func() bool { return a.device(victim).Index == 0 })
}

func TestANetworkWithTheSameLinkGroupIsForeign(t *testing.T) {
	t.Parallel()
	require.Equal(t, names.Group(), segment.Of(collidingNetwork).Group())
	a := startSite(t, 1, blueAndRed)[0]
	a.pod("blue", 1)
	want := a.snapshot()

	a.stop()
	a.In(func() error { return removeAll(collidingNetwork) })
	assert.Equal(t, want, a.snapshot())
}
