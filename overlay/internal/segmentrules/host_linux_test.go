package segmentrules_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/segmentrules"
	"github.com/cnikit/cnikit/reconcile"
)

func (n *node) ruleset() string { return n.Run("nft --stateless list ruleset") }

func (n *node) findings() reconcile.Findings {
	n.rules.ExpireFindings()
	return n.rules.Describe().Findings()
}

// cutsOff requires that no datagram of a family crosses the segment blue.
func (s *site) cutsOff(family int) {
	s.t.Helper()
	require.False(s.t, reaches(s.a.pods[blue], s.b.pods[blue], tenantIP(family, 2), 9000, 1)())
}

func TestSegmentsWorkBehindAForwardPolicyOfDrop(t *testing.T) {
	for name, reload := range map[string]func(*node){
		"iptables": func(n *node) {
			const rules = "*filter\n:FORWARD DROP\n-A FORWARD -m conntrack --ctstate INVALID -j DROP\nCOMMIT\n"
			n.Exec(rules, "iptables-nft-restore")
			n.Exec(rules, "ip6tables-nft-restore")
		},
		"nftables": func(n *node) {
			n.nft("flush ruleset; table inet host { chain forward { type filter hook forward priority 0; policy drop; }; }")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t, ipv4)
			s.filterBridges(true)
			pod := s.a.Pod("pod", "", podIP(ipv4, 1, 2)+"/24")
			forwards := reaches(pod, s.outside, underlayIP(ipv4, 9), 9000, 1)
			rig.Await(t, "the node forwards", forwards)
			s.works()

			reload(s.a)
			before := s.a.ruleset()
			s.cutsOff(ipv4)
			s.start()
			s.works()
			require.False(t, forwards())
			require.Empty(t, s.a.findings())

			reload(s.a)
			s.works()
			s.a.settle()
			if name == "iptables" {
				pattern := links.BridgePrefix() + "+"
				require.Contains(t, s.a.Run("ip6tables-nft -S FORWARD"), fmt.Sprintf("-i %s -o %[1]s ", pattern))
			}

			s.a.stop()
			s.a.start(segmentrules.Config{SkipAcceptForward: true})
			s.cutsOff(ipv6)
			found := s.a.findings()
			require.NotEmpty(t, found)
			require.Equal(t, codes.FirewallDropsPods, found[0].Code)
			require.Contains(t, found[0].Fix, "-accept-forward")

			s.a.stop()
			s.a.start(segmentrules.Config{})
			s.a.stop()
			for range 2 {
				require.NoError(t, s.a.rules.Cleanup(t.Context()))
			}
			require.Equal(t, before, s.a.ruleset())
		})
	}
}

func TestWhatStaysClosedIsAFinding(t *testing.T) {
	for name, test := range map[string]struct{ rule, code, fix string }{
		"legacy":    {"iptables-legacy -P FORWARD DROP", codes.FirewallDropsPods, links.BridgePrefix()},
		"rejection": {"iptables-nft -A FORWARD -j REJECT", codes.FirewallDropsPods, links.BridgePrefix()},
		"port":      {"iptables-nft -P INPUT DROP", codes.FirewallDropsTunnel, "UDP port 4799 from"},
		"stateful": {
			"iptables-nft -P INPUT DROP; iptables-nft -A INPUT -p udp -m conntrack --ctstate NEW -j ACCEPT",
			codes.FirewallDropsTunnel, "untracked",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if name == "legacy" {
				testenv.LegacyIPTables(t)
			}
			s := newSite(t, ipv4)
			s.filterBridges(true)
			s.start()
			s.works()
			require.Empty(t, s.b.findings())

			s.b.Run(test.rule)
			s.cutsOff(ipv4)
			found := s.b.findings()
			require.Len(t, found, 1)
			require.Equal(t, test.code, found[0].Code)
			require.Equal(t, reconcile.Warning, found[0].Level)
			require.Contains(t, found[0].Fix, test.fix)
		})
	}
}

func TestDriftIsRepairedAndARestartWritesNothing(t *testing.T) {
	s := newSite(t, ipv4)
	s.start()
	want := s.a.ruleset()

	for _, damage := range []string{
		"flush ruleset", "flush set ip T peers", "flush chain ip6 T forward", "delete table arp T",
		"add table bridge T { flags dormant; }", "insert rule ip T input accept",
	} {
		s.a.nft(strings.ReplaceAll(damage, " T", " cnikit_segments_"+network))
		rig.Await(t, "the repair of "+damage, func() bool {
			have := s.a.ruleset()
			return len(have) == len(want) && strings.Count(have, "\n") == strings.Count(want, "\n")
		})
		s.a.settle()
	}

	s.a.stop()
	before := s.a.Run("nft --stateless --handle list ruleset")
	s.a.start(segmentrules.Config{})
	require.Equal(t, before, s.a.Run("nft --stateless --handle list ruleset"))
	require.NoError(t, s.a.rules.Describe().Obstacles())
}

func TestASavedRulesetLoadsAndClosesTheSegments(t *testing.T) {
	for family := range 2 {
		s := newSite(t, family)
		s.filterBridges(true)
		s.start()
		s.a.stop()

		saved := s.a.ruleset()
		s.a.nft("flush ruleset\n" + saved)
		require.Equal(t, saved, s.a.ruleset())

		s.works()
		require.False(t, injects(s.outside, s.a, underlayIP(family, 1), port)())
		for name, p := range s.waysOut() {
			if strings.HasPrefix(name, "through") {
				require.False(t, p(), name)
			}
		}
	}
}

func TestSegmentsWorkBehindUFW(t *testing.T) {
	testenv.Soak(t, "overlay")
	testenv.RealRoot(t)
	testenv.Tool(t, "ufw")
	if !testenv.OwnMounts(t) {
		return
	}
	s := newSite(t, ipv4)
	s.filterBridges(true)

	// The test's copy hides the machine's configuration.
	config := t.TempDir()
	s.b.Run("cp -a /etc/ufw/. " + config)
	require.NoError(t, unix.Mount(config, "/etc/ufw", "", unix.MS_BIND, ""))
	t.Cleanup(func() { _ = unix.Unmount("/etc/ufw", unix.MNT_DETACH) })
	s.b.Run("ufw --force enable")

	s.start()
	s.cutsOff(ipv4)
	found := s.b.findings()
	require.Len(t, found, 1, s.b.Run("iptables-save"))
	require.Equal(t, codes.FirewallDropsTunnel, found[0].Code)

	s.b.Run("ufw allow 4799/udp")
	s.works()
	s.b.Run("ufw reload")
	s.works()
	s.b.settle()
	require.Empty(t, s.b.findings())
}

// The devices wait for the essential target, so no segment exists on such a kernel.
func TestAKernelThatLacksAModuleIsAFinding(t *testing.T) {
	testenv.InGuest(t)
	rules, err := segmentrules.New(segmentrules.Config{Network: network, Port: port, NetNS: rig.NewHost(t).Path()})
	require.NoError(t, err)
	self := overlay.Peer{Name: "node", Underlay: netip.MustParseAddr(underlayIP(ipv4, 1))}
	rules.SetTopology(overlay.Topology{Self: &self})
	engine, _ := rig.Start(t, reconcile.Options{Targets: rules.Targets()}, rules.Watch)

	var finding reconcile.Finding
	require.ErrorAs(t, rules.Describe().Obstacles(), &finding)
	require.Equal(t, codes.KernelUnsupported, finding.Code)
	rig.Await(t, "the target fails with the finding", func() bool {
		return strings.Contains(fmt.Sprintf("%+v", engine.Status()), finding.Message)
	})
}
