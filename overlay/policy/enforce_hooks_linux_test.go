package policy

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// hooked returns the sorted names of the base chains in the kernel.
func (r *testNode) hooked() (names []string) {
	for name, chain := range r.read().Chains {
		if chain.Hook != (nft.Hook{}) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// openShop has a policy that selects no pod.
func openShop() Cluster {
	c := shop()
	c.Policies[0].Pods = app("absent")
	return c
}

// ingressShop isolates the database only for ingress.
func ingressShop() Cluster {
	c := shop()
	c.Policies[0].Egress = nil
	return c
}

func TestHooksFollowIsolation(t *testing.T) {
	r := newTestNode(t, ownNode).wire(TCP, UDP)
	r.enforce(Cluster{})
	require.Empty(t, r.hooked())
	lastingRules := func() []nft.Object {
		return slices.DeleteFunc(r.withoutElements(), func(o nft.Object) bool { return o.Name != "deny_ingress" })
	}
	before := lastingRules()
	for _, step := range []struct {
		cluster Cluster
		hooked  []string
	}{
		{shop(), []string{"egress", "from_node", "ingress", "to_node"}},
		{ingressShop(), []string{"egress", "ingress"}},
		{openShop(), nil},
		{ingressShop(), []string{"egress", "ingress"}},
		{shop(), []string{"egress", "from_node", "ingress", "to_node"}},
		{openShop(), nil},
	} {
		r.enforce(step.cluster)
		require.Equal(t, step.hooked, r.hooked())
		require.Equal(t, before, lastingRules(), "the table is changed in place")
		r.reach(true, addressesOf(web), addressesOf(db), dbPort)
		r.reach(step.hooked == nil, addressesOf(outside), addressesOf(db), dbPort)
		r.reach(!slices.Contains(step.hooked, "to_node"), addressesOf(db), gatewaysOf(db), dbPort)
	}
}

// Nothing else on this node needs connection tracking. Without it, the first packet after the isolation would decide
// which end is the client.
func TestConnectionsFromBeforeTheHooksKeepTheirDirection(t *testing.T) {
	r := newTestNode(t).wire()
	r.enforce(openShop())
	outgoing := r.udpFlows(addressesOf(db), addressesOf(outside), 300)
	incoming := r.udpFlows(addressesOf(outside), addressesOf(db), 301)
	r.enforce(ingressShop())
	for _, flow := range outgoing {
		require.True(t, flow.passes(server, patience), flow.name)
	}
	for _, flow := range incoming {
		require.False(t, flow.passes(server, silence), flow.name)
	}
	r.requireFlows(incoming, false)
}

// The hooks for the node itself come and go while the database stays isolated for ingress.
func TestNoPacketPassesWhileHooksChange(t *testing.T) {
	r := newTestNode(t, ownNode).wire(UDP)
	r.enforce(ingressShop())
	r.flow(addressesOf(farWeb)[0], addressesOf(db)[0])
	p := r.dial(connection{UDP, addressesOf(farWeb)[0], netip.AddrPortFrom(addressesOf(db)[0], closedPort)})
	defer unix.Close(p.fd)
	p.flood(rounds(t, 2, 100), func(int) {
		r.enforce(shop())
		r.enforce(ingressShop())
	})
	require.False(t, p.answered(silence))
}

// The kernel empties the maps of a deleted table before it unhooks the chains.
func TestNoAllowedPacketIsLostWhenIsolationEnds(t *testing.T) {
	for name, end := range map[string]func(*testNode){
		"last policy": func(r *testNode) { r.enforce(openShop()) },
		"cleanup": func(r *testNode) {
			r.stop()
			r.must(Cleanup(t.Context(), r.config))
			r.start()
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := newTestNode(t, ownNode).wire(UDP)
			r.enforce(shop())
			client, server := addressesOf(farWeb)[0], addressesOf(db)[0]
			r.flow(client, server)
			r.run("nft", fmt.Sprintf(`table ip witness {
				chain before { type filter hook forward priority -1; ip saddr %[1]v udp dport %[2]d counter; }
				chain after { type filter hook forward priority 1; ip saddr %[1]v udp dport %[2]d counter; }
			}`, client, dbPort))
			p := r.dial(connection{UDP, client, netip.AddrPortFrom(server, dbPort)})
			defer unix.Close(p.fd)
			for range rounds(t, 5, 20) {
				r.enforce(shop())
				p.flood(1, func(int) { end(r) })
			}
			require.EventuallyWithT(t, func(c *assert.CollectT) { // the last packet may be between the two
				counts := regexp.MustCompile(`packets [1-9]\d*`).FindAllString(r.run("nft", "list table ip witness"), -1)
				require.Len(c, counts, 2)
				require.Equal(c, counts[0], counts[1])
			}, patience, silence)
		})
	}
}

// An agent assumes the worst for a pod whose standing it has not stored.
func TestShutSparesATableWithoutHooks(t *testing.T) {
	r, last := newTestNode(t), map[netip.Addr]Standing{addressesOf(db)[0]: {Ingress: true}}
	r.enforce(openShop())
	r.stop()
	r.start()
	done, err := r.Shut(t.Context(), last)
	require.NoError(t, err)
	require.False(t, done)
	require.Empty(t, r.hooked())

	r.must(nft.Flush(r.node.NS))
	done, err = r.Shut(t.Context(), last)
	require.NoError(t, err)
	require.True(t, done)
	require.Equal(t, []string{"egress", "ingress"}, r.hooked())
}

func TestDenialsOutlastTheHooks(t *testing.T) {
	r := newTestNode(t).wire(TCP, UDP)
	denied := func() uint64 {
		all, err := r.Denials()
		require.NoError(t, err)
		require.Len(t, all, 1)
		return all[0].Packets
	}
	var before uint64
	for range 2 {
		r.enforce(ingressShop())
		r.reach(false, addressesOf(outside), addressesOf(db), dbPort)
		require.Eventually(t, func() bool { return denied() > before }, patience, silence)
		before = denied()
		r.enforce(openShop())
		require.GreaterOrEqual(t, denied(), before)
		before = denied()
	}
}

// The chain that comes first counts a packet that both pods deny.
func TestIngressIsJudgedFirst(t *testing.T) {
	r := newTestNode(t).wire(UDP)
	closed := Cluster{Pods: shop().Pods, Policies: []Policy{{Namespace: "x", Ingress: &Isolation{}, Egress: &Isolation{}}}}
	for range 8 {
		r.enforce(openShop())
		r.enforce(closed)
		r.require([]connection{{UDP, addressesOf(web)[0], netip.AddrPortFrom(addressesOf(db)[0], dbPort)}},
			func(connection) bool { return false })
	}
	all, err := r.Denials()
	require.NoError(t, err)
	for _, d := range all {
		require.Equal(t, d.Egress, d.Packets == 0, "%+v", d)
	}
}

func TestSavedRulesWithoutHooksAreRepaired(t *testing.T) {
	r := newTestNode(t, ownNode)
	r.enforce(openShop())
	open := r.run("nft", "list ruleset")
	r.enforce(shop())
	closed := r.run("nft", "list ruleset")
	r.run("nft", "flush ruleset\n"+open)
	require.Eventually(t, func() bool { return len(r.hooked()) == 4 }, patience, silence)
	r.enforce(openShop())
	r.run("nft", "flush ruleset\n"+closed)
	require.Eventually(t, func() bool { return len(r.hooked()) == 0 }, patience, silence)
}
