package filter_test

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// A guardedSite is a site whose node a has a private network behind it, and records the packets that arrive.
type guardedSite struct {
	*site
	private *rig.Host
	port    int // the last source port; each packet gets a new one, and so begins a connection
}

const private4, private6 = "172.16.0.2", "fd16::2"

// recorder comes after all other input chains.
const recorder = `table inet record {
	set seen4 { type ipv4_addr . inet_proto . inet_service; flags dynamic; }
	set seen6 { type ipv6_addr . inet_proto . inet_service; flags dynamic; }
	chain input {
		type filter hook input priority 1000
		th sport 10000-29999 add @seen4 { ip saddr . meta l4proto . th dport }
		th sport 10000-29999 add @seen6 { ip6 saddr . meta l4proto . th dport }
	}
}`

func newGuardedSite(t *testing.T, c filter.Config) *guardedSite {
	s := &guardedSite{site: newSite(t, c), private: rig.NewHost(t), port: 10000}
	s.a.ns.Veth("eth1", s.private, "eth0")
	s.a.ns.Up("eth1", "172.16.0.1/24", "fd16::1/64")
	s.private.Up("eth0", private4+"/24", private6+"/64")
	s.private.Gateways("172.16.0.1", "fd16::1")
	s.outside.IP("route add 172.16.0.0/24 via 192.0.2.1", "route add fd16::/64 via 2001:db8::1")

	s.a.ns.Sysctl("net/ipv4/conf/all/rp_filter", "2")
	for _, h := range []*rig.Host{s.a.pod, s.b.pod, s.private} {
		h.Exec(recorder, "nft", "-f", "-")
	}
	return s
}

// knock sends the first packet of a connection. The source port is odd or even as asked.
func (s *guardedSite) knock(from *rig.Host, source, to string, kind, port int, odd bool) {
	s.t.Helper()
	s.port++
	if (s.port%2 == 1) != odd {
		s.port++
	}
	s.knockFrom(from, source, s.port, to, kind, port)
}

func (s *guardedSite) knockFrom(from *rig.Host, source string, sourcePort int, to string, kind, port int) {
	s.t.Helper()
	address := func(text string, port int) unix.Sockaddr {
		if a := netip.MustParseAddr(text); a.Is6() {
			return &unix.SockaddrInet6{Addr: a.As16(), Port: port}
		}
		return &unix.SockaddrInet4{Addr: netip.MustParseAddr(text).As4(), Port: port}
	}
	family := map[bool]int{false: unix.AF_INET, true: unix.AF_INET6}[strings.Contains(to, ":")]

	from.In(func() error {
		fd, err := unix.Socket(family, kind|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer unix.Close(fd)

		if err := unix.Bind(fd, address(source, sourcePort)); err != nil {
			return err
		}
		_ = unix.Connect(fd, address(to, port)) // TCP does not wait
		_, _ = unix.Write(fd, []byte("x"))
		return nil
	})
}

// seen returns the packets that a host has recorded since the last call, as in "192.0.2.9 . tcp . 443".
func seen(h *rig.Host) []string {
	listed := h.Run("nft list table inet record")
	found := regexp.MustCompile(`[0-9a-f.:]+ \. (tcp|udp) \. \d+`).FindAllString(listed, -1)
	if len(found) > 0 {
		h.Exec("flush set inet record seen4; flush set inet record seen6", "nft", "-f", "-")
	}

	slices.Sort(found)
	return found
}

// A way is a path of datagrams.
type way struct {
	from       *rig.Host
	source, at string
}

// require waits until exactly the named ways are open.
func (s *guardedSite) require(ways map[string]way, open ...string) {
	s.t.Helper()
	slices.Sort(open)

	rig.Retry(s.t, "the open ways", func() error {
		names, port := map[string]string{}, 5000
		for name, w := range ways {
			port++
			names[fmt.Sprint(port)] = name
			s.knock(w.from, w.source, w.at, unix.SOCK_DGRAM, port, true)
		}

		var got []string
		for _, packet := range slices.Concat(seen(s.a.pod), seen(s.b.pod), seen(s.private)) {
			got = append(got, names[packet[strings.LastIndex(packet, " ")+1:]])
		}
		slices.Sort(got)
		if !slices.Equal(got, open) {
			return fmt.Errorf("%q are open, but %q should be", got, open)
		}
		return nil
	})
}

// mapPorts gives node a host ports for all connections from an odd port.
func (s *guardedSite) mapPorts() {
	s.a.ns.Exec(`table inet ports { chain pre {
		type nat hook prerouting priority dstnat
		th dport 4789 return
		th sport & 1 == 0 return
		ip daddr { 192.0.2.1, 172.16.0.1, 10.96.0.1 } dnat ip to 10.244.1.2
		ip6 daddr { 2001:db8::1, fd16::1, fd96::1 } dnat ip6 to fd00:1::2
	}; }`, "nft", "-f", "-")
}

// both runs iptables commands for IPv4 and IPv6.
func (n *node) both(tool, commands string) {
	n.t.Helper()
	for family, name := range []string{"iptables", "ip6tables"} {
		name += tool
		n.ns.Run(name + " " + strings.NewReplacer("; ", "; "+name+" ",
			"OUTSIDE", []string{outside4, outside6}[family], "BEYOND", []string{beyond4, beyond6}[family],
			"FAR", []string{"198.51.100.0/24", "2001:db8:1::/48"}[family],
			"SELF", []string{"192.0.2.1", "2001:db8::1"}[family],
			"ICMP", []string{"icmp", "ipv6-icmp"}[family]).Replace(commands))
	}
}

// essentials are the input rules without which a node has no network.
const essentials = "-A INPUT -p ICMP -j ACCEPT; -A INPUT -p udp --dport 4789 -j ACCEPT; "

func TestStrangersGetOnlyAsFarAsTheHostLetsThem(t *testing.T) {
	t.Parallel()
	for family := range 2 {
		t.Run(fmt.Sprint("family ", family), func(t *testing.T) {
			t.Parallel()
			pick := func(four, six string) string { return []string{four, six}[family] }
			s := newGuardedSite(t, filter.Config{})
			s.mapPorts()

			stranger := pick(outside4, outside6)
			nodeA, nodeB := pick("192.0.2.1", "2001:db8::1"), pick("192.0.2.2", "2001:db8::2")
			near, far, private := s.a.addr(family), s.b.addr(family), pick(private4, private6)
			ownPod, otherPod := pick("10.244.1.200", "fd00:1::200"), pick("10.244.2.200", "fd00:2::200")
			service := pick("10.96.0.1", "fd96::1")
			onLoopback := pick(" dev lo", " dev lo nodad")
			s.outside.IP("address add "+ownPod+onLoopback, "address add "+otherPod+onLoopback,
				"route replace "+s.b.peer.PodCIDRs[family].String()+" via "+nodeA, "route add "+service+" via "+nodeA)
			s.a.peer.Alternate, s.b.peer.Alternate = netip.MustParseAddr("2001:db8::1"), netip.MustParseAddr("2001:db8::2")
			s.setNodes(s.a, s.b)

			ways := map[string]way{
				"pod to pod":               {s.a.pod, near, far},
				"pod from pod":             {s.b.pod, far, near},
				"pod to private":           {s.a.pod, near, private},
				"node to pod":              {s.b.ns, nodeB, near},
				"node to host port":        {s.b.ns, nodeB, nodeA},
				"remote pod to host port":  {s.b.pod, far, nodeA},
				"stranger to pod":          {s.outside, stranger, near},
				"stranger to remote pod":   {s.outside, stranger, far},
				"stranger to host port":    {s.outside, stranger, nodeA},
				"stranger to service":      {s.outside, stranger, service},
				"stranger to private":      {s.outside, stranger, private},
				"forged pod to private":    {s.outside, ownPod, private},
				"forged remote pod to pod": {s.outside, otherPod, near},
				"private to pod":           {s.private, private, near},
			}
			cluster := []string{
				"pod to pod", "pod from pod", "pod to private", "node to pod", "node to host port", "remote pod to host port",
			}
			with := func(more ...string) []string { return slices.Concat(cluster, more) }

			// As beside Docker and fail2ban.
			s.a.both("", "-P FORWARD DROP; -A INPUT -p tcp --dport 22 -j DROP; -A INPUT -s FAR -j DROP")
			s.require(ways, with("stranger to pod", "stranger to remote pod", "stranger to host port", "stranger to service",
				"forged remote pod to pod", "private to pod")...)

			s.a.both("", essentials+"-P INPUT DROP")
			s.require(ways, with()...)
			mustExchangeBothWays(t, s, family)

			s.a.both("", "-A INPUT -p udp --dport 5000:5100 -j ACCEPT; -A INPUT -i eth1 -j ACCEPT; -D INPUT -s FAR -j DROP")
			s.require(ways, with("stranger to host port", "private to pod")...)

			s.a.both("", "-D INPUT -p udp --dport 5000:5100 -j ACCEPT; -D INPUT -i eth1 -j ACCEPT")
			s.a.peer.Path, s.b.peer.Path = overlay.Direct, overlay.Direct
			s.setNodes(s.a, s.b)
			s.require(ways, with("forged remote pod to pod")...) // nothing tells it from the real one
		})
	}
}

// mustExchangeBothWays requires that the pod of node a gets an answer from outside.
func mustExchangeBothWays(t *testing.T, s *guardedSite, family int) {
	t.Helper()
	server := listen(t, s.private, []string{private4, private6}[family], 0)
	client := listen(t, s.a.pod, s.a.addr(family), 0)

	_, err := server.WriteToUDPAddrPort([]byte("x"), mustExchange(t, client, server))
	require.NoError(t, err)
	_, err = client.Read(make([]byte, 8))
	require.NoError(t, err)
}

func TestUnmasqueradedPodsReachHostPortsOfAClosedHost(t *testing.T) {
	t.Parallel()
	s := newGuardedSite(t, filter.Config{SkipMasquerade: true})
	s.mapPorts()
	s.a.both("", essentials+"-P INPUT DROP; -P FORWARD DROP")

	s.require(map[string]way{
		"pod":      {s.b.pod, s.b.addr(0), "192.0.2.1"},
		"stranger": {s.outside, outside4, "192.0.2.1"},
	}, "pod")
	mustExchangeBothWays(t, s, 0)
}

func TestAClosedHostAcceptsItsFormerTunnel(t *testing.T) {
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.a.both("", essentials+"-A INPUT -p udp --dport 4790 -j ACCEPT; -P INPUT DROP; -P FORWARD DROP")
	s.a.stop()

	tunnel, err := vxlan.New(vxlan.Config{NetNS: s.a.ns.Path(), Port: 4790})
	require.NoError(t, err)
	t.Cleanup(func() { _ = tunnel.Close() })
	s.a.run(tunnel, filter.Config{})
	s.a.peer.Tunnel = overlay.Parameters{Port: 4789, VNI: 5000} // it has not advertised the new port yet
	s.b.peer.Tunnel = s.a.peer.Tunnel
	s.setNodes(s.a, s.b)

	require.Contains(t, s.a.ns.Run("ip link"), "v5000p4789")
	s.require(map[string]way{"pod": {s.b.pod, s.b.addr(0), s.a.addr(0)}}, "pod")
}

// A plugin of another program names its links as it likes, and a stranger's link may begin like those of our pods.
func TestPodsAreKnownByTheirLinks(t *testing.T) {
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.a.both("", "-P FORWARD DROP")

	pod, stranger := rig.NewHost(t), rig.NewHost(t)
	s.a.ns.Veth("cali0123abc", pod, "eth0")
	s.a.ns.Veth("veth-wan", stranger, "eth0")
	s.a.ns.Up("cali0123abc")
	s.a.ns.Up("veth-wan", "203.0.113.1/24")
	s.a.ns.IP("route add 10.244.1.7 dev cali0123abc")
	pod.Up("eth0", "10.244.1.7/24")
	pod.Gateways("10.244.1.1")
	stranger.Up("eth0", "203.0.113.2/24", "10.244.1.8/32")
	stranger.Gateways("203.0.113.1")

	s.require(map[string]way{"pod": {pod, "10.244.1.7", private4}, "forged": {stranger, "10.244.1.8", private4}}, "pod")
}

// requireSameVerdicts waits until the same packets reach the node and, through host ports, its pod.
func (s *guardedSite) requireSameVerdicts() {
	s.t.Helper()
	ports := []int{22, 79, 80, 81, 443, 5999, 6000, 6007, 6008, 8080}
	ways := []way{
		{s.outside, outside4, "192.0.2.1"}, {s.outside, outside6, "2001:db8::1"},
		{s.outside, beyond4, "192.0.2.1"}, {s.outside, beyond6, "2001:db8::1"},
		{s.private, private4, "172.16.0.1"}, {s.private, private6, "fd16::1"},
	}

	rig.Retry(s.t, "the same verdicts", func() error {
		for _, w := range ways {
			for _, port := range ports {
				for _, kind := range []int{unix.SOCK_STREAM, unix.SOCK_DGRAM} {
					s.knock(w.from, w.source, w.at, kind, port, false)
					s.knock(w.from, w.source, w.at, kind, port, true)
				}
			}
		}
		if s.port > 29000 {
			s.port = 10000
		}

		ofNode, ofPod := seen(s.a.ns), seen(s.a.pod)
		if len(ofNode) == 0 || len(ofNode) == 2*len(ways)*len(ports) || !slices.Equal(ofNode, ofPod) {
			return fmt.Errorf("the node got %q, and the pod %q", ofNode, ofPod)
		}
		return nil
	})
}

func newMirrorSite(t *testing.T) *guardedSite {
	s := newGuardedSite(t, filter.Config{})
	s.a.ns.Exec(recorder, "nft", "-f", "-")
	s.mapPorts()
	return s
}

// likeUFW has chains for the user's rules, and rules that cannot be decoded but do not matter.
const likeUFW = essentials + "-N user; -N log; -N local; -A log -m limit --limit 3/min -j LOG; " +
	"-A local -m addrtype --dst-type LOCAL -j RETURN; -A local -m limit --limit 3/min -j log; -A local -j DROP; " +
	"-A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT; -A INPUT -p udp --sport 67 --dport 68 -j ACCEPT; " +
	"-A INPUT -j local; -A INPUT -j user; -A user -p tcp --dport 443 -j ACCEPT; -A user -s BEYOND -j DROP; " +
	"-A user -p tcp --dport 80 -m conntrack --ctstate NEW -j ACCEPT; -A user -i eth1 -p udp --dport 8080 -j ACCEPT; " +
	"-A user -p udp -m multiport --dports 22,6000:6007 -j ACCEPT; -A user -d SELF -p tcp --dport 81 -j ACCEPT; " +
	"-A user -s OUTSIDE -p tcp ! --dport 22:6000 -j ACCEPT; "

func TestAHostPortIsAsOpenAsAPortOfTheHost(t *testing.T) {
	t.Parallel()
	const native = `table inet host {
		set friends { type ipv4_addr . inet_service; flags interval; elements = { 198.51.100.0/28 . 79-80 }; }
		set banned { type ipv6_addr; elements = { 2001:db8:1::9 }; }
		chain web { ip saddr 192.0.2.8-192.0.2.10 drop; accept; }
		chain input {
			type filter hook input priority 10
			rt type 0 drop
			meta l4proto ipv6-icmp accept
			ip6 saddr @banned drop
			udp dport { 4789, 6000-6007 } accept
			ip saddr . tcp dport @friends accept
			tcp dport vmap { 22 : drop, 443 : jump web, 8080 : accept }
			iif eth1 tcp dport < 81 accept
			ip saddr 192.0.2.9 ip daddr 192.0.2.1 udp dport 81 accept
			ip saddr 172.16.0.0/12 udp dport 80 accept
			reject
		}
	}`

	for name, load := range map[string]func(*guardedSite){
		"iptables": func(s *guardedSite) {
			s.a.both("", likeUFW+"-P INPUT DROP; -P FORWARD DROP")
			s.a.ns.Run("ip6tables -I INPUT -m rt --rt-type 0 -j DROP")
			s.requireSameVerdicts()

			s.a.both("", "-D user -p tcp --dport 443 -j ACCEPT; -I user -s FAR -p udp -j ACCEPT")
			s.requireSameVerdicts()
			s.a.ns.Exec("iptables-save | iptables-restore && ip6tables-save | ip6tables-restore", "sh")
		},
		"iptables-legacy": func(s *guardedSite) {
			testenv.LegacyIPTables(s.t)
			s.a.both("", "-P FORWARD DROP")
			s.a.eventually("rules", func() bool { return len(s.a.backend.OpenedChains()) == 2 })
			s.a.both("-legacy", likeUFW+"-A INPUT -j REJECT")
		},
		"another table": func(s *guardedSite) {
			s.a.both("", "-P FORWARD DROP; -A INPUT -p udp --dport 6007 -j DROP")
			s.a.ns.Exec(native, "nft", "-f", "-")
		},
		"nftables": func(s *guardedSite) {
			s.a.ns.Exec(native+"\nadd chain inet host forward { type filter hook forward priority 0; policy drop; }",
				"nft", "-f", "-")
			s.requireSameVerdicts()

			s.a.stop() // the saved rules must do
			s.a.ns.Exec("delete table inet host\n"+s.a.ns.Run("nft list table inet host"), "nft", "-f", "-")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newMirrorSite(t)
			load(s)
			s.requireSameVerdicts()
			require.Empty(t, s.a.forwardFaults())
		})
	}
}

func TestAClosedHostAdmitsThousandsOfNodes(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	s := newGuardedSite(t, filter.Config{})
	s.mapPorts()
	s.a.stop()
	s.a.run(stateless{}, filter.Config{})
	s.a.both("", "-P INPUT DROP; -P FORWARD DROP")
	s.outside.IP("address add 198.18.20.2/32 dev lo", "address add 198.18.20.3/32 dev lo",
		"address add 10.20.1.9/32 dev lo", "address add 10.21.1.9/32 dev lo")

	topology := overlay.Topology{Self: &s.a.peer}
	for i := range 5000 { // no two have adjacent addresses
		topology.Peers = append(topology.Peers, overlay.Peer{
			Name: fmt.Sprint("far", i), Underlay: netip.AddrFrom4([4]byte{198, 18, byte(i / 100), byte(i % 100 * 2)}),
			PodCIDRs: []netip.Prefix{netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(1 + i/256), byte(i), 0}), 24)},
		})
	}
	require.NoError(t, s.a.backend.SetTopology(topology))

	ways := map[string]way{
		"node":         {s.outside, "198.18.20.2", s.a.addr(0)},
		"between them": {s.outside, "198.18.20.3", s.a.addr(0)},
		"their pod":    {s.outside, "10.20.1.9", s.a.addr(0)},
		"no pod":       {s.outside, "10.21.1.9", s.a.addr(0)},
	}
	s.require(ways, "node", "their pod")

	firstRule := func() string {
		_, rules, _ := strings.Cut(s.a.ns.Run("nft --handle --stateless list chain ip filter FORWARD"), "policy drop;\n")
		line, _, _ := strings.Cut(rules, "\n")
		require.Contains(t, line, "handle")
		return line
	}
	before := firstRule()
	topology.Peers[2001].Underlay = netip.MustParseAddr("198.18.20.3")
	require.NoError(t, s.a.backend.SetTopology(topology))
	s.require(ways, "between them", "their pod")
	require.Equal(t, before, firstRule(), "the other rules stay")
	require.Contains(t, s.a.ns.Run("iptables -S FORWARD"), "--src-range 198.18.20.3-198.18.20.4")
}
