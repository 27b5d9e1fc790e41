package overlay_test

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

const givenMAC = "0a:77:00:00:00:02"

func withMAC(n overlay.Node, mac string) overlay.Node {
	n.MAC = mac
	return n
}

func TestPlanUsesAGivenMAC(t *testing.T) {
	a, b, c := withMAC(good()[0], "0A-77-00-00-00-01"), withMAC(good()[1], givenMAC), good()[2]
	got := overlay.Plan([]overlay.Node{a, b, c}, onA, overlay.Policy{})

	require.Empty(t, got.Problems)
	assert.Equal(t, "0a:77:00:00:00:01", got.Self.MAC.String())
	assert.Equal(t, givenMAC, got.Peers[0].MAC.String())
	assert.Equal(t, overlay.TunnelMAC(c.UID), got.Peers[1].MAC)
}

func TestPlanOmitsANodeWithAnInvalidMAC(t *testing.T) {
	for mac, reason := range map[string]string{
		"0a:77":                   "is not an Ethernet address",
		" ":                       "is not an Ethernet address",
		"02:00:5e:10:00:00:00:01": "is not an Ethernet address",
		"01:00:5e:00:00:01":       "is not a unicast address",
		"ff:ff:ff:ff:ff:ff":       "is not a unicast address",
		"00:00:00:00:00:00":       "is not a unicast address",
	} {
		got := overlay.Plan([]overlay.Node{good()[0], withMAC(good()[1], mac), good()[2]}, onA, overlay.Policy{})
		assert.Equal(t, "c", names(got), mac)
		require.Equal(t, []string{overlay.BadMAC}, kinds(got), mac)
		assert.Contains(t, got.Problems[0].Message, `node "b": MAC address "`+mac+`": `+reason)
	}
}

func TestPlanNamesTheCauseOfAnIdentityConflict(t *testing.T) {
	b, c := good()[1], good()[2]
	twin := c
	twin.UID = b.UID

	for name, tc := range map[string]struct {
		older, younger overlay.Node
		kind, text     string
	}{
		"one given address": {
			withMAC(b, givenMAC), withMAC(c, "0A-77-00-00-00-02"),
			overlay.MACCollision, `MAC address "0A-77-00-00-00-02": the older node "b" has the same one`,
		},
		"a given address that another node derives": {
			b, withMAC(c, overlay.TunnelMAC(b.UID).String()), overlay.MACCollision, `node "c": MAC address`,
		},
		"a derived address that another node is given": {
			withMAC(b, overlay.TunnelMAC(c.UID).String()), c, overlay.MACCollision, `UID "uid-c": results in`,
		},
		"one UID with two addresses": {
			withMAC(b, givenMAC), withMAC(twin, "0a:77:00:00:00:03"), overlay.BadUID, "has the same UID",
		},
		"one UID with one address": {withMAC(b, givenMAC), withMAC(twin, givenMAC), overlay.BadUID, "has the same UID"},
	} {
		t.Run(name, func(t *testing.T) {
			got := overlay.Plan([]overlay.Node{tc.younger, tc.older, good()[0]}, onA, overlay.Policy{})
			assert.Equal(t, "b", names(got))
			require.Equal(t, []string{tc.kind}, kinds(got))
			assert.Contains(t, got.Problems[0].Message, tc.text)
			assert.Equal(t, "b", got.Problems[0].Other)
		})
	}
}

func TestTrackerKeepsTheLastValidMAC(t *testing.T) {
	b, c := good()[1], good()[2]
	invalid, recreated := withMAC(b, "0a:77"), withMAC(b, "0a:77")
	recreated.UID = "another"
	derived := overlay.TunnelMAC(b.UID).String()

	for name, tc := range map[string]struct {
		first string
		steps []overlay.Node
		want  string // b's MAC address; empty: b is omitted
		kinds []string
	}{
		"a given one":           {givenMAC, []overlay.Node{invalid}, givenMAC, []string{overlay.BadMAC}},
		"the derived one":       {"", []overlay.Node{invalid}, derived, []string{overlay.BadMAC}},
		"through another fault": {givenMAC, []overlay.Node{invalid, withMAC(b, "x")}, givenMAC, []string{overlay.BadMAC}},
		"until a valid one":     {"", []overlay.Node{invalid, withMAC(b, givenMAC)}, givenMAC, nil},
		"until it is empty":     {givenMAC, []overlay.Node{invalid, b}, derived, nil},
		"until it is recreated": {givenMAC, []overlay.Node{recreated}, "", []string{overlay.BadMAC}},
		"unless it had none":    {"x", []overlay.Node{invalid}, "", []string{overlay.BadMAC}},
		"until another node has it": {
			givenMAC, []overlay.Node{invalid, withMAC(c, "0A-77-00-00-00-02")}, "", []string{overlay.BadMAC},
		},
	} {
		t.Run(name, func(t *testing.T) {
			tracker := overlay.NewTracker(nil, overlay.TrackerOptions{Local: onA})
			tracker.Replace([]overlay.Node{good()[0], withMAC(b, tc.first), c})
			for _, n := range tc.steps {
				tracker.Upsert(n)
			}

			got, _ := tracker.Topology()
			assert.Equal(t, tc.kinds, kinds(got))
			if tc.want == "" {
				assert.Equal(t, "c", names(got))
				return
			}
			require.Equal(t, "b c", names(got))
			assert.Equal(t, tc.want, got.Peers[0].MAC.String())
		})
	}
}

func TestCacheKeepsAGivenMAC(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		c.run(list(good()[0], withMAC(good()[1], givenMAC)))
		assert.Equal(t, givenMAC, c.run().Peers[0].MAC.String(), "without a source")

		invalid := list(good()[0], withMAC(good()[1], "0a:77"))
		for range 2 {
			assert.Equal(t, givenMAC, c.run(invalid).Peers[0].MAC.String(), "with an invalid value in the first list")
		}
	})
}
