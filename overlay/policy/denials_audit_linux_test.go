package policy

import (
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

func auditing(namespaces ...string) func(*Config) {
	return func(c *Config) { c.Audit = &Audit{Namespaces: namespaces} }
}

func auditingAll(c *Config) { c.Audit = &Audit{All: true} }

// restart runs an enforcer with other options.
func (r *testNode) restart(options ...func(*Config)) {
	r.stop()
	r.options = options
	r.start()
}

func TestAuditedPacketsAreCountedLoggedAndPass(t *testing.T) {
	var log logBuffer
	r := newTestNode(t, ownNode, auditing("x"), log.option).wire(TCP, UDP)
	r.enforce(twoShops())
	log.awaitListener(t)
	r.flow(addressesOf(web)[0], addressesOf(db)[0])
	r.sendUDP(addressesOf(outside)[0], addressesOf(db)[0], 300, 3, false) // the errors of ICMP are related
	r.sendUDP(addressesOf(db)[1], addressesOf(outside)[1], 300, 2, false)
	r.sendUDP(addressesOf(web)[0], addressesOf(other)[0], 300, 1, false)
	r.counted(Denials{Namespace: "x", Audited: true, Packets: 3},
		Denials{Namespace: "x", Egress: true, Audited: true, Packets: 2}, Denials{Namespace: "y", Packets: 1})
	log.await(t, `"packet would be denied" direction=ingress from=10.0.2.6 to=10.0.1.2 to_pod=x/pod0`)
	log.await(t, `"packet denied" direction=ingress from=10.0.1.3 from_pod=x/pod1 to=10.0.1.4 to_pod=y/pod2`)

	r.reach(true, addressesOf(outside), addressesOf(db), closedPort)
	r.reach(true, addressesOf(db), addressesOf(outside), closedPort)
	r.reach(true, addressesOf(db), gatewaysOf(db), closedPort)
	r.requireLinkTrafficPasses(web, db)
	r.requireLinkTrafficPasses(db, web)
}

func TestAuditDoesNotOpenAnotherNamespace(t *testing.T) {
	r, c := newTestNode(t, auditing("x")).wire(TCP, UDP), twoShops()
	c.Policies[1].Egress = &Isolation{}
	r.enforce(c)
	r.reach(false, addressesOf(db), addressesOf(other), dbPort)
	r.reach(false, addressesOf(other), addressesOf(db), dbPort)
	r.requireLinkTrafficDropped(db, other)
	require.NotEmpty(t, r.read().Sets[enforcedBridges].Keys)

	r.restart(auditingAll)
	r.enforce(c)
	r.require(connections(TCP, UDP), func(connection) bool { return true })
	r.requireLinkTrafficPasses(db, other)
	require.Empty(t, r.read().Sets[enforcedBridges].Keys)
}

func TestLeavingAuditModeEndsItsConnections(t *testing.T) {
	r, c := newTestNode(t, auditing("x", "y")).wire(), twoShops()
	r.enforce(c)
	allowed := r.udpFlows(addressesOf(web), addressesOf(db), dbPort)
	ofX := r.udpFlows(addressesOf(outside), addressesOf(db), closedPort)
	ofY := r.udpFlows(addressesOf(outside), addressesOf(other), closedPort)

	r.restart(auditing("y")) // the source is unreachable
	shut, err := r.Shut(t.Context(), nil)
	r.must(err)
	require.False(t, shut)
	r.requireFlows(ofX, false)
	r.requireFlows(slices.Concat(allowed, ofY), true)

	r.restart()
	r.enforce(c)
	r.requireFlows(slices.Concat(ofX, ofY), false)
	r.requireFlows(allowed, true)
}

func TestOnlyKnownPodsOfTheNamespaceAreAudited(t *testing.T) {
	r, c := newTestNode(t, auditing("x")).wire(TCP, UDP), twoShops()
	r.enforce(c)
	r.reach(true, addressesOf(outside), addressesOf(db), dbPort)
	successor := podAt(db, "db")
	successor.Name = "successor"
	for _, namespace := range []string{"y", "x"} {
		successor.Namespace = namespace
		r.Attach(attachmentOf(successor))
		r.settle()
		r.reach(false, addressesOf(outside), addressesOf(db), dbPort)
		r.Sink().Pods.Set(successor)
		r.must(r.Wait(t.Context(), attachmentOf(successor)))
		r.reach(namespace == "x", addressesOf(outside), addressesOf(db), dbPort)
	}
}

func (r *testNode) standings(hosts ...int) map[netip.Addr]Standing {
	all := map[netip.Addr]Standing{}
	for _, host := range hosts {
		for _, a := range addressesOf(host) {
			all[a], _ = r.Standing(a)
		}
	}
	return all
}

func TestShutSparesOnlyPodsThatStayInAuditMode(t *testing.T) {
	r := newTestNode(t, auditing("x", "y")).wire(TCP, UDP)
	r.enforce(twoShops())
	last := r.standings(db, other)
	r.restart(auditing("x"))
	r.must(nft.Flush(r.node.NS))
	shut, err := r.Shut(t.Context(), last)
	r.must(err)
	require.True(t, shut)
	r.reach(true, addressesOf(outside), addressesOf(db), dbPort)
	r.reach(false, addressesOf(outside), addressesOf(other), dbPort)
	require.Eventually(t, func() bool { return r.inKernel("denied_ingress/y") > 0 }, patience, silence)
}

func TestOnlyTheAuditOfTheClusterLiftsTheTierAdmin(t *testing.T) {
	r, c := newTestNode(t, withTiers, auditing("x")).wire(TCP, UDP), shop()
	closed := []Port{{Protocol: TCP, Number: closedPort}, {Protocol: UDP, Number: closedPort}}
	everybody := []ClusterPeer{{Networks: []netip.Prefix{
		netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0"),
	}}}
	c.ClusterPolicies = []ClusterPolicy{
		{Name: "a", Tier: Admin, Pods: app("db"), Ingress: []ClusterRule{{Action: Deny, Peers: everybody, Ports: closed}}},
		{Name: "b", Tier: Baseline, Ingress: []ClusterRule{{Action: Deny, Peers: everybody}}},
	}
	r.enforce(c)
	r.reach(false, addressesOf(outside), addressesOf(db), closedPort)
	r.reach(true, addressesOf(outside), addressesOf(db), dbPort)
	r.reach(true, addressesOf(outside), addressesOf(web), closedPort)
	r.requireLinkTrafficDropped(web, db)
	require.Eventually(t, func() bool { return r.inKernel("denied_ingress/x") > 0 }, patience, silence)
	standing, _ := r.Standing(addressesOf(db)[0])
	require.False(t, standing.Audited)

	r.restart(withTiers, auditingAll)
	r.enforce(c)
	r.reach(true, addressesOf(outside), addressesOf(db), closedPort)

	last := r.standings(db, web)
	r.restart(withTiers, auditing("x")) // the source is unreachable
	_, err := r.Shut(t.Context(), last)
	r.must(err)
	r.reach(false, addressesOf(outside), addressesOf(db), closedPort)
	r.reach(true, addressesOf(outside), addressesOf(web), closedPort)
}

func TestAuditedPacketsFollowTheNaiveEvaluator(t *testing.T) {
	r := newTestNode(t, ownNode, withTiers, auditing("x")).wire(TCP, UDP)
	m := newModel(3, r.Sink())
	passes := func(c connection, d direction, pod netip.Addr) bool {
		verdict, owner := m.decide(c, d), m.owner(pod)
		forbidden := verdict.admin != nil && verdict.admin.action == Deny
		return owner.Node != "here" || verdict.allowed || owner.Namespace == "x" && !forbidden
	}
	for range rounds(t, 2, 6) {
		for range 6 {
			m.step(r.Sink())
		}
		r.settle()
		r.require(slices.Concat(connections(TCP, UDP), connectionsToNode(TCP, UDP)), func(c connection) bool {
			return passes(c, egress, c.from) && passes(c, ingress, c.to.Addr())
		})
	}
}
