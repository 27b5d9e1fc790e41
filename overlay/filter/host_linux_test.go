package filter_test

import (
	"bytes"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/reconcile"
)

func inside() []string { return []string{"pod", "cnikit.5000"} }

// exchange sends a datagram between two sockets, and returns its source if it arrives soon.
func exchange(t *testing.T, from, to *net.UDPConn, data []byte) (netip.AddrPort, bool) {
	t.Helper()
	_, _ = from.WriteTo(data, to.LocalAddr()) // a local firewall may refuse it
	require.NoError(t, to.SetDeadline(time.Now().Add(50*time.Millisecond)))
	defer func() { require.NoError(t, to.SetDeadline(time.Now().Add(rig.Patience))) }()
	_, sender, err := to.ReadFromUDPAddrPort(make([]byte, 128))
	return netip.AddrPortFrom(sender.Addr().Unmap(), sender.Port()), err == nil
}

// mustExchange sends a datagram that has to arrive, and returns its source.
func mustExchange(t *testing.T, from, to *net.UDPConn) netip.AddrPort {
	t.Helper()
	_, err := from.WriteTo([]byte("x"), to.LocalAddr())
	require.NoError(t, err)
	require.NoError(t, to.SetDeadline(time.Now().Add(rig.Patience)))
	_, sender, err := to.ReadFromUDPAddrPort(make([]byte, 128))
	require.NoError(t, err)
	return netip.AddrPortFrom(sender.Addr().Unmap(), sender.Port())
}

// podsConnect waits until datagrams pass between the pods in both directions.
func (s *site) podsConnect(why string) {
	s.t.Helper()
	a, b := listen(s.t, s.a.pod, s.a.addr(0), 0), listen(s.t, s.b.pod, s.b.addr(0), 0)
	s.a.eventually("packets "+why, func() bool {
		_, there := exchange(s.t, a, b, []byte("x"))
		_, back := exchange(s.t, b, a, []byte("x"))
		return there && back
	})
}

func (n *node) obstacles() (all []string) {
	n.t.Helper()
	n.backend.ExpireObstacles()
	found, err := n.backend.Obstacles("pod", "cnikit.5000")
	require.NoError(n.t, err)
	for _, o := range found {
		require.Equal(n.t, o.Message, o.Finding.Error())
		all = append(all, o.Message+" "+o.Option)
	}
	return all
}

func (n *node) drops() filter.Drops {
	n.t.Helper()
	drops, err := n.backend.Drops()
	require.NoError(n.t, err)
	return drops
}

func TestOtherPacketsToThePortPass(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{Inside: inside()})
	for family, addr := range []string{outside4, outside6} {
		client, server := listen(t, s.outside, addr, 4789), listen(t, s.a.pod, s.a.addr(family), 53)
		for _, answer := range [][]byte{[]byte("x"), []byte("a long answer"), frame(s.b, 42, 9, "another network")} {
			_, err := client.WriteTo([]byte("?"), server.LocalAddr())
			require.NoError(t, err)
			_, sender, err := server.ReadFrom(make([]byte, 8))
			require.NoError(t, err)
			_, err = server.WriteTo(answer, sender)
			require.NoError(t, err)
			_, err = client.Read(make([]byte, 128))
			require.NoError(t, err, "%q to %s", answer, addr)
		}
	}

	// Node a is the router between node b and a machine with a tunnel of its own, for which it translates addresses.
	s.a.ns.Run("iptables -t nat -A POSTROUTING -d " + beyond4 + " -j MASQUERADE")
	s.b.ns.IP("route add " + beyond4 + " via 192.0.2.1")
	machine := listen(t, s.outside, beyond4, 4789)
	send(t, s.b.ns, beyond4, 4789, frame(s.b, 5000, 9, "forwarded"))
	_, sender, err := machine.ReadFromUDPAddrPort(make([]byte, 128))
	require.NoError(t, err)
	require.Equal(t, "192.0.2.1", sender.Addr().Unmap().String())
	require.Zero(t, s.a.drops())
}

// Without masquerading the kernel does not track connections, and so does not join fragments before the rules.
func TestFragmentsDoNotHideTheVNI(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{Inside: inside(), SkipMasquerade: true, SkipSources: true})
	var raw *net.IPConn
	require.NoError(t, s.a.pod.Do(func() (err error) {
		raw, err = net.DialIP("ip4:255", nil, &net.IPAddr{IP: net.ParseIP(outside4)})
		return err
	}))
	defer raw.Close()
	inPieces := func(id byte, first int, vni uint32) {
		data := frame(s.b, vni, 9, fmt.Sprint("in pieces ", id))
		datagram := append([]byte{0x30, 0x39, 4789 >> 8, 4789 & 0xff, 0, byte(8 + len(data)), 0, 0}, data...)
		header := func(flags, offset byte) []byte {
			return []byte{0x45, 0, 0, 0, 0, id, flags, offset, 64, 17, 0, 0, 10, 244, 1, 2, 192, 0, 2, 9}
		}
		for _, piece := range [][]byte{
			append(header(0x20, 0), datagram[:first]...), append(header(0, byte(first/8)), datagram[first:]...),
		} {
			_, err := raw.Write(piece)
			require.NoError(t, err)
		}
	}
	there := listen(t, s.outside, outside4, 4789)
	inPieces(1, 8, 5000)
	inPieces(2, 16, 5000)
	inPieces(3, 16, 42)
	got := make([]byte, 128)
	n, err := there.Read(got)
	require.NoError(t, err)
	require.True(t, bytes.HasSuffix(got[:n], []byte("in pieces 3")), "%q", got[:n])
	require.Equal(t, filter.Drops{OfPods: 2}, s.a.drops())
}

func TestDropsAreCountedAndAreNotDrift(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{Inside: inside()})
	require.False(t, s.arrives(s.outside, s.b, "192.0.2.2"))
	require.False(t, s.arrives(s.outside, s.b, "2001:db8::2"))
	require.False(t, s.arrives(s.b.pod, s.b, "192.0.2.2"))
	want := filter.Drops{
		OfUnknownSources: 2, OfPods: 1, Sources: []netip.Addr{netip.MustParseAddr(outside4), netip.MustParseAddr(outside6)},
	}
	s.b.eventually("counters", func() bool { return s.b.drops().OfUnknownSources == 2 })
	require.Equal(t, want, s.b.drops())
	s.b.stop()
	s.b.start(filter.Config{Inside: inside()})
	s.setNodes(s.a, s.b)
	require.Equal(t, want, s.b.drops(), "a rewrite would reset them")

	s.setNodes(s.a, s.b, &node{peer: newPeer(9)})
	require.Equal(t, want.Sources[1:], s.b.drops().Sources, "the sender has become a node")

	var commands []string
	for i := range 100 { // more than the set takes
		commands = append(commands, fmt.Sprintf("address add 192.0.2.%d/24 dev eth0", 100+i))
	}
	s.outside.IP(commands...)
	for i := range 100 {
		_, err := listen(t, s.outside, fmt.Sprint("192.0.2.", 100+i), 0).WriteTo(frame(s.b, 5000, 9, "x"),
			&net.UDPAddr{IP: net.ParseIP("192.0.2.2"), Port: 4789})
		require.NoError(t, err)
	}
	s.b.eventually("100 more drops", func() bool { return s.b.drops().OfUnknownSources == 102 })
}

func TestTheTunnelIsTrackedWhenTheHostNeedsIt(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	for name, test := range map[string]struct{ rules, reason string }{
		"INPUT": {
			"TOOL -A INPUT -p udp --dport 4789 -m conntrack --ctstate NEW -j ACCEPT; TOOL -A INPUT -i pod -j ACCEPT; " +
				"TOOL -A INPUT -m state --state ESTABLISHED -j ACCEPT; TOOL -P INPUT DROP", "INPUT",
		},
		"OUTPUT": {"TOOL -A OUTPUT -m state --state NEW,ESTABLISHED -j ACCEPT; TOOL -P OUTPUT DROP", "OUTPUT"},
		"DNAT": {
			"ip route add 192.0.2.2 via 192.0.2.77; TOOL -t nat -A OUTPUT -d 192.0.2.2 -j DNAT --to 192.0.2.22",
			"translates the destination",
		},
	} {
		for _, tool := range []string{"iptables-nft", "iptables-legacy"} {
			t.Run(name+"/"+tool, func(t *testing.T) {
				t.Parallel()
				if tool == "iptables-legacy" {
					testenv.LegacyIPTables(t)
				}
				s := newSite(t, filter.Config{})
				s.b.ns.IP("address add 192.0.2.22/24 dev eth0")
				s.a.ns.Run(strings.ReplaceAll(test.rules, "TOOL", tool))
				if name == "DNAT" { // only a node with such a rule of its own accepts packets to its other addresses
					s.a.ns.IP("address add 192.0.2.11/24 dev eth0")
					s.b.ns.Run("ip route add 192.0.2.1 via 192.0.2.77; " +
						tool + " -t nat -A OUTPUT -d 192.0.2.1 -j DNAT --to 192.0.2.11")
				}
				s.podsConnect("with the host's rules")
				require.Contains(t, s.a.backend.Tracked(), test.reason)
				require.Empty(t, s.a.obstacles())

				handles := s.a.ns.Run("nft -a list table inet cnikit_overlay_cnikit")
				s.a.stop()
				s.a.start(filter.Config{})
				s.setNodes(s.a, s.b)
				require.Equal(t, handles, s.a.ns.Run("nft -a list table inet cnikit_overlay_cnikit"), "a restart does not write")

				s.a.stop()
				s.a.start(filter.Config{Tracking: filter.TrackNever})
				s.setNodes(s.a, s.b)
				require.Regexp(t, test.reason+".* Tracking$", strings.Join(s.a.obstacles(), "\n"))
			})
		}
	}
}

func TestTheTunnelIsNotTrackedWithoutNeed(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	s := newSite(t, filter.Config{})
	s.a.ns.Run("iptables -A INPUT -p udp --dport 4789 -m conntrack --ctstate NEW -j ACCEPT; iptables -P INPUT DROP")
	s.podsConnect("that are new")
	s.a.ns.Run("iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE; " +
		"iptables -t nat -A OUTPUT -d 192.0.2.7 -j DNAT --to 192.0.2.8")
	s.a.ns.Run("iptables -A INPUT -s 192.0.2.0/24 -p udp --dport 4789 -j ACCEPT")
	s.a.eventually("end of the tracking", func() bool { return s.a.backend.Tracked() == "" })

	s.b.stop()
	s.b.start(filter.Config{Tracking: filter.TrackAlways})
	s.setNodes(s.a, s.b)
	require.NotContains(t, s.b.ruleset(), "do not track tunnel packets")
}

// The node's address is on the loopback, and only a translated one passes the link.
func TestTheTunnelFollowsSourceNAT(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	s := newSite(t, filter.Config{SkipSources: true})
	s.b.ns.Run("iptables -A INPUT -s 192.0.2.1 -j DROP")
	s.a.ns.IP("address add 192.0.2.11/24 dev eth0")
	s.a.ns.Run("iptables -t nat -A POSTROUTING -d 192.0.2.2 -j SNAT --to 192.0.2.11")
	s.podsConnect("from the translated address")
}

func TestAFamilyWithoutANextHopStaysInTheTunnel(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{})
	s.a.peer.Path, s.b.peer.Path = overlay.Direct, overlay.Direct
	s.b.peer.Alternate = netip.Addr{}
	s.setNodes(s.a, s.b)
	s.a.ns.Run("ip6tables -A FORWARD -i eth0 -s fd00::/16 -j DROP")
	require.Empty(t, s.a.obstacles())

	s.a.ns.Run("iptables -A FORWARD -i eth0 -j DROP; ip6tables -A FORWARD -i cnikit.5000 -j DROP")
	s.a.backend.ExpireObstacles()
	found, err := s.a.backend.Obstacles("pod", "cnikit.5000")
	require.NoError(t, err)
	require.Len(t, found, 2)
	require.True(t, found[0].Direct, found[0].Message)
	require.False(t, found[1].Direct, found[1].Message)
}

func TestOnlyChainsThatDropAreOpened(t *testing.T) {
	t.Parallel()
	for accepts, want := range map[bool][]string{false: nil, true: {"chain FORWARD in the nftables table ip filter"}} {
		n := newSite(t, filter.Config{SkipAcceptForward: !accepts}).a
		n.ns.Run("iptables-nft -P FORWARD DROP; ip6tables-nft -A FORWARD -j ACCEPT")
		n.obstacles()
		require.Equal(t, want, n.backend.OpenedChains())

		n.ns.Run("iptables-nft -P FORWARD ACCEPT")
		n.obstacles()
		require.Empty(t, n.backend.OpenedChains())
	}
}

// The note about an opened chain recommends such a rule.
func TestClosingOpenedHostPortsIsAnAdvisory(t *testing.T) {
	t.Parallel()
	n := newSite(t, filter.Config{}).a
	n.ns.Run("nft add table inet cnikit_hostports; iptables -A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT")
	n.ns.Run("iptables -A FORWARD -i eth0 -j DROP; iptables -P FORWARD DROP")

	found, err := n.backend.Obstacles("pod", "cnikit.5000")
	require.NoError(t, err)
	require.Len(t, found, 1)
	require.Equal(t, reconcile.Advisory, found[0].Finding.Level, found[0].Message)
}

func TestAcceptForward(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{})
	const ours = `-A FORWARD -s 10.244.1.0/24 -i pod -m comment --comment "OWNER from 10.244.1.0/24 on pod" -j ACCEPT
-A FORWARD -s 10.244.1.0/24 -i veth+ -m comment --comment "OWNER from 10.244.1.0/24 on veth+" -j ACCEPT
-A FORWARD -i cnikit.5000 -m comment --comment "OWNER on cnikit.5000" -j ACCEPT
-A FORWARD -d 10.244.1.0/24 -m comment --comment "OWNER to 10.244.1.0/24" -j ACCEPT
-A FORWARD -o cnikit.5000 -m comment --comment "OWNER to cnikit.5000" -j ACCEPT
`
	has := func(want string) {
		t.Helper()
		want = strings.ReplaceAll(want, "OWNER", "cnikit_overlay_cnikit")
		s.a.eventually(want, func() bool { return s.a.ns.Run("iptables -S FORWARD") == want })
	}
	s.a.ns.Run("iptables -P FORWARD DROP; ip6tables -P FORWARD DROP")
	s.a.ns.Exec("table inet host { chain forward { type filter hook forward priority 10; policy drop; }; }",
		"nft", "-f", "-")
	s.podsConnect("with the option")
	s.a.settled()
	require.Equal(t, []string{"192.0.2.1", "2001:db8::1", "192.0.2.1", "2001:db8::1", "10.244.1.2", "fd00:1::2"},
		s.sources())
	require.Empty(t, s.a.obstacles())
	require.Contains(t, s.a.ns.Run("ip6tables-save"),
		`-A FORWARD -d fd00:1::/64 -m comment --comment "cnikit_overlay_cnikit to fd00:1::/64" -j ACCEPT`)

	const theirs = "-P FORWARD DROP\n-A FORWARD -d 192.0.2.7/32 -j DROP\n"
	s.a.ns.Run("iptables -A FORWARD -d 192.0.2.7 -j DROP")
	has(theirs + ours)
	s.a.ns.Exec(s.a.ns.Run("iptables-save"), "iptables-restore")
	s.a.settled()
	has(theirs + ours)
	s.a.ns.Exec("*filter\n:FORWARD DROP [0:0]\n-A FORWARD -d 192.0.2.7 -j DROP\nCOMMIT", "iptables-restore")
	has(theirs + ours)
	s.a.ns.Run("iptables -I FORWARD -i pod -j RETURN")
	require.Regexp(t, "^the policy of chain FORWARD .* cluster $", strings.Join(s.a.obstacles(), "\n"),
		"packets do not reach the rules")
	s.a.ns.Run("iptables -D FORWARD 1")

	s.a.stop()
	s.a.start(filter.Config{SkipAcceptForward: true})
	s.setNodes(s.a, s.b)
	has(theirs)
	s.a.stop()
	s.a.start(filter.Config{})
	s.setNodes(s.a, s.b)
	has(theirs + ours)
	s.a.stop()
	require.NoError(t, s.a.backend.Cleanup(t.Context()))
	require.NotContains(t, s.a.ruleset(), "cnikit")
}

// iptables-nft refuses a whole table if it cannot read one rule, and Docker then fails to start.
func TestDockerWorksBesideAcceptForward(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{})
	s.a.ns.Run("iptables -P FORWARD DROP; iptables -N DOCKER-USER")
	s.podsConnect("with the option")

	for _, reload := range []string{"true", "iptables-save | iptables-restore"} {
		s.a.ns.Exec(reload, "sh")
		s.a.ns.Run("iptables --wait -n -L; iptables --wait -A FORWARD -j DOCKER-USER")
		s.a.eventually("our rules behind Docker's", func() bool {
			return strings.HasPrefix(s.a.ns.Run("iptables -S FORWARD"), "-P FORWARD DROP\n-A FORWARD -j DOCKER-USER\n")
		})
		s.a.ns.Run("iptables --wait -C FORWARD -j DOCKER-USER; iptables --wait -D FORWARD -j DOCKER-USER")
		s.podsConnect("after Docker's calls")
	}
}

func TestPodsLeaveWithTheSourceOfTheRoute(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	s := newSite(t, filter.Config{})
	second := rig.NewHost(t)
	s.a.ns.IP("link add eth1 up type veth peer name eth0 netns "+second.Path(), "address add 203.0.113.1/24 dev eth1",
		"address add 198.18.0.1/32 dev eth0", "address add 2001:db8:18::1/128 dev lo nodad",
		"address add 192.0.2.11/24 dev eth0",
		"route replace default via "+outside4+" src 198.18.0.1", "route replace default via "+outside6+" src 2001:db8:18::1",
		"route add 198.51.100.16/28 via "+outside4, "route add 198.51.100.20/30 via "+outside4+" src 192.0.2.11")
	second.IP("address add 203.0.113.9/24 dev eth0", "link set eth0 up")
	s.outside.IP("address add 198.51.100.17/32 dev lo", "address add 198.51.100.21/32 dev lo",
		"route add 198.18.0.0/24 via 192.0.2.1", "route add 2001:db8:18::1 via 2001:db8::1")
	s.a.eventually("rules", func() bool { return strings.Count(s.a.ruleset(), " snat ") == 3 })
	for _, addr := range []string{beyond4, beyond6, outside4, outside6, "198.51.100.17", "198.51.100.21"} {
		require.Equal(t, source(t, s.a.ns, s.outside, addr), source(t, s.a.pod, s.outside, addr), "to %s", addr)
	}
	require.Equal(t, "203.0.113.1", source(t, s.a.pod, second, "203.0.113.9"))
	require.Equal(t, s.a.addr(0), source(t, s.a.pod, s.b.pod, s.b.addr(0)))
	s.a.eventuallyFrom("192.0.2.1", listen(t, s.a.ns, "192.0.2.1", 0), listen(t, s.outside, beyond4, 0))

	pod, server := listen(t, s.a.pod, "", 0), listen(t, s.outside, beyond4, 0)
	s.a.eventuallyFrom("198.18.0.1", pod, server)
	s.a.ns.IP("address add 198.18.0.2/32 dev eth0", "route replace default via "+outside4+" src 198.18.0.2",
		"address del 198.18.0.1/32 dev eth0")
	s.a.eventuallyFrom("198.18.0.2", pod, server)

	s.a.ns.IP("address add 198.18.0.3/32 dev eth0", "route replace default via "+outside4+" src 198.18.0.3")
	s.a.eventually("new flows with the new source", func() bool {
		return source(t, s.a.pod, s.outside, beyond4) == "198.18.0.3"
	})
	s.a.eventuallyFrom("198.18.0.2", pod, server) // the host still has the address
	s.a.ns.IP("address del 198.18.0.2/32 dev eth0")
	s.a.eventuallyFrom("198.18.0.3", pod, server)
}

// A routing protocol gives each of its routes the address on the loopback as source.
func TestManyRoutesNeedFewRules(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	s := newSite(t, filter.Config{})
	commands := []string{"address add 198.18.0.1/32 dev lo", "route del default"}
	for i := range 200 {
		commands = append(commands, fmt.Sprintf("route add 198.51.100.%d via %s src 198.18.0.1", i, outside4))
	}
	s.a.ns.IP(commands...)
	s.a.eventually("one rule", func() bool { return strings.Count(s.a.ruleset(), " snat ") == 1 })
	require.Equal(t, "198.18.0.1", source(t, s.a.pod, s.outside, beyond4))
	require.Equal(t, "192.0.2.1", source(t, s.a.pod, s.outside, outside4))
}

// A host saves its rules, and restores them at the next boot.
func TestRulesReadBack(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]filter.Config{
		"default": {
			Inside: inside(), KeepSource: []netip.Prefix{netip.MustParsePrefix("203.0.113.0/24")},
		},
		"open": {SkipMasquerade: true, SkipSources: true, SkipAcceptForward: true, Tracking: filter.TrackAlways},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t, c)
			s.a.stop()
			s.a.ns.IP("address add 192.0.2.11/24 dev eth0", "route replace default via "+outside4+" src 192.0.2.11",
				"address add 2001:db8:18::1/128 dev lo nodad", "route add 2001:db8:1::/48 via "+outside6+" src 2001:db8:18::1")
			s.a.ns.Run("iptables -P FORWARD " + map[bool]string{true: "DROP", false: "ACCEPT"}[!c.SkipAcceptForward])
			s.a.start(c)
			other := &node{peer: newPeer(20)}
			other.peer.Tunnel.Port, other.peer.PodCIDRs[0] = 8472, netip.MustParsePrefix("10.244.20.0/23")
			s.setNodes(s.a, s.b, other)
			s.a.stop()
			want := s.sources()
			if !c.SkipSources {
				require.False(t, s.arrives(s.outside, s.a, "192.0.2.1"))
			}

			stateless := func() []string {
				// Linux 5.10 repeats the timeout of the set in an element that a packet has added.
				return slices.Sorted(strings.Lines(strings.ReplaceAll(s.a.ns.Run("nft --stateless list ruleset"),
					" timeout 1m }", " }")))
			}
			before := stateless()
			s.a.ns.Exec("flush ruleset\n"+s.a.ruleset(), "nft", "-f", "-")
			require.Equal(t, before, stateless())
			require.Equal(t, want, s.sources())
			if !c.SkipSources {
				require.False(t, s.arrives(s.outside, s.a, "192.0.2.1"))
			}
			s.a.start(c)
			s.setNodes(s.a, s.b)
			require.NotContains(t, s.a.ruleset(), "10.244.20.0")
			require.Equal(t, want, s.sources())
		})
	}
}
