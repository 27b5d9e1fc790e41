package nat_test

import (
	"fmt"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestTheSourceNATOfTheHostWins(t *testing.T) {
	testenv.NetAdmin(t)
	add := func(m *nat.Masquerade) error { return m.Add(owner, addresses...) }
	repair := func(m *nat.Masquerade) error {
		return m.Repair(nat.Host{Network: "another"}) // which leaves the elements alone
	}

	for name, upgrade := range map[string]func(*nat.Masquerade) error{"ADD": add, "repair": repair} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			s.node.Up("world", "192.0.2.50/24", "2001:db8:2::50/128")
			s.node.Exec(`table inet firewalld { chain post { type nat hook postrouting priority 110
				ip daddr 198.51.100.9 snat ip to 192.0.2.50; ip6 daddr 2001:db8:1::9 snat ip6 to 2001:db8:2::50; accept
			}; }`, "nft", "-f", "-")
			requireSources := func(beyond4, beyond6 string) {
				t.Helper()
				require.Equal(t, beyond4, source(t, s.pod, s.world, "198.51.100.9"))
				require.Equal(t, beyond6, source(t, s.pod, s.world, "2001:db8:1::9"))
				require.Equal(t, "192.0.2.1", source(t, s.pod, s.world, "192.0.2.9"))
				require.Equal(t, "2001:db8::1", source(t, s.pod, s.world, "2001:db8::9"))
				s.masquerade(t, func(m *nat.Masquerade) error { return m.Check(owner, addresses...) })
			}

			s.masquerade(t, add)
			requireSources("192.0.2.50", "2001:db8:2::50")

			s.moveChainToSrcnat()
			requireSources("192.0.2.1", "2001:db8::1")

			s.masquerade(t, upgrade)
			requireSources("192.0.2.50", "2001:db8:2::50")
		})
	}
}

// moveChainToSrcnat gives the chain the priority that it has in earlier releases.
func (s site) moveChainToSrcnat() {
	const chain = "inet cnikit_masquerade postrouting"
	listed := s.node.Exec("", "nft", "list chain "+chain)
	moved := regexp.MustCompile(`priority [^;]+`).ReplaceAllString(listed, "priority 100")
	s.node.Exec(fmt.Sprintf("flush chain %s\ndelete chain %[1]s\n%s", chain, moved), "nft", "-f", "-")
}
