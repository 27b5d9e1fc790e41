package policies

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/policy"
)

// Only a sync acts on a new standing. If catchUp recorded it, none would follow before the next periodic one.
func TestCatchUpLeavesNewStandingsToASync(t *testing.T) {
	enforcer, err := policy.New(policy.Config{Node: "a"})
	require.NoError(t, err)
	sink := enforcer.Sink()
	sink.Pods.Replace(nil)
	sink.Namespaces.Replace(nil)
	sink.Policies.Replace(nil)

	unrecorded := policy.Attachment{Addresses: []netip.Addr{netip.MustParseAddr("10.0.0.2")}}
	pods := map[string]*localPod{"lo": {Attachment: unrecorded, Index: 1}} // a link that every namespace has
	g := &gate{enforcer: enforcer, pods: localPods{byLink: pods}}

	g.catchUp(t.Context())
	require.True(t, g.updateStandings())
}
