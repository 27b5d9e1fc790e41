package policies

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/policy"
)

func TestReadmitDoesNotTrustAFailedWrite(t *testing.T) {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Close() })

	pod := policy.Attachment{Namespace: "shop", Addresses: []netip.Addr{netip.MustParseAddr("10.0.0.2")}}
	g := &gate{pods: localPods{byLink: map[string]*localPod{"veth0": {Attachment: pod}}}}
	g.setGatedNamespaces(remote.Gate{Closed: []string{"shop"}})
	g.restricted, g.restrictErr = g.linksToRestrict(), unix.ENOMEM
	require.NoError(t, ns.Call(func() error { return g.readmit("veth0") }))

	conn, err := nft.Open(ns, unix.NFPROTO_INET, g.guard.Table())
	require.NoError(t, err)
	defer conn.Close()
	exists, err := conn.Exists()
	require.NoError(t, err)
	require.True(t, exists, "the pod starts without anti-spoofing rules")
}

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
