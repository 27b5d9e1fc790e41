package filter_test

import (
	"context"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

func TestAdvertisedTunnelsAreProtected(t *testing.T) {
	s := newSite(t, filter.Config{Inside: []string{"pod", "cnikit.5000"}, Linger: 10 * time.Millisecond})
	before, nodes := s.b.ruleset(), []*node{s.a, s.b}
	s.b.peer.Tunnel.Port = 8472
	for i := range 20 { // more tunnels than the rules cover
		nodes = append(nodes, &node{peer: newPeer(20 + i)})
		nodes[i+2].peer.Tunnel.Port = 9000 + i
	}
	s.setNodes(nodes...)
	require.True(t, s.passes(s.a.ns, s.b, "192.0.2.2"), "from a node")
	require.False(t, s.arrives(s.outside, s.b, "192.0.2.2"), "from outside")
	require.False(t, s.arrives(s.a.pod, s.b, "192.0.2.2"), "from a pod")

	service := listen(t, s.outside, outside4, 8472)
	send(t, s.a.pod, outside4, 8472, []byte("another protocol on the port"))
	_, err := service.Read(make([]byte, 64))
	require.NoError(t, err)

	for _, n := range nodes {
		n.peer.Tunnel.Port = 0
	}
	s.setNodes(nodes...)
	_, chains, _ := strings.Cut(before, "chain ")
	s.b.eventually("end of the rules", func() bool { return strings.HasSuffix(s.b.ruleset(), chains) })
}

func TestOnlyNodesReachTheTunnelOverIPv6(t *testing.T) {
	s := newSite(t, filter.Config{})
	s.a.peer.Underlay, s.b.peer.Underlay = netip.MustParseAddr("2001:db8::1"), netip.MustParseAddr("2001:db8::2")
	s.setNodes(s.a, s.b)
	require.True(t, s.passes(s.a.ns, s.b, "2001:db8::2"), "from a node")
	require.Zero(t, s.a.tracked()+s.b.tracked())
	require.False(t, s.arrives(s.outside, s.b, "2001:db8::2"), "from outside")
	require.False(t, s.arrives(s.a.pod, s.b, "2001:db8::2"), "from a pod")
}

// The Node of an agent is deleted. Its tunnel still follows the peers, so its rules must follow them, too.
func TestPeersChangeWithoutTheOwnNode(t *testing.T) {
	s := newSite(t, filter.Config{})
	s.b.ns.IP("address add 192.0.2.3/24 dev eth0")
	s.b.peer.Underlay = netip.MustParseAddr("192.0.2.3")
	require.NoError(t, s.b.backend.SetTopology(overlay.Topology{Self: &s.b.peer, Peers: []overlay.Peer{s.a.peer}}))
	require.NoError(t, s.a.backend.SetTopology(overlay.Topology{Peers: []overlay.Peer{s.b.peer}}))
	s.a.settled()
	s.b.settled()
	require.Contains(t, s.a.ruleset(), "elements = { 192.0.2.3 }")
	require.Equal(t, s.b.addr(0), source(t, s.b.pod, s.a.pod, s.a.addr(0)))
	require.Equal(t, "192.0.2.1", source(t, s.a.pod, s.outside, outside4), "the own pods are still members")
}

// The ends of a range are elements of their own, which the ranges of a split or merged Pod CIDR share.
func TestRangesAreSplitAndMerged(t *testing.T) {
	s, p := newSite(t, filter.Config{}), newPeer(7)
	var last []overlay.Peer
	for _, cidrs := range []string{
		"10.8.0.0/21", "10.8.0.0/22, 10.8.4.0/22", "10.8.0.0/21", "10.8.2.0/23", "10.8.0.0/20",
	} {
		p.PodCIDRs = nil
		for cidr := range strings.SplitSeq(cidrs, ", ") {
			p.PodCIDRs = append(p.PodCIDRs, netip.MustParsePrefix(cidr))
		}
		require.NoError(t, s.a.backend.ChangePeers(overlay.Change{Removed: last, Added: []overlay.Peer{p}}))
		last = []overlay.Peer{p}
		s.a.settled()
		require.Contains(t, s.a.ruleset(), "{ "+cidrs+" }")
	}
	saved := s.a.ruleset()
	rig.NewHost(t).Exec(saved, "nft", "-f", "-") // an operator can restore a saved rule set
}

func TestChangesNeedAnIncrementalBackend(t *testing.T) {
	tunnel, err := vxlan.New(vxlan.Config{})
	require.NoError(t, err)
	type embedding struct{ *vxlan.Backend }
	for inner, want := range map[overlay.Backend]bool{tunnel: true, embedding{tunnel}: false} {
		f, err := filter.New(inner, filter.Config{})
		require.NoError(t, err)
		require.Equal(t, want, f.AcceptsChanges(f))
		require.ErrorContains(t, f.ChangePeers(overlay.Change{}), "call SetTopology")
	}
	require.ErrorContains(t, tunnel.ChangePeers(overlay.Change{}), "call SetTopology")
}

func TestEditedRulesAreRepaired(t *testing.T) {
	const chain = " inet cnikit_overlay_cnikit last_postrouting "
	s := newSite(t, filter.Config{})
	want := s.a.ruleset()
	for _, edit := range []string{"accept", "meta nfproto ipv4 ip saddr @pods4 masquerade random"} {
		handle := regexp.MustCompile(`"masquerade the rest" # handle (\d+)`).FindStringSubmatch(s.a.ns.Exec("",
			"nft", "-a", "list chain"+chain))
		s.a.ns.Exec("", "nft", "replace rule"+chain+"handle "+handle[1]+" "+edit+` comment "masquerade the rest"`)
		s.a.eventually("repair of "+edit, func() bool { return s.a.ruleset() == want })
		s.a.settled()
	}
	for _, edit := range []string{
		"add table inet cnikit_overlay_cnikit { flags dormant; }",
		"add chain inet cnikit_overlay_cnikit forward { policy drop; }",
	} {
		s.a.ns.Exec("", "nft", edit)
		s.a.eventually("repair of "+edit, func() bool { return s.a.ruleset() == want })
		s.a.settled()
	}

	s.a.stop() // the kernel refuses these two changes in one transaction, and their repair, too
	s.a.ns.Exec("", "nft", "flush chain"+chain+"; delete chain"+chain)
	s.a.ns.Exec("", "nft", "add table inet cnikit_overlay_cnikit { flags dormant; }")
	s.a.start(filter.Config{})
	s.setNodes(s.a, s.b)
	objects := func(ruleset string) []string { return strings.Split(strings.TrimSuffix(ruleset, "\n}\n"), "\n\n") }
	require.ElementsMatch(t, objects(want), objects(s.a.ruleset())) // nft lists the new chain last
}

// A flush may come between the observations of addresses and rules. Rules with empty sets would drop all packets
// of the tunnel.
func TestRulesDoNotReturnBeforeTheirAddresses(t *testing.T) {
	n := newSite(t, filter.Config{}).a
	want := n.ruleset()
	n.stop()
	stopped := time.Now()
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = n.engine.Run(ctx) }) // without Watch
	n.stop = func() { cancel(); running.Wait() }
	n.eventually("observation of each target", func() bool { // a target that pauses is observed in a later round
		return !slices.ContainsFunc(n.engine.Status().Targets, func(s reconcile.TargetStatus) bool {
			return !s.LastLook.After(stopped)
		})
	})

	n.ns.Exec("", "nft", "flush ruleset")
	n.engine.Trigger(n.backend.Targets()[1])
	n.eventually("attempt", func() bool { return n.ruleset() != "" || n.engine.Status().Ready(0) != nil })
	require.Empty(t, n.ruleset())
	n.engine.Trigger()
	n.eventually("repair", func() bool { return n.ruleset() == want })
}
