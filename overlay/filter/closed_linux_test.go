package filter_test

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/reconcile"
)

// mapPort adds host ports for TCP and UDP as the plugin does. The pod's port is 8000 higher.
func (n *node) mapPort(ports ...uint16) { n.mapPortAt([2]string{"0.0.0.0/0", "::/0"}, ports...) }

// mapPortAt is mapPort for some of the node's addresses in each family.
func (n *node) mapPortAt(nodeIPs [2]string, ports ...uint16) {
	cnitest.Need(n.t, "nft_fib")
	var targets []nat.Target
	for family := range 2 {
		target := nat.Target{Addr: netip.MustParseAddr(n.addr(family))}
		all := []nat.Range{nat.RangeOf(netip.PrefixFrom(target.Addr, 0))}
		at := []nat.Range{nat.RangeOf(netip.MustParsePrefix(nodeIPs[family]))}
		for _, port := range ports {
			for _, protocol := range []byte{unix.IPPROTO_TCP, unix.IPPROTO_UDP} {
				target.Ports = append(target.Ports,
					nat.PortMapping{Protocol: protocol, Port: port, To: port + 8000, From: all, At: at})
			}
		}
		targets = append(targets, target)
	}

	n.ns.In(func() error {
		table, err := nat.OpenPortMap()
		if err != nil {
			return err
		}
		defer table.Close()
		return table.Add(nat.Owner{Network: "cnikit", ContainerID: "pod", IfName: "eth0"}, targets...)
	})
}

// awaitHostPorts waits until a client outside reaches exactly these UDP ports of the pod, through some host ports.
func (s *guardedSite) awaitHostPorts(client string, hostPorts []int, podPorts ...int) {
	s.t.Helper()
	var want []string
	for _, port := range podPorts {
		want = append(want, fmt.Sprint(client, " . udp . ", port))
	}

	s.a.eventually(fmt.Sprint("open ports ", podPorts, " for ", client), func() bool {
		for _, port := range hostPorts {
			s.knock(s.outside, client, "192.0.2.1", unix.SOCK_DGRAM, port, true)
		}
		return slices.Equal(seen(s.a.pod), want)
	})
}

// forwardFaults returns the findings that are not notes.
func (n *node) forwardFaults() reconcile.Findings {
	return slices.DeleteFunc(n.backend.ForwardFindings(), func(f reconcile.Finding) bool {
		return f.Level == reconcile.Note
	})
}

// awaitFinding waits for the first finding with a code to have a level and some texts, and returns the command in its
// fix. Without texts, it waits until there is none.
func (n *node) awaitFinding(code string, level reconcile.Level, texts ...string) (command string) {
	n.t.Helper()
	rig.Retry(n.t, "the finding "+code, func() error {
		all := n.backend.ForwardFindings()
		i := slices.IndexFunc(all, func(f reconcile.Finding) bool { return f.Code == code })
		if i < 0 && len(texts) == 0 {
			return nil
		}

		lacks := func(text string) bool { return !strings.Contains(all[i].Error(), text) }
		if i < 0 || len(texts) == 0 || all[i].Level != level || slices.ContainsFunc(texts, lacks) {
			return fmt.Errorf("want %v with %q, but there are %+v", level, texts, all)
		}
		command = regexp.MustCompile("`.*`").FindString(all[i].Fix)
		return nil
	})
	return strings.Trim(command, "`")
}

// close4 loads rules for IPv4 behind the policy drop.
func (n *node) close4(rules string) {
	n.ns.Exec("*filter\n:INPUT DROP\n:FORWARD DROP\n-A INPUT -p udp --dport 4789 -j ACCEPT\n"+rules+"\nCOMMIT\n",
		"iptables-restore", "--noflush")
}

// ownRules counts our rules for IPv4.
func (n *node) ownRules() int { return strings.Count(n.ns.Run("iptables -S"), "cnikit_overlay_") }

// banned returns addresses that are not adjacent.
func banned(first, count int) (all []string) {
	for i := first; i < first+count; i++ {
		all = append(all, fmt.Sprintf("100.%d.%d.7", 64+i/250, i%250))
	}
	return all
}

// each returns a line for each value.
func each[T any](format string, values []T) (lines string) {
	for _, v := range values {
		lines += fmt.Sprintf(format+"\n", v)
	}
	return lines
}

func TestAClosedHostPortIsNamedInTheWordsOfTheHostsTool(t *testing.T) {
	t.Parallel()
	const native = `table inet %s {
		chain in { type filter hook input priority 0; policy drop; tcp dport { 80, 443 } accept; udp dport 80 accept; }
	}`

	for name, c := range map[string]struct{ load, fix string }{
		"iptables": {
			"iptables -P INPUT DROP; iptables -A INPUT -p tcp -m multiport --dports 80,443 -j ACCEPT; " +
				"iptables -A INPUT -s 192.0.2.2 -j ACCEPT; iptables -A INPUT -s 198.51.100.9 -p udp --dport 80 -j ACCEPT",
			"iptables -I INPUT -p udp --dport 443 -j ACCEPT",
		},
		"nft":       {"nft '" + fmt.Sprintf(native, "host") + "'", "nft insert rule inet host in udp dport 443 accept"},
		"firewalld": {"nft '" + fmt.Sprintf(native, "firewalld") + "'", "firewall-cmd --permanent --add-port=443/udp"},
		"ufw": {
			"iptables -P INPUT DROP; iptables -N ufw-user-input; iptables -A INPUT -j ufw-user-input; " +
				"iptables -A ufw-user-input -p tcp --dport 80:443 -j ACCEPT; iptables -A INPUT -p udp --dport 80 -j ACCEPT",
			"ufw allow 443/udp",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newGuardedSite(t, filter.Config{})
			s.a.mapPort(80, 443)
			s.a.ns.Exec(c.load+"; iptables -P FORWARD DROP", "sh", "-e")

			fix := s.a.awaitFinding(codes.HostPortClosed, reconcile.Note, "the host port 443/udp;", c.fix)
			s.a.awaitFinding(codes.LoadBalancerClosed, reconcile.Note, "Local", "POD_RANGE")
			s.a.awaitFinding(codes.FirewallOpened, reconcile.Note)
			s.awaitHostPorts(outside4, []int{443})

			if name == "ufw" || name == "firewalld" {
				fix = "iptables -I FORWARD -p udp --dport 8443 -j ACCEPT"
			}
			s.a.ns.Run(fix)
			s.a.awaitFinding(codes.HostPortClosed, reconcile.Note)
			s.awaitHostPorts(outside4, []int{443}, 8443)
		})
	}
}

func TestAHostPortOnTheLoopbackIsNotCalledClosed(t *testing.T) {
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.a.close4("")

	s.a.mapPortAt([2]string{"192.0.2.1/32", "2001:db8::1/128"}, 443)
	s.a.awaitFinding(codes.HostPortClosed, reconcile.Note, "443/udp")

	s.a.mapPortAt([2]string{"127.0.0.1/32", "::1/128"}, 443)
	s.a.awaitFinding(codes.HostPortClosed, reconcile.Note)
}

func TestAnUnknownDropClosesOnlyThePortsThatItCanMatch(t *testing.T) {
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.a.close4(`-A INPUT -p udp -m multiport --dports 443,30080:30090 -m length --length 999 -j DROP
-A INPUT -p udp -s 192.0.0.9/255.0.255.255 --dport 444 -j DROP
-A INPUT -s 192.0.2.2 -j ACCEPT
-A INPUT -p udp -m multiport --dports 53,443,444,30080:30081 -j ACCEPT`)
	s.a.awaitFinding(codes.HostPortUndecided, reconcile.Advisory, "chain INPUT", " 443-444/udp, 30080-30090/udp")

	s.a.mapPort(53, 443)
	fix := s.a.awaitFinding(codes.HostPortUndecided, reconcile.Warning, "the host port 443/udp")
	s.awaitHostPorts(outside4, []int{53, 443}, 8053)

	s.a.ns.Run(fix)
	s.a.awaitFinding(codes.HostPortUndecided, reconcile.Advisory, "30080")
	s.awaitHostPorts(outside4, []int{53, 443}, 8053, 8443)
}

func TestAListThatCannotBeReadIsNamed(t *testing.T) {
	t.Parallel()
	testenv.Tool(t, "ipset")
	s := newGuardedSite(t, filter.Config{})
	s.a.mapPort(443)
	s.a.ns.Run("ipset create other hash:ip; ipset create banned hash:net; ipset add banned " + beyond4)
	s.a.ns.Run("iptables -t mangle -N zone; iptables -t mangle -A PREROUTING -m set --match-set banned src -g zone")
	s.a.close4("-A INPUT -m set --match-set banned src -j DROP\n-A INPUT -p udp --dport 443 -j ACCEPT")

	fix := s.a.awaitFinding(codes.FirewallListIgnored, reconcile.Note, "the ipset banned")
	s.awaitHostPorts(beyond4, []int{443}, 8443)
	require.NotContains(t, s.a.ns.Run("iptables -S FORWARD"), "--match-set", "its owner could not destroy the set")

	s.a.ns.Run(fix)
	s.a.awaitFinding(codes.FirewallListIgnored, reconcile.Note)
	s.awaitHostPorts(beyond4, []int{443})
	s.awaitHostPorts(outside4, []int{443}, 8443)
	require.Empty(t, s.a.forwardFaults())
}

func TestAnAllowListThatCannotBeReadIsNotCalledABan(t *testing.T) {
	t.Parallel()
	for _, rules := range []string{
		"-A INPUT -p udp --dport 443 -m recent --name knock --rcheck --seconds 600 -j ACCEPT",
		"-A INPUT -p udp --dport 443 -m recent --name knock ! --rcheck --seconds 600 -j DROP\n" +
			"-A INPUT -p udp --dport 443 -j ACCEPT",
	} {
		s := newGuardedSite(t, filter.Config{})
		s.a.mapPort(443)
		s.a.close4("-A INPUT -p udp --dport 7000 -m recent --name knock --set -j DROP\n" + rules)
		s.knock(s.outside, beyond4, "192.0.2.1", unix.SOCK_DGRAM, 7000, true)

		fix := s.a.awaitFinding(codes.FirewallListIgnored, reconcile.Note, "the recent list knock", "--seconds 600")
		s.awaitHostPorts(beyond4, []int{443})

		s.a.ns.Run(strings.NewReplacer("tcp", "udp", "POD_PORT", "8443").Replace(fix))
		s.a.awaitFinding(codes.FirewallListIgnored, reconcile.Note)
		s.awaitHostPorts(beyond4, []int{443}, 8443)
		s.awaitHostPorts(outside4, []int{443})
	}
}

// Such a set says nothing about the client.
func TestASetOfTheHostsOwnPortsStaysClosed(t *testing.T) {
	t.Parallel()
	testenv.Tool(t, "ipset")
	s := newGuardedSite(t, filter.Config{})
	s.a.mapPort(53, 443)
	s.a.ns.Run("ipset create closed bitmap:port range 1-999; ipset add closed 443")
	s.a.close4("-A INPUT -p udp --dport 53 -j ACCEPT\n-A INPUT -m set --match-set closed dst -j DROP\n" +
		"-A INPUT -p udp --dport 443 -j ACCEPT")

	s.a.awaitFinding(codes.HostPortUndecided, reconcile.Warning, "443/udp")
	s.awaitHostPorts(outside4, []int{53, 443}, 8053)
}

func TestRulesGrowWithTheSumOfBansAndPorts(t *testing.T) {
	t.Parallel()
	testenv.RealRoot(t) // in a user namespace, net.core.wmem_max limits the transaction
	s := newGuardedSite(t, filter.Config{})
	s.a.mapPort(1000, 1002, 1004, 1006)
	s.a.stop()

	// The ports take turns: they are accepted before all bans, or are in one of two jails, or in none.
	var ports [4][]int
	for i := range 60 {
		ports[i%4] = append(ports[i%4], 1000+2*i)
	}
	const accept = "-A INPUT -p udp --dport %d -j ACCEPT"
	rules := ":one -\n:two -\n" + each(accept, ports[0]) + each("-A INPUT -s %s -j DROP", banned(0, 1000))
	for i, jail := range []string{"one", "two"} {
		list := strings.ReplaceAll(strings.Trim(fmt.Sprint(ports[1+i]), "[]"), " ", ",")
		rules += "-A INPUT -p udp -m multiport --dports " + list + " -j " + jail + "\n"
		rules += each("-A "+jail+" -s %s -j REJECT", banned(1000+500*i, 500))
	}
	s.a.close4(rules + each(accept, slices.Concat(ports[1:]...)))
	s.restart()
	require.InDelta(t, 2000+2*60, s.a.ownRules(), 60)

	tried := []int{1000, 1002, 1004, 1006}
	for client, open := range map[string][]int{
		outside4: {9000, 9002, 9004, 9006}, banned(999, 1)[0]: {9000},
		banned(1000, 1)[0]: {9000, 9004, 9006}, banned(1999, 1)[0]: {9000, 9002, 9006},
	} {
		s.outside.IP("address replace " + client + "/32 dev lo")
		s.awaitHostPorts(client, tried, open...)
	}

	handles := func() []string {
		return regexp.MustCompile(`cnikit_.* handle \d+`).FindAllString(s.a.ns.Run("nft -a list table ip filter"), -1)
	}
	before := handles()
	s.a.ns.Run("iptables -A one -s " + outside4 + " -j REJECT")
	s.awaitHostPorts(outside4, tried, 9000, 9004, 9006)
	require.Subset(t, handles(), before, "a ban changes no other rule")
}

func TestTheWidestBansFit(t *testing.T) {
	t.Parallel()
	testenv.RealRoot(t)
	bans := append(banned(0, 6000), "198.51.100.0/24")

	for name, load := range map[string]func(*node){
		"rules": func(n *node) {
			n.close4(":logdrop -\n-A logdrop -j DROP\n" + each("-A INPUT -s %s -j logdrop", bans))
		},
		"both directions": func(n *node) { // Each rule for a destination splits the addresses at which ports may be.
			n.close4(each("-A INPUT -s %s -j DROP", bans) + each("-A INPUT -d %s -j DROP", bans[:1000]))
		},
		"a set": func(n *node) {
			n.ns.Exec("table ip jail { set bans { type ipv4_addr; flags interval; elements = { "+strings.Join(bans, ",")+
				" }; }; chain in { type filter hook input priority -1; udp dport 443 ip saddr @bans drop; }; }", "nft", "-f", "-")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newGuardedSite(t, filter.Config{})
			s.a.stop()
			s.a.mapPort(443, 444)
			load(s.a)
			s.a.close4("-A INPUT -p udp --dport 443 -j ACCEPT")
			s.restart()

			s.awaitHostPorts(outside4, []int{443, 444}, 8443)
			s.awaitHostPorts(beyond4, []int{443, 444})
			s.a.awaitFinding(codes.FirewallListIgnored, reconcile.Note, "bans")
			require.InDelta(t, 5000, s.a.ownRules(), 50)
			require.Empty(t, s.a.forwardFaults())
		})
	}
}

// The table is larger than the 8 MB that Obstacles reads. If it counted as absent, the host would seem open.
func TestALongLegacyTableKeepsTheHostClosed(t *testing.T) {
	testenv.Long(t)
	testenv.LegacyIPTables(t)
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.a.stop()
	s.a.mapPort(443, 444)

	ban := "-A INPUT -s %s -m comment --comment banned -j DROP" // The comment makes it take 440 bytes.
	rules := each(ban, slices.Repeat(banned(0, 100), 200)) + "-A INPUT -p udp --dport 443 -j ACCEPT"
	s.a.ns.Exec("*filter\n:INPUT DROP\n"+rules+"\nCOMMIT\n", "iptables-legacy-restore")
	s.a.ns.Run("iptables -P FORWARD DROP")
	s.restart()

	s.awaitHostPorts(outside4, []int{443, 444}, 8443)
}

// The gaps between its entries look like bans, and there are more than fit.
func TestALongAllowListStaysOne(t *testing.T) {
	t.Parallel()
	testenv.RealRoot(t)
	s := newGuardedSite(t, filter.Config{})
	s.a.stop()
	s.a.mapPort(443)

	friends := append(banned(0, 5500), "198.51.100.8", "198.51.100.10")
	s.a.close4(":friends -\n" + each("-A friends -s %s -j RETURN", friends) +
		"-A friends -j DROP\n-A INPUT -j friends\n-A INPUT -p udp --dport 443 -j ACCEPT")
	s.restart()

	s.outside.IP("address add 198.51.100.10/32 dev lo")
	s.awaitHostPorts("198.51.100.10", []int{443}, 8443)
	s.awaitHostPorts(beyond4, []int{443})
}

func TestABanHitsOnlyNewConnectionsFromOutside(t *testing.T) {
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.a.mapPort(443)
	s.a.close4("-A INPUT -p udp --dport 443 -j ACCEPT")
	s.awaitHostPorts(outside4, []int{443}, 8443)

	server, client := listen(t, s.a.pod, s.a.addr(0), 8443), listen(t, s.outside, outside4, 0)
	exchange := func() {
		_, err := client.WriteToUDPAddrPort([]byte("x"), netip.MustParseAddrPort("192.0.2.1:443"))
		require.NoError(t, err)
		_, from, err := server.ReadFromUDPAddrPort(make([]byte, 8))
		require.NoError(t, err)
		_, err = server.WriteToUDPAddrPort([]byte("x"), from)
		require.NoError(t, err)
		_, err = client.Read(make([]byte, 8))
		require.NoError(t, err)
	}
	exchange()

	s.a.ns.Run("iptables -I INPUT 2 -s 192.0.2.0/24,10.0.0.0/8,172.16.0.0/12 -j DROP")
	s.a.eventually("the bans", func() bool { return strings.Contains(s.a.ns.Run("iptables -S"), "is banned") })
	exchange()
	s.awaitHostPorts(outside4, []int{443})

	s.mapPorts()
	s.require(map[string]way{
		"node": {s.b.ns, "192.0.2.2", "192.0.2.1"}, "pod": {s.b.pod, s.b.addr(0), s.a.addr(0)},
		"banned": {s.outside, outside4, "192.0.2.1"},
	}, "node", "pod")
	mustExchangeBothWays(t, s, 0)

	s.a.ns.Run("nft delete table inet ports; iptables -A FORWARD -s " + outside4 + " -j ACCEPT")
	s.awaitHostPorts(outside4, []int{443}, 8443) // The host's own forward rules come first.
}

// For each ban, ufw empties its chain and fills it again.
func TestPortsStayOpenWhileTheFirewallRefillsAChain(t *testing.T) {
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.a.mapPort(443)
	s.a.close4(":user -\n-A INPUT -j user\n-A user -p udp --dport 443 -j ACCEPT")
	s.awaitHostPorts(outside4, []int{443}, 8443)

	began := time.Now()
	s.a.ns.Run("iptables -F user")
	s.awaitHostPorts(outside4, []int{443})
	require.Greater(t, time.Since(began), 2*time.Second)
}

func TestFollowingTheHostsRulesIsNoDrift(t *testing.T) {
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.a.mapPort(443)
	s.a.both("", essentials+"-P INPUT DROP; -P FORWARD DROP")
	s.awaitHostPorts(outside4, []int{443})

	s.a.ns.Run("iptables -A INPUT -p udp --dport 443 -j ACCEPT")
	s.awaitHostPorts(outside4, []int{443}, 8443)

	s.a.ns.Exec("for i in $(seq 300); do iptables -I INPUT -s 100.64.$((i / 100)).$((i % 100 * 2)) -j DROP; done", "sh")
	s.a.ns.Run("iptables -I INPUT -s " + beyond4 + " -j DROP")
	s.awaitHostPorts(beyond4, []int{443})
	require.Zero(t, rig.Repairs(t, s.a.engine))

	s.a.ns.Run("iptables -F FORWARD")
	s.awaitHostPorts(outside4, []int{443}, 8443)
	s.a.eventually("a repair", func() bool { return rig.Repairs(t, s.a.engine) > 0 })
}

// Scripts begin like this, and stop if a chain cannot be deleted.
func TestAFlushedTableCanDeleteAllItsChains(t *testing.T) {
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.a.mapPort(443)
	const rules = "-A INPUT -s 198.51.100.0/24,203.0.113.0/24 -j DROP\n-A INPUT -p udp --dport 443 -j ACCEPT"
	s.a.close4(rules)
	s.awaitHostPorts(outside4, []int{443}, 8443)

	s.a.ns.Run("iptables -F")
	s.a.eventually("a repair", func() bool { return s.a.ownRules() > 0 })
	s.a.ns.Run("iptables -X")

	s.a.close4(rules)
	s.awaitHostPorts(outside4, []int{443}, 8443)
}

func TestTwoNetworksShareAClosedHostAndLeaveNothing(t *testing.T) {
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.a.close4("-A INPUT -s 198.51.100.0/24,203.0.113.0/24 -j DROP\n-A INPUT -p udp --dport 443 -j ACCEPT")

	second := &node{t: t, ns: s.a.ns, peer: newPeer(7)}
	second.run(stateless{}, filter.Config{Network: "second"})
	require.NoError(t, second.backend.SetTopology(overlay.Topology{Self: &second.peer}))
	second.settled()
	s.a.settled()
	second.settled()
	require.Equal(t, 4, strings.Count(s.a.ns.Run("iptables -S"), "-N CNIKIT-"))

	before := s.a.ns.Run("nft --handle --stateless list table ip filter")
	s.restart()
	require.Equal(t, before, s.a.ns.Run("nft --handle --stateless list table ip filter"), "neither moves its rules")

	for _, n := range []*node{s.a, second} {
		n.stop()
		require.NoError(t, n.backend.Cleanup(t.Context()))
	}
	require.NotRegexp(t, "(?i)cnikit", s.a.ns.Run("iptables -S"))
}
