package filter_test

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/reconcile"
)

func TestObstaclesNameEachPath(t *testing.T) {
	testenv.Long(t)
	testenv.BridgeNetfilter(t)
	t.Parallel()
	for rules, want := range map[string]string{
		"iptables -P FORWARD DROP": "policy of chain FORWARD in the nftables table ip filter " +
			"drops packets between the pods of this node and of other nodes.* SkipAcceptForward$",
		"ip6tables-legacy -A FORWARD -s fd00::/16 -d fd00::/16 -j ACCEPT; ip6tables-legacy " +
			"-P FORWARD DROP": "ip6tables-legacy drops packets from pods to addresses outside of the cluster; .*cluster $",
		"iptables -A FORWARD -s 10.244.0.0/16 -j ACCEPT; iptables -A FORWARD -j REJECT": "a rule of .* from pods to " +
			"addresses outside.*cluster $",
		"iptables -A FORWARD -m conntrack --ctstate DNAT -j DROP; nft add table inet cnikit_hostports": "drops packets " +
			"to host ports;",
		"iptables -A FORWARD -m conntrack --ctstate DNAT -j DROP":     "^$",
		"iptables -A FORWARD -m physdev --physdev-is-bridged -j DROP": "drops packets between the pods of this node;",
		"iptables -A FORWARD -s 192.0.2.0/24 -j DROP": "drops packets to pods from sockets that are bound to " +
			"another node's IP;",
		"iptables -A OUTPUT -o cnikit.5000 -j DROP": "OUTPUT .* drops packets from this node " +
			"to the pods of other nodes;",
		"iptables -A INPUT -p udp -s 192.0.2.2 -j DROP": "INPUT .* tunnel from other nodes, such as 192.0.2.2; " +
			"accept UDP port 4789",
		"iptables-legacy -A OUTPUT -p udp --dport 4789 -j DROP": "OUTPUT .* tunnel to other nodes",
		"iptables -t raw -A PREROUTING -i eth0 -p udp -j DROP": "PREROUTING .* ip raw " +
			"drops packets of the tunnel from",
		"iptables -A FORWARD -i pod -j ACCEPT; iptables -A FORWARD -o pod -j ACCEPT; iptables -P FORWARD DROP": "^$",
	} {
		t.Run(rules, func(t *testing.T) {
			t.Parallel()
			if strings.Contains(rules, "-legacy") {
				testenv.LegacyIPTables(t)
			}
			n := newSite(t, filter.Config{SkipAcceptForward: true}).a
			require.NoError(t, n.ns.Do(func() error {
				return os.WriteFile("/proc/sys/net/bridge/bridge-nf-call-iptables", []byte("1"), 0)
			}))
			n.ns.Run(rules)
			require.Regexp(t, want, strings.Join(n.obstacles(), "\n"))
		})
	}
}

func TestObstaclesHaveCodes(t *testing.T) {
	testenv.LegacyIPTables(t)
	t.Parallel()
	n := newSite(t, filter.Config{Tracking: filter.TrackNever}).a
	n.ns.Run("iptables-legacy -P FORWARD DROP; iptables -A INPUT -p udp -j DROP; " +
		"iptables -t nat -A OUTPUT -d 192.0.2.2 -j DNAT --to 192.0.2.22")
	found, err := n.backend.Obstacles("pod", "cnikit.5000")
	require.NoError(t, err)
	legacy := map[string]bool{}
	for _, o := range found {
		legacy[o.Finding.Code] = o.Legacy
	}
	want := map[string]bool{"firewall-drops-pods": true, "firewall-drops-tunnel": false, "tunnel-needs-nat": false}
	require.Equal(t, want, legacy)
}

// Like firewalld with the pod range as a trusted source. Other nodes normally send from their tunnel addresses.
func TestAFirewallThatTrustsOnlyThePodRange(t *testing.T) {
	t.Parallel()
	for translates, want := range map[bool][]reconcile.Level{false: {reconcile.Advisory}, true: nil} {
		s := newSite(t, filter.Config{TranslateSources: translates})
		s.a.ns.Run("iptables -A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT; " +
			"iptables -A FORWARD -s 10.244.0.0/16 -j ACCEPT; iptables -A FORWARD -j REJECT")
		s.podsConnect("through the firewall")

		found, err := s.a.backend.Obstacles("pod", "cnikit.5000")
		require.NoError(t, err)
		var levels []reconcile.Level
		for _, o := range found {
			levels = append(levels, o.Finding.Level)
		}
		require.Equal(t, want, levels, found)
	}
}

func TestRoutedPodsOfOneNodePassTheFirewallWithoutBridgeNetfilter(t *testing.T) {
	t.Parallel()
	n := newSite(t, filter.Config{}).a
	_ = n.ns.Do(func() error { // the sysctl is absent without the module
		return os.WriteFile("/proc/sys/net/bridge/bridge-nf-call-iptables", []byte("0"), 0)
	})
	n.ns.Run("iptables -A FORWARD -i veth+ -o veth+ -j DROP")

	found, err := n.backend.Obstacles("veth0", "cnikit.5000")
	require.NoError(t, err)
	require.Len(t, found, 1)
	require.Contains(t, found[0].Message, "between the pods of this node;")
}

func TestAFirewallThatShieldsTheNodeIsAnAdvisory(t *testing.T) {
	t.Parallel()
	n := newSite(t, filter.Config{}).a
	n.ns.Run("iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT; iptables -A INPUT -s 192.0.2.0/24 -j ACCEPT")
	n.ns.Run("iptables -A INPUT -p tcp --dport 22 -j ACCEPT; iptables -P INPUT DROP")

	found, err := n.backend.Obstacles("pod", "cnikit.5000")
	require.NoError(t, err)
	require.Len(t, found, 1)
	require.Equal(t, "firewall-shields-node", found[0].Finding.Code)
	require.Equal(t, reconcile.Advisory, found[0].Finding.Level)
	require.Contains(t, found[0].Finding.Subject, "chain INPUT")

	n.ns.Run("iptables -A INPUT -s 10.244.0.0/16 -p tcp --dport 10250 -j ACCEPT")
	n.eventually("no obstacle", func() bool { return len(n.obstacles()) == 0 })
}

func TestAFirewallThatAdmitsSomePortsOfPodsIsAnAdvisory(t *testing.T) {
	t.Parallel()
	n := newSite(t, filter.Config{}).a
	awaitOnly := func(level reconcile.Level, paths string) {
		t.Helper()
		require.EventuallyWithT(t, func(c *assert.CollectT) {
			found, err := n.backend.Obstacles("pod", "cnikit.5000")
			require.NoError(c, err)
			require.Len(c, found, 1)
			require.Equal(c, "firewall-drops-pods", found[0].Finding.Code)
			require.Equal(c, level, found[0].Finding.Level)
			require.Regexp(c, "chain OUTPUT .* drops packets "+paths+"$", found[0].Finding.Message)
		}, rig.Patience, 10*time.Millisecond)
	}

	n.ns.Run("iptables -A OUTPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT; iptables -A OUTPUT -o eth0 -j ACCEPT")
	n.ns.Run("iptables -P OUTPUT DROP")
	awaitOnly(reconcile.Warning, "from this node to the pods of other nodes, and from this node to its pods")

	n.ns.Run("iptables -A OUTPUT -p tcp --dport 443 -j ACCEPT")
	awaitOnly(reconcile.Advisory, `.*webhooks\), and .*probes\)`)

	n.ns.Run("iptables -A OUTPUT -o pod -j ACCEPT")
	awaitOnly(reconcile.Advisory, `.*webhooks\)`)

	n.ns.Run("iptables -A OUTPUT -d 10.244.0.0/16 -j ACCEPT")
	n.eventually("no obstacle", func() bool { return len(n.obstacles()) == 0 })
}

func TestObstaclesOfDirectPaths(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{})
	s.a.ns.Run("iptables -A INPUT -p udp -j DROP; iptables -A FORWARD -o cnikit.5000 -j DROP")
	require.Len(t, s.a.obstacles(), 2)
	s.a.peer.Path, s.b.peer.Path = overlay.Direct, overlay.Direct
	s.setNodes(s.a, s.b)
	s.podsConnect("without the tunnel")
	require.Empty(t, s.a.obstacles())
	s.a.ns.Run("iptables -A FORWARD -i eth0 -s 10.244.0.0/16 -j DROP")
	require.Regexp(t, "drops packets between the pods of this node and of other nodes;", s.a.obstacles()[0])
}
