package policy

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Each state is written as a difference, and is then loaded from a saved ruleset.
func TestSavedTiersMeanTheSame(t *testing.T) {
	r := newTestNode(t, withTiers).wire(TCP, UDP)
	r.stop()
	m := newModel(3, r.Sink())
	for range min(rounds(t, 2, 3), 20) {
		r.must(r.kernel.withTable(func(w *nft.Conn) error {
			for range 6 {
				have, err := w.Read()
				m.step(r.Sink())
				r.must(err, w.Update(have, r.want.Table))
			}
			return r.kernel.makeBridgeCallRules()
		}))
		require.True(t, r.read().Equal(r.want.Table))
		saved, file := r.run("nft", "--stateless", "list ruleset"), filepath.Join(t.TempDir(), "ruleset")
		r.must(os.WriteFile(file, []byte("flush ruleset\n"+saved), 0o600))
		r.run("nft", "-f", file)
		require.Equal(t, saved, r.run("nft", "--stateless", "list ruleset"))
		r.require(connections(TCP, UDP), m.allows)
	}
}

// withNamedPort returns cluster policies whose rules for egress cannot have segments.
func withNamedPort(all []ClusterPolicy) []ClusterPolicy {
	named := ClusterRule{Action: Deny, Peers: podsOf(nil), Ports: []Port{{Name: "none"}}}
	return append(all, ClusterPolicy{Name: "named", Tier: Admin, Priority: 1000, Egress: []ClusterRule{named}})
}

// visits returns the number of rules that a kernel without a cache checks at a commit: it follows each path.
func visits(table nft.Table) (total int) {
	known := map[string]int{}
	var from func(name string) int
	from = func(name string) int {
		if _, done := known[name]; !done {
			for _, r := range table.Chains[name].Rules {
				_, next := r.Verdict()
				n := 1 + from(next)
				known[name] += n
			}
		}
		return known[name]
	}
	for _, set := range table.Sets {
		for i := 0; set.Type.Jumps && i < len(set.Keys); i++ {
			total += from(set.Keys[i].Jump)
		}
	}
	return total
}

func TestPathsGrowWithTheRules(t *testing.T) {
	for _, policies := range [][]ClusterPolicy{hundred(), withNamedPort(hundred())} {
		c := shop()
		c.ClusterPolicies = policies
		table := tableFor(c).Table
		_, twice := table.Chains["egress_again"]
		require.Equal(t, len(policies) > 100, twice)
		const addresses, packetPaths = 2 * localHosts, 4
		t.Log(visits(table) / addresses / packetPaths)
		require.Less(t, visits(table)/addresses/packetPaths, 50*len(policies))
	}
}

// The rules have many more ports than the model, so the port tree is deep.
func TestPortTreeFindsThePort(t *testing.T) {
	testenv.RealRoot(t) // in a user namespace, net.core.wmem_max limits the transaction
	r := newTestNode(t, withTiers).wire(TCP, UDP)
	var rules []ClusterRule
	for port := uint16(200); port < 300; port++ {
		rules = append(rules, ClusterRule{
			Action: Deny, Peers: podsOf(app([]string{"web", "other", "none"}[port%3])),
			Ports: []Port{{Protocol: TCP, Number: port}, {Protocol: UDP, Number: port + 1}},
		})
	}
	r.enforce(guarded(rules...))
	require.Greater(t, len(r.Rules().isolated[ingress][addressesOf(db)[0]].admin.portTree.segments), 200)
	r.require(connections(TCP, UDP), func(c connection) bool { return r.Rules().Allows(c.protocol, c.from, c.to) })
}

func TestLongTierWithoutSegments(t *testing.T) {
	testenv.RealRoot(t) // in a user namespace, net.core.wmem_max limits the transaction
	r, c := newTestNode(t, withTiers, ownNode).wire(TCP, UDP), shop()
	c.ClusterPolicies = withNamedPort(hundred())
	c.ClusterPolicies[50].Egress = []ClusterRule{{Action: Deny, Peers: podsOf(app("other")), Ports: tcp(dbPort)}}
	c.ClusterPolicies[51].Egress = []ClusterRule{{Action: Accept, Peers: podsOf(nil)}}
	r.enforce(c)
	require.Contains(t, r.read().Chains, "to_node_again")
	r.reach(true, addressesOf(db), addressesOf(other), closedPort)
	r.require(append(connections(TCP, UDP), connectionsToNode(TCP, UDP)...),
		func(c connection) bool { return r.Rules().Allows(c.protocol, c.from, c.to) })
	r.enforce(shop())
	require.NotContains(t, r.read().Chains, "to_node_again")
}

func TestDenyKeepsTheExemptions(t *testing.T) {
	r := newTestNode(t, withTiers, ownNode).wire(TCP, UDP)
	r.run("nft", `table inet proxy {
		chain pre { type nat hook prerouting priority -100; meta l4proto { tcp, udp } th dport 80 dnat ip to 10.0.1.2:255; }
		chain post { type nat hook postrouting priority 100; ip saddr 10.0.1.2 ip daddr 10.0.1.2 masquerade; }
	}`)
	c := guarded()
	c.Policies = []Policy{{Namespace: "x", Ingress: &Isolation{[]Rule{{}}}, Egress: &Isolation{[]Rule{{}}}}}
	c.Nodes = []Node{{Name: "here", Addresses: gatewaysOf(db)}}
	r.enforce(c)
	open, probes := r.udpFlows(addressesOf(web), addressesOf(db), 300), r.udpFlows(gatewaysOf(db), addressesOf(db), 301)

	denied := c.ClusterPolicies[0]
	denied.Ingress = []ClusterRule{{Action: Deny, Peers: networks("0.0.0.0/0", "::/0")}}
	denied.Egress = []ClusterRule{{Action: Deny, Peers: append(podsOf(nil), ClusterPeer{Nodes: &Selector{}})}}
	r.Sink().ClusterPolicies.Set(denied)
	r.settle()
	r.requireFlows(open, false)
	r.requireFlows(probes, true)
	r.reach(false, addressesOf(db), gatewaysOf(db), dbPort)
	r.reach(true, addressesOf(db), addressesOf(outside), dbPort)
	service := []netip.Addr{netip.MustParseAddr("10.96.0.1")}
	r.reach(true, addressesOf(db), service, 80)
	r.reach(false, addressesOf(web), service, 80)
	r.requireLinkTrafficPasses(web, other)
	r.requireLinkTrafficDropped(other, db)
	r.requireLinkTrafficDropped(db, other)

	r.enforce(c)
	r.requireFlows(open, true)
}

func TestShutClosesThePodsOfClusterPolicies(t *testing.T) {
	r := newTestNode(t, withTiers, withCIDRs).wire(TCP, UDP)
	r.enforce(guarded(ClusterRule{Action: Deny, Peers: podsOf(app("other"))}))
	last := r.standings(db, web)
	r.stop()
	r.must(nft.Flush(r.node.NS))
	r.start()
	done, err := r.Shut(t.Context(), last)
	r.must(err)
	require.True(t, done)
	r.reach(false, addressesOf(other), addressesOf(db), dbPort)
	r.reach(true, addressesOf(other), addressesOf(web), dbPort)
}

func TestCommentsNameThePolicies(t *testing.T) {
	r := newTestNode(t, withTiers)
	name := "say \"no\"\n" + strings.Repeat("o", 100)
	c := guarded(ClusterRule{Name: name, Action: Deny, Peers: podsOf(nil), Ports: tcp(22)})
	c.Policies = append(shop().Policies, Policy{Namespace: "x", Name: "closed", Ingress: &Isolation{}})
	r.enforce(c)
	saved := r.run("nft", "list ruleset")
	for _, want := range []string{
		`10.0.1.2 comment "x/pod0: Admin:guard, closed, db"`, `fd00:1::3 comment "x/pod1: closed"`,
		`comment "x/db: allow tcp 255"`, `comment "Admin guard ingress[0] say ?no??oooooooooooo...: deny tcp 22"`,
	} {
		require.Contains(t, saved, want)
	}
	r.run("nft", "--check", "flush ruleset\n"+saved)

	var copies []Policy // with the same chain
	for i := range 30 {
		copies = append(copies, shop().Policies[0])
		copies[i].Name = fmt.Sprint("db", 10+i)
	}
	r.Sink().Policies.Set(copies...)
	r.settle()
	require.True(t, r.read().Equal(r.desired()))
	saved = r.run("nft", "list ruleset")
	require.Regexp(t, `comment "x/db, x/db10, [^"]* and 20 more: allow tcp 255"`, saved)
	require.Regexp(t, `comment "x/pod0: Admin:guard, closed, db, db10, [^"]* more"`, saved)
}

// Both states of each case deny a sender, for different reasons. It sends all the time.
func TestNoPacketPassesWhileTiersChange(t *testing.T) {
	deny := func(peers []ClusterPeer) ClusterRule { return ClusterRule{Action: Deny, Peers: peers} }
	var filler []ClusterRule // keeps a packet between two rules for a while
	for i := range 100 {
		filler = append(filler, deny(podsOf(app(fmt.Sprint(i)))))
	}
	between := func(first, last ClusterRule) []ClusterRule {
		return append(append([]ClusterRule{first}, filler...), last)
	}
	ranges := func(round int) []ClusterPeer { // so many that the kernel is busy with the commit for a while
		peers := networks("10.0.1.0/24")
		for i := range 500 {
			a := netip.AddrFrom4([4]byte{11, byte(round), byte(i >> 7), byte(i << 1)})
			peers[0].Networks = append(peers[0].Networks, netip.PrefixFrom(a, 32))
		}
		return peers
	}
	sending := func(round int, rules ...ClusterRule) Cluster { // the namespace denies what the rules do not match
		c := guarded()
		c.ClusterPolicies[0].Pods, c.ClusterPolicies[0].Egress = app("web"), rules
		c.Pods[db] = podAt(db, []string{"a", "b"}[round%2])
		c.Policies = []Policy{{Namespace: "x", Pods: app("web"), Egress: &Isolation{}}}
		return c
	}
	for name, state := range map[string]func(round int) Cluster{
		"labels": func(round int) Cluster {
			c := guarded(between(deny(podsOf(app("a"))), deny(podsOf(app("b"))))...)
			c.Pods[web] = podAt(web, []string{"a", "b"}[round%2])
			return c
		},
		"a short tier": func(round int) Cluster {
			return sending(round, deny(podsOf(app("a"))), ClusterRule{Action: Accept, Peers: podsOf(app("a"))})
		},
		"a long tier without segments": func(round int) Cluster {
			accept := ClusterRule{Action: Accept, Peers: podsOf(app("a"))}
			c := sending(round, between(deny(podsOf(app("a"))), accept)...)
			c.ClusterPolicies = withNamedPort(c.ClusterPolicies)
			return c
		},
		"a peer that the namespace allows": func(round int) Cluster {
			c := guarded(between(deny(podsOf(app("web"))), filler[0])...)
			c.Pods[web], c.Policies = podAt(web, []string{"web", "b"}[round%2]), shop().Policies
			c.Policies[0].Ingress.Allow[0].Ports = nil
			return c
		},
		"lists of pods": func(round int) Cluster {
			return guarded(deny(podsOf(Selector{{"app", NotIn, []string{fmt.Sprint(round)}}})))
		},
		"networks": func(round int) Cluster {
			return guarded(deny(ranges(round)))
		},
		"networks that pass": func(round int) Cluster {
			c := guarded(ClusterRule{Action: Pass, Peers: ranges(round)}, ClusterRule{Action: Accept, Peers: podsOf(nil)})
			c.Policies = []Policy{{Namespace: "x", Pods: app("db"), Ingress: &Isolation{}}}
			return c
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := newTestNode(t, withTiers).wire(UDP)
			r.enforce(guarded())
			r.flow(addressesOf(web)[0], addressesOf(db)[0])
			r.enforce(state(0))
			server := r.socket(r.at[addressesOf(db)[0]], UDP, addressesOf(db)[0], dbPort+100)
			defer unix.Close(server)
			r.must(unix.SetNonblock(server, true))
			p := r.dial(connection{UDP, addressesOf(web)[0], netip.AddrPortFrom(addressesOf(db)[0], dbPort+100)})
			defer unix.Close(p.fd)
			p.flood(rounds(t, 3, 10), func(round int) {
				c := state(round + 1)
				r.Sink().Pods.Set(c.Pods...)
				r.Sink().ClusterPolicies.Set(c.ClusterPolicies...)
				r.settle()
			})
			require.False(t, probe{fd: server}.answered(silence))
		})
	}
}

// flood sends datagrams while it runs some updates.
func (p probe) flood(updates int, update func(round int)) {
	ctx, cancel := context.WithCancel(context.Background())
	var sent atomic.Int64
	var sending sync.WaitGroup
	defer sending.Wait()
	defer cancel()
	sending.Go(func() {
		for ; ctx.Err() == nil; sent.Add(1) {
			p.send()
		}
	})
	for round := range updates {
		for before := sent.Load(); sent.Load() == before; {
			runtime.Gosched()
		}
		update(round)
	}
}
