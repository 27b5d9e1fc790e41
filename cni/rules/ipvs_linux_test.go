package rules_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/reconcile"
)

// These tests need only kube-proxy's link. TestIPVS in overlay/agent has the kernel's IPVS.

func (n *node) addServices(ips ...string) {
	if _, err := n.Conn.Link("kube-ipvs0"); err != nil {
		n.IP("link add kube-ipvs0 type bridge") // some kernels lack dummy links
		n.world.Gateways("192.0.2.1")
	}
	for _, ip := range ips {
		n.IP("addr add " + ip + " dev kube-ipvs0")
	}
}

// requireHostPort waits until host port 53 answers at an IP, or until it doesn't. The client's port selects a flow.
func (n *node) requireHostPort(open bool, clientPort int, ip string) {
	n.t.Helper()
	want := ""
	if open {
		want = "192.0.2.9"
	}
	n.world.answers(want, clientPort, ip+":53")
}

func TestThePluginAloneSkipsServices(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		early := n.attach("early", 80)
		require.NotContains(t, n.saved(), "services")

		n.addServices("10.96.0.10", "fd96::10", "192.0.2.1") // the last is an external IP
		require.NoError(t, n.check(early))

		dns := n.attach("dns", 53)
		dns.serve(80)
		n.IP("addr add 192.0.2.50/32 dev uplink")
		n.addServices("10.96.0.11")
		n.load(n.saved())

		n.requireHostPort(true, 0, "192.0.2.1")
		n.requireHostPort(true, 0, "192.0.2.50")
		n.requireHostPort(false, 0, "10.96.0.10")
		require.NoError(t, n.check(dns))

		n.IP("link del kube-ipvs0")
		require.NoError(t, n.check(dns))
	})
}

func TestTheKeeperFollowsServices(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		dns := n.attach("dns", 53)
		dns.serve(80)

		// The host port takes a flow while no keeper runs, as before an upgrade.
		n.addServices("10.96.0.10")
		n.requireHostPort(true, 4000, "10.96.0.10")
		n.keep()
		n.requireHostPort(false, 4000, "10.96.0.10")

		// A load balancer's IP floats to this node, and away again.
		n.addServices("192.0.2.50")
		n.requireHostPort(false, 0, "192.0.2.50")
		n.IP("addr add 192.0.2.50/32 dev uplink")
		n.requireHostPort(true, 0, "192.0.2.50")
		n.IP("addr del 192.0.2.50/32 dev uplink")
		n.requireHostPort(false, 0, "192.0.2.50")

		n.nft("flush ruleset")
		n.requireHostPort(true, 0, "192.0.2.1")
		require.Empty(t, n.world.ask(0, "10.96.0.10:53"))
		rig.Retry(t, "CHECK passes once the other tables are back too", func() error { return n.check(dns) })

		n.IP("link del kube-ipvs0")
		rig.Await(t, "the table forgets IPVS", func() bool {
			rules := n.saved()
			return !strings.Contains(rules, "@services") && !strings.Contains(rules, "10.96.0.10")
		})
	})
}

// kube-vip puts a load balancer's IP on the uplink, and kube-proxy marks the packets to the Service's port.
func TestAHostPortSkipsAServiceOnAnotherLink(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		n.IP("addr add 192.0.2.50/32 dev uplink")
		n.load(`table ip proxy { chain services { type nat hook prerouting priority dstnat
			ip daddr 192.0.2.50 udp dport 53 meta mark set meta mark | 0x4000
		}; }`)
		early := n.attach("early", 53)
		early.serve(80)
		n.requireHostPort(true, 0, "192.0.2.50") // without IPVS, the bit may mean something else
		require.NoError(t, n.call("portmap", cni.CommandDel, early))

		n.addServices("10.96.0.10")
		dns := n.attach("dns", 53)
		dns.serve(80)
		n.requireHostPort(true, 0, "192.0.2.1")
		n.requireHostPort(false, 0, "192.0.2.50")
		require.NoError(t, n.check(dns))
	})
}

func TestNewServicesAreNotDrift(t *testing.T) {
	t.Parallel()
	n := newNode(t, "bridge")
	n.attach("dns", 53)
	keeper := n.newKeeper()
	engine, _ := rig.Start(t, reconcile.Options{Targets: []reconcile.Target{keeper.Target()}}, keeper.Watch)
	rig.Settle(t, engine)

	const services = 20
	for i := range services {
		ip := fmt.Sprint("10.96.0.", 100+i)
		n.addServices(ip)
		rig.Await(t, "the table has "+ip, func() bool { return strings.Contains(n.saved(), ip) })
	}

	// A running round can see a Service before its event arrives.
	require.Less(t, int(engine.Status().Targets[0].Repaired), services/2)
}

func TestAHostPortKeepsTheFlowsOfServices(t *testing.T) {
	t.Parallel()
	n := newNode(t, "bridge")
	n.addServices("10.96.0.10")
	n.attach("client").ask(4000, "10.96.0.10:53")
	require.Equal(t, 1, n.tracked())

	require.NoError(t, n.call("portmap", cni.CommandDel, n.attach("dns", 53)))
	require.Equal(t, 1, n.tracked())
}
