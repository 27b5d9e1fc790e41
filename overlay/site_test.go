package overlay

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// sited returns node number i, with the name a for 1. The text has "ADDRESSES|PRIVATE|SITE".
func sited(i int, text string) Node {
	parts := append(strings.Split(text, "|"), "", "")
	return Node{
		Name: string(rune('a' + i - 1)), UID: fmt.Sprint(i), Created: time.Unix(int64(i), 0),
		PodCIDRs:  []string{fmt.Sprintf("10.244.%d.0/24", i)},
		Addresses: strings.Fields(parts[0]), Private: strings.Fields(parts[1]), Site: parts[2],
	}
}

// hostWith returns the facts of node a on a host with these addresses and subnets.
func hostWith(addresses string) Local {
	l := Local{NodeName: "a"}
	for s := range strings.FieldsSeq(addresses) {
		p := netip.MustParsePrefix(s)
		l.Addresses, l.OnLink = append(l.Addresses, p.Addr()), append(l.OnLink, p.Masked())
	}
	return l
}

// outline returns the addresses and the direct paths of a topology, and the kinds of its problems.
func outline(top Topology) string {
	var parts []string
	peers := top.Peers
	if top.Self != nil {
		peers = slices.Concat([]Peer{*top.Self}, peers)
	}
	for _, p := range peers {
		text, _, _ := strings.Cut(p.String(), ", MAC")
		parts = append(parts, strings.TrimSuffix(text, " by tunnel"))
	}
	for _, p := range top.Problems {
		parts = append(parts, p.Node+": "+p.Kind)
	}
	return strings.Join(parts, "; ")
}

func TestAHostWithBothAddressesKnowsWhereItsSiteSends(t *testing.T) {
	const both = "192.0.2.1/24 172.16.0.1/24"
	siteAddress := func(node, host string) netip.Addr {
		return Plan([]Node{sited(1, node)}, hostWith(host), Policy{}).Self.SiteAddress
	}

	require.Equal(t, netip.MustParseAddr("172.16.0.1"), siteAddress("192.0.2.1|172.16.0.1|x", both))
	require.Zero(t, siteAddress("192.0.2.1|172.16.0.1", both), "without a site")
	require.Zero(t, siteAddress("192.0.2.1|172.16.0.1|x", "172.16.0.1/24"), "behind NAT, where that is Underlay")
}

func TestPlanBehindNAT(t *testing.T) {
	const self = "a at 172.16.0.1 (public 192.0.2.1)"
	roaming, direct := Policy{Roaming: true}, Policy{DirectOnLink: true}
	for name, tc := range map[string]struct {
		nodes      []string
		host, want string
		policy     Policy
	}{
		"the second address is private": {
			nodes: []string{"192.0.2.1 172.16.0.1", "192.0.2.2"}, want: self + "; b at 192.0.2.2",
		},
		"the first private address that the host has": {
			nodes: []string{"192.0.2.1|2001:db8::1 172.16.9.1 172.16.0.1"}, want: self,
		},
		"a host with both addresses is not behind NAT": {
			nodes: []string{"192.0.2.1 172.16.0.1", "192.0.2.2 172.16.0.2"}, host: "192.0.2.1/24 172.16.0.1/24",
			policy: direct, want: "a at 192.0.2.1; b at 192.0.2.2 by direct",
		},
		"an address that is not listed is not used":  {nodes: []string{"192.0.2.1 172.16.0.9"}, want: "a at 192.0.2.1"},
		"an address in the own subnet is not public": {nodes: []string{"172.16.0.9 172.16.0.1"}, want: "a at 172.16.0.9"},
		"the address of the bridge is not private": {
			nodes: []string{"192.0.2.1 10.244.1.1"}, host: "10.244.1.1/24", want: "a at 192.0.2.1",
		},
		"prefixes for the public address do not exclude the private one": {
			nodes: []string{"172.16.0.1 192.0.2.1"}, want: self,
			policy: Policy{Address: &AddressPolicy{Within: []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24")}}},
		},
		"IPv6": {
			nodes: []string{"2001:db8::1 fd00::1||x", "2001:db8::2|fd00::2|x"}, host: "fd00::1/64",
			want: "a at fd00::1 (public 2001:db8::1); b at fd00::2 (public 2001:db8::2)",
		},
		"a common subnet is not a site": {
			nodes: []string{"192.0.2.1 172.16.0.1", "192.0.2.2 172.16.0.2", "192.0.2.3 172.16.0.1"},
			want:  self + "; b at 192.0.2.2; c at 192.0.2.3",
		},
		"two sites with one range": {
			nodes: []string{
				"192.0.2.1 172.16.0.1 fd00::1||x", "192.0.2.2|172.16.0.2|x", "192.0.2.3|172.16.7.3|x",
				"192.0.2.4 172.16.0.1 fd00::1||y", "192.0.2.5|172.16.0.2|y",
			},
			policy: direct,
			want: self + "; b at 172.16.0.2 (public 192.0.2.2) by direct; c at 172.16.7.3 (public 192.0.2.3); " +
				"d at 192.0.2.4; e at 192.0.2.5",
		},
		"a public address on the link is not direct": {
			nodes: []string{"192.0.2.1", "192.0.2.2|172.16.0.2|x", "192.0.2.3"}, host: "192.0.2.1/24",
			policy: Policy{AlwaysDirect: true}, want: "a at 192.0.2.1; b at 192.0.2.2; c at 192.0.2.3 by direct",
		},
		"direct paths need a site": {
			nodes: []string{"192.0.2.1 172.16.0.1", "192.0.2.2"}, policy: Policy{AlwaysDirect: true},
			want: self + "; b at 192.0.2.2; a: no-site",
		},
		"a private address twice in a site costs the site": {
			nodes: []string{"192.0.2.1|172.16.0.1|x", "192.0.2.2|172.16.0.2|x", "192.0.2.3|172.16.0.2|x"},
			want:  self + "; b at 172.16.0.2 (public 192.0.2.2); c at 192.0.2.3; c: duplicate-address",
		},
		"a private address among pods costs the site": {
			nodes: []string{"192.0.2.1|172.16.0.1|x", "192.0.2.2|10.244.1.9|x"},
			want:  self + "; b at 192.0.2.2; b: address-in-pods",
		},
		"the site expects the first private address": {
			nodes: []string{"192.0.2.1|172.16.9.1 172.16.0.1|x"}, want: "a at 192.0.2.1; a: not-here",
		},
		"a peer is known by the own private address": {
			nodes: []string{"192.0.2.1 172.16.0.1", "172.16.0.1"}, want: self + "; b: duplicate-address",
		},
		"without roaming each node needs a public address": {
			nodes: []string{"192.0.2.1|172.16.0.1|x", "192.0.2.1|172.16.0.2|x", "|172.16.0.3|x"},
			want:  self + "; b: duplicate-address; c: no-address",
		},
		"nodes behind one address are a site": {
			nodes:  []string{"192.0.2.1|172.16.0.1", "192.0.2.1|172.16.0.2", "192.0.2.3 172.16.0.1", "192.0.2.3 172.16.0.2"},
			policy: roaming, want: self + "; b at 172.16.0.2 (public 192.0.2.1); c at 192.0.2.3; d at 192.0.2.3",
		},
		"roaming does not admit one host twice": {
			nodes: []string{"192.0.2.1|172.16.0.1", "192.0.2.1|172.16.0.1", "192.0.2.3", "192.0.2.3"}, policy: roaming,
			want: self + "; c at 192.0.2.3; b: duplicate-address; d: duplicate-address",
		},
		"nodes that only dial out": {
			nodes: []string{"|172.16.0.1|x", "|172.16.0.2|x", "|172.16.0.1", "bad|172.16.0.4", "|fd00::5"}, policy: roaming,
			want: "a at 172.16.0.1; b at 172.16.0.2; c at a private address; d: no-address; e: no-address",
		},
	} {
		t.Run(name, func(t *testing.T) {
			var nodes []Node
			for i, text := range tc.nodes {
				nodes = append(nodes, sited(i+1, text))
			}
			if tc.host == "" {
				tc.host = "172.16.0.1/24"
			}
			require.Equal(t, tc.want, outline(Plan(nodes, hostWith(tc.host), tc.policy)))
		})
	}
}

func TestLocalUnderlayFindsThePrivateAddress(t *testing.T) {
	local := Local{NodeName: "a", Underlay: []netip.Prefix{netip.MustParsePrefix("172.16.0.1/24")}}
	for addresses, want := range map[string]string{
		"192.0.2.1 172.16.0.1": "a at 172.16.0.1 (public 192.0.2.1)", "192.0.2.1 172.16.0.9": "a: not-here",
	} {
		require.Equal(t, want, outline(Plan([]Node{sited(1, addresses)}, local, Policy{})))
	}
}

func requireOutline(t *testing.T, tr *Tracker, want string) {
	t.Helper()
	top, _ := tr.Topology()
	require.Equal(t, want, outline(top))
}

func TestALostAddressIsNotNAT(t *testing.T) {
	tr := NewTracker(nil, TrackerOptions{Local: hostWith("192.0.2.1/24 172.16.0.1/24")})
	tr.Replace([]Node{sited(1, "192.0.2.1 172.16.0.1")})
	tr.SetLocal(hostWith("172.16.0.1/24"))
	requireOutline(t, tr, "a at 192.0.2.1")

	tr.Upsert(sited(1, "192.0.2.1 172.16.0.1 172.17.0.1"))
	requireOutline(t, tr, "a at 172.16.0.1 (public 192.0.2.1)")
	tr.SetLocal(hostWith("172.17.0.1/24"))
	requireOutline(t, tr, "a at 172.16.0.1 (public 192.0.2.1)")
}

// roamer is a backend that admits nodes without a public address.
type roamer struct{ follower }

func (*roamer) Describe() Description { return Description{Roaming: true} }

func TestGapsBehindNAT(t *testing.T) {
	tr := NewTracker(&roamer{}, TrackerOptions{Local: hostWith("172.16.0.1/24 2001:db8::1/64")})
	tr.SetPolicy(Policy{})
	tr.Replace([]Node{sited(1, "192.0.2.1 2001:db8::1|172.16.0.1|x"), sited(2, "|172.16.0.2|x")})
	const both = "a at 172.16.0.1 (public 192.0.2.1); b at 172.16.0.2"
	requireOutline(t, tr, both)
	tr.Amend([]Node{sited(1, "2001:db8::1||x"), sited(2, "||x")}, nil)
	requireOutline(t, tr, both+"; a: no-address; b: no-address")
	tr.Amend([]Node{sited(1, "|172.16.0.1|x"), sited(2, "|172.16.0.3|x")}, nil)
	requireOutline(t, tr, "a at 172.16.0.1; b at 172.16.0.3")
}

func TestAnotherSiteDoesNotEndAKeptAddress(t *testing.T) {
	tr := NewTracker(nil, TrackerOptions{Local: hostWith("192.0.2.1/24")})
	tr.Replace([]Node{sited(1, "192.0.2.1"), sited(2, "192.0.2.2 172.16.0.1"), sited(3, "192.0.2.3 172.16.0.1")})
	tr.Upsert(sited(2, ""))
	requireOutline(t, tr, "a at 192.0.2.1; b at 192.0.2.2; c at 192.0.2.3; b: no-address")
	tr.Upsert(sited(3, "192.0.2.2 172.16.0.1"))
	requireOutline(t, tr, "a at 192.0.2.1; c at 192.0.2.2; b: no-address")
}

func TestTheJournalKeepsSites(t *testing.T) {
	path, n := filepath.Join(t.TempDir(), "nodes"), sited(1, "192.0.2.1|172.16.0.1|x")
	line, err := page{}.encodeLine(map[string][]Node{"a": {n}})
	require.NoError(t, err)
	require.Contains(t, string(line), `"version":1,`, "a rollback must read it")
	require.Contains(t, string(line), `"addresses":["192.0.2.1"],`, "a rollback must not send to the private address")
	require.NoError(t, startJournal(path, line))
	_, nodes, err := readJournal(path)
	require.NoError(t, err)
	require.True(t, n.Equal(nodes["a"][0]), "%v", nodes)
}

// TestSiteProperties plans random nodes on each of their hosts, of which all that can be are behind NAT.
func TestSiteProperties(t *testing.T) {
	mates := 0
	for seed := range uint64(testenv.Scale(t, 200)) {
		r := rand.New(rand.NewPCG(seed, 2))
		nodes, policy := anyNodes(r, 30), Policy{AlwaysDirect: true, Roaming: seed%2 == 0}
		admitted := admit(nodes, policy.addressPolicy(), TunnelMAC)
		admitted = slices.DeleteFunc(admitted, func(c *candidate) bool { return c.rejected })
		views := map[string]Topology{}
		for _, c := range admitted {
			local := Local{NodeName: c.Name, Addresses: []netip.Addr{c.siteAddress()}}
			views[c.Name] = Plan(nodes, local, policy)
			r.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
			require.Equal(t, views[c.Name], Plan(nodes, local, policy), "seed %d: the order must not matter", seed)
			require.Equal(t, c.siteAddress(), views[c.Name].Self.Underlay, "seed %d", seed)
		}
		for _, from := range admitted {
			for _, to := range admitted {
				if requireWay(t, views, from, to, policy.Roaming) {
					mates++
				}
			}
		}
	}
	require.Greater(t, mates, 20, "the random nodes must form sites")
}

// requireWay checks the way from one node to another, and reports whether it leads to a private address.
func requireWay(t *testing.T, views map[string]Topology, from, to *candidate, roaming bool) bool {
	t.Helper()
	find := func(in, of *candidate) (Peer, bool) {
		i := slices.IndexFunc(views[in.Name].Peers, func(p Peer) bool { return p.Name == of.Name })
		if i < 0 {
			return Peer{}, false
		}
		return views[in.Name].Peers[i], true
	}
	there, isPeer := find(from, to)
	if !isPeer {
		return false
	}
	view := views[from.Name]
	require.True(t, roaming || there.Underlay.IsValid(), "%v", view)
	require.False(t, !roaming && there.Underlay == view.Self.Underlay, "%v", view)
	private := there.Private && there.Underlay.IsValid()
	if !private {
		require.True(t, !there.Underlay.IsValid() || there.Underlay == to.Underlay, "%v", view)
		return false
	}
	shared := from.Underlay.IsValid() && from.Underlay == to.Underlay
	require.True(t, from.node.Site != "" && from.node.Site == to.node.Site || roaming && shared, "another site: %v", view)
	require.Equal(t, views[to.Name].Self.Underlay, there.Underlay, "the peer must receive there")
	back, known := find(to, from)
	require.True(t, known)
	require.Equal(t, view.Self.Underlay, back.Underlay, "the source filter of the peer must admit this node")
	require.Equal(t, there.Path, back.Path)
	for _, other := range view.Peers {
		require.False(t, other.Name != to.Name && other.Private && other.Underlay == there.Underlay, "%v", view)
		require.False(t, from.site != "" && overlapsOne(other.PodCIDRs, hostPrefix(there.Underlay)), "%v", view)
	}
	return true
}
