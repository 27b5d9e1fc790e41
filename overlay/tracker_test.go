package overlay_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// backend records its topologies, and refuses them while err is set.
type backend struct {
	got []overlay.Topology
	err error
}

var _ overlay.Backend = (*backend)(nil)

func (*backend) Name() string                  { return "fake" }
func (*backend) Describe() overlay.Description { return overlay.Description{} }
func (*backend) Overhead() int                 { return 50 }
func (*backend) Targets() []reconcile.Target   { return nil }

func (*backend) Cleanup(context.Context) error { return nil }

func (*backend) Watch(ctx context.Context, _ func(...reconcile.Target)) error {
	<-ctx.Done()
	return nil
}

func (b *backend) SetTopology(t overlay.Topology) error {
	b.got = append(b.got, t)
	return b.err
}

func (b *backend) last() overlay.Topology { return b.got[len(b.got)-1] }

func TestTracker(t *testing.T) {
	fresh := func(o overlay.TrackerOptions) (*overlay.Tracker, *backend) {
		b := &backend{}
		o.Local = onA
		return overlay.NewTracker(b, o), b
	}
	t.Run("sync/nothing before the first replace", func(t *testing.T) {
		tr, b := fresh(overlay.TrackerOptions{})
		tr.Upsert(good()[0])
		tr.Delete("a")
		tr.SetLocal(onA)
		require.Empty(t, b.got)
		_, known := tr.Topology()
		require.False(t, known)
		tr.Replace(nil)
		require.Len(t, b.got, 1, "an empty network is known too")
	})
	t.Run("changes/each one is planned and delivered", func(t *testing.T) {
		var reports []overlay.Topology
		tr, b := fresh(overlay.TrackerOptions{OnTopology: func(top overlay.Topology) { reports = append(reports, top) }})
		tr.Replace(good()[:1])
		tr.Upsert(good()[1])
		require.Len(t, b.last().Peers, 1)
		tr.Delete("b")
		require.Empty(t, b.last().Peers)
		tr.SetLocal(overlay.Local{NodeName: "b"})
		require.Nil(t, b.last().Self)
		require.Len(t, b.got, 4)
		require.Equal(t, b.got, reports)
		current, known := tr.Topology()
		require.True(t, known)
		require.Equal(t, b.last(), current)
	})
	t.Run("changes/of nothing that matters are not delivered", func(t *testing.T) {
		tr, b := fresh(overlay.TrackerOptions{})
		tr.Replace(good())
		tr.Replace(good())
		tr.Upsert(good()[1])
		tr.Delete("unknown")
		require.Len(t, b.got, 1)
	})
	t.Run("changes/a node recreated under its name is another one", func(t *testing.T) {
		tr, b := fresh(overlay.TrackerOptions{})
		tr.Replace(good())
		n := good()[1]
		n.UID = "another"
		tr.Upsert(n)
		require.Equal(t, overlay.TunnelMAC("another"), b.last().Peers[0].MAC)
	})
	t.Run("changes/later changes by the source do not matter", func(t *testing.T) {
		tr, b := fresh(overlay.TrackerOptions{})
		nodes := good()
		tr.Replace(nodes)
		nodes[1].PodCIDRs[0] = "nonsense"
		tr.Delete("c")
		require.Empty(t, b.last().Problems)
	})
	t.Run("names/two nodes of one name are reported, and one replaces both", func(t *testing.T) {
		tr, b := fresh(overlay.TrackerOptions{})
		twin := node("b", 9, "192.0.2.9", "10.1.9.0/24")
		twin.UID = "twin"
		tr.Replace(append(good(), twin))
		require.Equal(t, overlay.BadName, b.last().Problems[0].Kind)
		tr.Upsert(good()[1])
		require.Empty(t, b.last().Problems)
	})
	t.Run("problems/are reported when they change, and when they are over", func(t *testing.T) {
		var reports [][]overlay.Problem
		tr, _ := fresh(overlay.TrackerOptions{OnProblems: func(ps []overlay.Problem) { reports = append(reports, ps) }})
		tr.Replace(good())
		require.Empty(t, reports)
		tr.Upsert(node("x", 9, "192.0.2.9", "bad"))
		tr.Upsert(node("y", 9, "192.0.2.10", "10.1.10.0/24"))
		require.Len(t, reports, 1)
		require.Equal(t, "x", reports[0][0].Node)
		tr.Delete("x")
		require.Len(t, reports, 2)
		require.Empty(t, reports[1])
	})
	t.Run("no backend/the callbacks are still called", func(t *testing.T) {
		var reports []overlay.Topology
		var problems []overlay.Problem
		tr := overlay.NewTracker(nil, overlay.TrackerOptions{
			Local:      onA,
			OnTopology: func(top overlay.Topology) { reports = append(reports, top) },
			OnProblems: func(ps []overlay.Problem) { problems = ps },
			OnError:    func(err error) { t.Error(err) },
		})
		tr.Replace(good())
		tr.Upsert(node("x", 9, "192.0.2.9", "bad"))
		tr.Upsert(good()[1])
		require.Len(t, reports, 2, "the last changes nothing")
		require.Equal(t, "x", problems[0].Node)
		current, known := tr.Topology()
		require.True(t, known)
		require.Equal(t, reports[1], current)
	})
	t.Run("errors/a refused topology is reported and offered again", func(t *testing.T) {
		var errs []error
		tr, b := fresh(overlay.TrackerOptions{OnError: func(err error) { errs = append(errs, err) }})
		b.err = errors.New("no room")
		tr.Replace(good())
		require.ErrorIs(t, errs[0], b.err)
		require.ErrorContains(t, errs[0], "backend fake")
		b.err = nil
		tr.Upsert(good()[0])
		tr.Upsert(good()[0])
		require.Len(t, b.got, 2)
	})
	t.Run("concurrent use/ends with the last update of each node", func(t *testing.T) {
		tr, b := fresh(overlay.TrackerOptions{})
		tr.Replace(good()[:1])
		var wg sync.WaitGroup
		for i := range 8 {
			wg.Go(func() {
				name := fmt.Sprint("n", i)
				for j := range 50 {
					tr.Upsert(node(name, j, fmt.Sprint("198.51.100.", i), fmt.Sprintf("10.2.%d.0/24", i)))
					tr.Topology()
				}
				if i%2 == 0 {
					tr.Delete(name)
				}
			})
		}
		wg.Wait()
		require.Len(t, b.last().Peers, 4)
	})
}

// peersOf renders the usable nodes with their addresses and Pod CIDRs.
func peersOf(top overlay.Topology) string {
	var b strings.Builder
	if top.Self != nil {
		b.WriteString(top.Self.String() + "\n")
	}
	for _, p := range top.Peers {
		b.WriteString(p.String() + "\n")
	}
	return b.String()
}

// Each case makes the source deliver less data than before. Working state stays, and the gap is reported
// until it is closed.
func TestMissingDataChangesNothing(t *testing.T) {
	const holds = "stays in use"
	without := func(name string, change func(*overlay.Node)) func(*overlay.Tracker) {
		return func(tr *overlay.Tracker) {
			for _, n := range good() {
				if n.Name == name {
					change(&n)
					tr.Upsert(n)
				}
			}
		}
	}
	list := func(change func([]overlay.Node) []overlay.Node) func(*overlay.Tracker) {
		return func(tr *overlay.Tracker) { tr.Replace(change(good())) }
	}
	for _, tc := range []struct {
		rule   string
		lose   func(*overlay.Tracker)
		kind   string
		phrase string
	}{
		{
			"address of a peer", without("b", func(n *overlay.Node) { n.Addresses = nil }), overlay.NoAddress,
			"the last known value, 192.0.2.2, " + holds,
		},
		{"address of the own node", without("a", func(n *overlay.Node) { n.Addresses = nil }), overlay.NoAddress, `node "a"`},
		{
			"address of one family", without("b", func(n *overlay.Node) { n.Addresses = []string{"fd00::2"} }),
			overlay.NoAddress, `"fd00::2"`,
		},
		{
			"address in a list", list(func(ns []overlay.Node) []overlay.Node { ns[1].Addresses = nil; return ns }),
			overlay.NoAddress, "192.0.2.2",
		},
		{
			"pod cidrs", without("b", func(n *overlay.Node) { n.PodCIDRs = nil }), overlay.NoPodCIDR,
			"10.1.2.0/24, fd00:1:2::/64, " + holds,
		},
		{
			"pod cidrs of the own node", without("a", func(n *overlay.Node) { n.PodCIDRs = nil }),
			overlay.NoPodCIDR, "10.1.1.0/24",
		},
		{"pod cidr of one family", without("b", func(n *overlay.Node) {
			n.PodCIDRs = []string{"10.1.2.0/24", "fd00:1:2::/640"}
		}), overlay.BadPodCIDR, "fd00:1:2::/64, " + holds},
		{"uid", without("b", func(n *overlay.Node) { n.UID = "" }), overlay.BadUID, `"uid-b", ` + holds},
		{
			"everything but the name", without("b", func(n *overlay.Node) { *n = overlay.Node{Name: "b"} }),
			overlay.NoAddress, holds,
		},
		{
			"all nodes", list(func([]overlay.Node) []overlay.Node { return nil }), overlay.NotHere,
			"now has 0 ",
		},
		{
			"the own node", list(func(ns []overlay.Node) []overlay.Node { return ns[1:] }), overlay.NotHere,
			"now has 2 ",
		},
		{
			"the own node and others", list(func(ns []overlay.Node) []overlay.Node { return ns[2:] }), overlay.NotHere,
			"now has 1 ",
		},
		{"all nodes, for the nodes of another network", list(func([]overlay.Node) []overlay.Node {
			return []overlay.Node{node("x", 0, "192.0.2.2", "10.1.1.0/24"), node("y", 0, "192.0.2.9", "10.1.2.0/24")}
		}), overlay.NotHere, "now has 2 "},
	} {
		t.Run(tc.rule, func(t *testing.T) {
			b := &backend{}
			tr := overlay.NewTracker(b, overlay.TrackerOptions{Local: onA})
			tr.Replace(good())
			before := peersOf(b.last())
			for range 2 {
				tc.lose(tr)
				require.Equal(t, before, peersOf(b.last()))
				require.Contains(t, b.last().String(), tc.phrase)
				require.Contains(t, kinds(b.last()), tc.kind)
			}
			require.Len(t, b.got, 2, "the second time is not a change")
			tr.Replace(good())
			require.Empty(t, b.last().Problems)
			require.Equal(t, before, peersOf(b.last()))
		})
	}
}

func kinds(top overlay.Topology) (kinds []string) {
	for _, p := range top.Problems {
		kinds = append(kinds, p.Kind)
	}
	return kinds
}

// Valid data replaces the earlier data, even if it removes much.
func TestEndsOfAGap(t *testing.T) {
	fresh := func() (*overlay.Tracker, *backend) {
		b := &backend{}
		tr := overlay.NewTracker(b, overlay.TrackerOptions{Local: onA})
		tr.Replace(good())
		return tr, b
	}
	homeless := good()[1]
	homeless.Addresses = nil
	t.Run("another address", func(t *testing.T) {
		tr, b := fresh()
		tr.Upsert(homeless)
		tr.Upsert(node("b", 2, "192.0.2.22", "10.1.2.0/24"))
		require.Contains(t, peersOf(b.last()),
			"b at 192.0.2.22 by tunnel, MAC "+overlay.TunnelMAC("uid-b").String()+", pods [10.1.2.0/24]\n",
			"a list with one good Pod CIDR is complete")
		require.Empty(t, b.last().Problems)
	})
	t.Run("deletion of the node", func(t *testing.T) {
		tr, b := fresh()
		tr.Upsert(homeless)
		tr.Delete("b")
		require.Len(t, b.last().Peers, 1)
		tr.Upsert(homeless)
		require.Len(t, b.last().Peers, 1, "nothing is known of a new one")
	})
	t.Run("another node of the name", func(t *testing.T) {
		tr, b := fresh()
		other := homeless
		other.UID = "other"
		tr.Upsert(other)
		require.Len(t, b.last().Peers, 1)
	})
	t.Run("another node with the address", func(t *testing.T) {
		tr, b := fresh()
		tr.Upsert(homeless)
		tr.Upsert(node("x", 9, "192.0.2.2", "10.1.9.0/24"))
		require.Equal(t, "c x", names(b.last()), "the address was given to another node")
	})
	t.Run("another node with the pod cidr", func(t *testing.T) {
		tr, b := fresh()
		n := good()[1]
		n.PodCIDRs = nil
		tr.Upsert(n)
		tr.Upsert(node("x", 9, "192.0.2.9", "10.1.2.0/24"))
		require.Equal(t, "c x", names(b.last()))
	})
	t.Run("another node with a part of the pod cidr", func(t *testing.T) {
		tr, b := fresh()
		n := good()[1]
		tr.Upsert(node("x", 9, "192.0.2.9", "10.1.2.128/25"))
		require.Equal(t, "b c", names(b.last()))
		n.PodCIDRs = nil
		tr.Upsert(n)
		require.Equal(t, "c x", names(b.last()))
	})
	t.Run("another node with the address among its pods", func(t *testing.T) {
		tr, b := fresh()
		tr.Upsert(homeless)
		tr.Upsert(node("x", 9, "192.0.2.9", "10.1.2.128/25"))
		require.Equal(t, "b c", names(b.last()), "the source still has the Pod CIDR")
		tr.Upsert(at(good()[1], "198.51.100.2"))
		tr.Upsert(homeless)
		tr.Upsert(node("x", 9, "192.0.2.9", "198.51.100.0/24"))
		require.Equal(t, "c x", names(b.last()))
	})
	t.Run("a list with the own node", func(t *testing.T) {
		tr, b := fresh()
		tr.Replace(nil)
		tr.Replace(good()[:1])
		require.Empty(t, names(b.last()))
		require.Empty(t, b.last().Problems)
	})
	t.Run("deletions are believed while the own node is missing", func(t *testing.T) {
		tr, b := fresh()
		tr.Replace(nil)
		tr.Delete("b")
		require.Equal(t, "c", names(b.last()))
		tr.Delete("a")
		require.Nil(t, b.last().Self)
	})
	t.Run("changes are believed while the own node is missing, and the list once it is there", func(t *testing.T) {
		tr, b := fresh()
		tr.Replace([]overlay.Node{node("x", 9, "192.0.2.9", "10.1.9.0/24")})
		tr.Upsert(node("b", 2, "192.0.2.22", "10.1.2.0/24"))
		require.Contains(t, peersOf(b.last()), "b at 192.0.2.22")
		require.Equal(t, "b c", names(b.last()))
		tr.Upsert(good()[0])
		require.Equal(t, "b x", names(b.last()))
		require.Empty(t, b.last().Problems)
	})
}

func names(top overlay.Topology) string {
	var names []string
	for _, p := range top.Peers {
		names = append(names, p.Name)
	}
	return strings.Join(names, " ")
}

// The kernel prefers the longest prefix, so a wider route redirects nothing; and working state is not removed because
// of a narrower route.
func TestHostRoutesTakeNothingAway(t *testing.T) {
	for _, tc := range []struct {
		rule, route string
		overlaps    bool
	}{
		{"all private addresses", "10.0.0.0/8", false},
		{"half of all addresses", "0.0.0.0/1", false},
		{"a pod of the own node", "10.1.1.7/32", false},
		{"half of the own pods", "fd00:1:1::/65", false},
		{"own pods", "10.1.1.0/24", true},
		{"pods of a peer", "10.1.2.0/24", true},
		{"a pod of a peer", "10.1.2.7/32", true},
		{"pods of a peer, ipv6", "fd00:1:2::/64", true},
	} {
		t.Run(tc.rule, func(t *testing.T) {
			b := &backend{}
			tr := overlay.NewTracker(b, overlay.TrackerOptions{Local: onA})
			tr.Replace(good())
			before := peersOf(b.last())
			tr.SetLocal(overlay.Local{NodeName: "a", HostRoutes: prefixes(tc.route)})
			require.Equal(t, before, peersOf(b.last()))
			tr.Upsert(node("x", 9, "192.0.2.9", "10.1.9.0/24"))
			tr.Delete("x")
			require.Equal(t, before, peersOf(b.last()), "nor by a later change")
			if tc.overlaps {
				require.Equal(t, []string{overlay.HostOverlap}, kinds(b.last()))
				require.Contains(t, b.last().String(),
					"overlaps "+tc.route+", which this host already routes elsewhere; it stays in use; remove")
			} else {
				require.Empty(t, b.last().Problems)
				plan := overlay.Plan(good(), overlay.Local{NodeName: "a", HostRoutes: prefixes(tc.route)}, overlay.Policy{})
				require.Equal(t, before, peersOf(plan), "nor does it matter which was there first")
			}
			tr.SetLocal(onA)
			require.Empty(t, b.last().Problems)
			require.Equal(t, before, peersOf(b.last()))
		})
	}
}

// The earlier address of a node ends when source and host agree on the other family, and not before.
func TestNodesMoveToTheOtherFamily(t *testing.T) {
	for family, format := range map[overlay.Family][2]string{
		overlay.PreferIPv4: {"192.0.2.%d", "2001:db8::%d"}, overlay.PreferIPv6: {"2001:db8::%d", "192.0.2.%d"},
	} {
		old := func(n int) string { return fmt.Sprintf(format[0], n) }
		next := func(n int) string { return fmt.Sprintf(format[1], n) }
		b := &backend{}
		tr := overlay.NewTracker(b,
			overlay.TrackerOptions{Local: onA, Policy: overlay.Policy{Address: &overlay.AddressPolicy{Family: family}}})
		host := func(addresses ...string) {
			local := onA
			for _, a := range addresses {
				local.Addresses = append(local.Addresses, netip.MustParseAddr(a))
			}
			tr.SetLocal(local)
		}
		uses := func(rule string, want ...string) {
			t.Helper()
			got := []string{b.last().Self.Underlay.String()}
			for _, p := range b.last().Peers {
				got = append(got, p.Underlay.String())
			}
			require.Equal(t, want, got, rule)
		}
		tr.Replace([]overlay.Node{at(good()[0], old(1)), at(good()[1], old(2)), at(good()[2], old(3))})
		host(next(1))
		uses("the source still has the address", old(1), old(2), old(3))
		host(old(1), next(1))
		tr.Replace([]overlay.Node{at(good()[0], next(1)), at(good()[1], next(2)), at(good()[2], old(3))})
		uses("the host still has the address", old(1), old(2), old(3))
		host(next(9))
		uses("the host lacks the new address", old(1), old(2), old(3))
		host(next(1))
		uses("both have moved, with one peer", next(1), next(2))
		tr.Upsert(at(good()[2], next(3)))
		uses("the last peer has moved", next(1), next(2), next(3))
		require.Empty(t, b.last().Problems)
		tr.Replace([]overlay.Node{at(good()[0]), at(good()[1]), at(good()[2])})
		uses("the new addresses hold in a gap", next(1), next(2), next(3))
	}
}
