package filter_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/filter"
)

// addHostNAT adds a chain of the host with the priority.
func (n *node) addHostNAT(priority int, rules string) {
	n.ns.Exec(fmt.Sprintf("table inet host { chain post { type nat hook postrouting priority %d; %s; }; }",
		priority, rules), "nft", "-f", "-")
}

// Of two chains with the same priority the later one runs first, so the host's is the earlier one here.
func TestTheSourceNATOfTheHostWins(t *testing.T) {
	t.Parallel()
	for name, priority := range map[string]int{"iptables": 100, "firewalld": 110} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t, filter.Config{})
			s.a.stop()
			s.a.ns.Run("nft flush ruleset")
			s.a.addHostNAT(priority, fmt.Sprintf("ip daddr %s snat ip to 192.0.2.50; ip6 daddr %s snat ip6 to 2001:db8::50; "+
				"accept", beyond4, beyond6))
			s.a.start(filter.Config{})
			s.setNodes(s.a, s.b)

			want := []string{"192.0.2.1", "2001:db8::1", "192.0.2.50", "2001:db8::50", "10.244.1.2", "fd00:1::2"}
			require.Equal(t, want, s.sources())
		})
	}
}

func TestTheHostCannotGiveThePortOfATunnelToAPod(t *testing.T) {
	t.Parallel()
	withAuthenticatedTunnels(t, func(t *testing.T, s *site) {
		s.a.addHostNAT(100, "masquerade")

		sidecar := listen(t, s.a.pod, "", vpnPort)
		sender := mustExchange(t, sidecar, listen(t, s.b.ns, "192.0.2.2", vpnPort))
		if sender.Port() == vpnPort { // a random port may be any
			sender = mustExchange(t, sidecar, listen(t, s.b.ns, "192.0.2.2", 0))
		}
		require.NotEqualValues(t, vpnPort, sender.Port())
	})
}

// In an upgrade, our sets meet the rules of ab251a6772 until we have replaced those. They begin as below, and so
// masquerade only while the sets have the unspecified addresses.
func TestMasqueradingGoesOnWithStoredRules(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{})
	want := s.sources()
	require.Equal(t, []string{"192.0.2.1", "2001:db8::1"}, want[:2])

	s.a.stop()
	s.a.ns.Exec(fmt.Sprintf(`insert rule %s last_postrouting ip daddr & 0.0.0.0 != @exempt4 return
		insert rule %[1]s last_postrouting ip6 daddr & :: != @exempt6 return`, ownTable), "nft", "-f", "-")

	require.Equal(t, want, s.sources())
}
