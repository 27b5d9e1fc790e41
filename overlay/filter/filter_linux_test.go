package filter_test

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// site has two nodes with a pod each, and a host outside of the cluster, on one underlay.
// The host has routes to the pods.
type site struct {
	t       *testing.T
	a, b    *node
	outside *rig.Host
}

type node struct {
	t       *testing.T
	peer    overlay.Peer
	ns, pod *rig.Host
	backend *filter.Backend
	engine  *reconcile.Engine
	stop    func()
	holdFor time.Duration // of the next engine
}

const (
	outside4, outside6 = "192.0.2.9", "2001:db8::9"
	beyond4, beyond6   = "198.51.100.9", "2001:db8:1::9" // other addresses of the host outside
)

func newSite(t *testing.T, c filter.Config) *site {
	t.Helper()
	testenv.Kernel(t, testenv.Veth, testenv.Bridge, testenv.VXLAN)
	wire, _ := rig.NewUnderlay(t, 1500)
	join := func(ns *rig.Host, number int) {
		ns.Join(wire, fmt.Sprintf("192.0.2.%d/24", number), fmt.Sprintf("2001:db8::%d/64", number),
			fmt.Sprintf("fe80::%d/64", number))
	}
	s := &site{t: t, a: newNode(t, 1), b: newNode(t, 2), outside: rig.NewHost(t)}
	join(s.outside, 9)
	s.outside.IP("address add "+beyond4+"/32 dev lo", "address add "+beyond6+"/128 dev lo nodad")
	for i, n := range []*node{s.a, s.b} {
		join(n.ns, i+1)
		n.addPod()
		n.ns.IP("route add default via "+outside4, "route add default via "+outside6)
		s.outside.IP(fmt.Sprintf("route add 10.244.%d.0/24 via 192.0.2.%d", i+1, i+1),
			fmt.Sprintf("route add fd00:%d::/64 via 2001:db8::%d", i+1, i+1))
		n.start(c)
	}
	s.setNodes(s.a, s.b)
	return s
}

func newNode(t *testing.T, number int) *node {
	return &node{t: t, ns: rig.NewHost(t), pod: rig.NewHost(t), peer: newPeer(number)}
}

func newPeer(number int) overlay.Peer {
	uid := fmt.Sprint("uid-", number)
	return overlay.Peer{
		Name: fmt.Sprint("node", number), UID: uid, MAC: overlay.TunnelMAC(uid),
		Underlay: netip.AddrFrom4([4]byte{192, 0, 2, byte(number)}),
		PodCIDRs: []netip.Prefix{
			netip.MustParsePrefix(fmt.Sprintf("10.244.%d.0/24", number)),
			netip.MustParsePrefix(fmt.Sprintf("fd00:%d::/64", number)),
		},
	}
}

// addr returns the address of the node's pod.
func (n *node) addr(family int) string { return n.peer.PodCIDRs[family].Addr().Next().Next().String() }

func (n *node) addPod() {
	n.t.Helper()
	n.ns.IP("link add pod type veth peer name eth0 netns "+n.pod.Path(), "link set pod addrgenmode none up",
		"address add fe80::1/64 dev pod nodad")
	n.pod.IP("link set eth0 addrgenmode none up")
	for i, cidr := range n.peer.PodCIDRs {
		gateway, option := cidr.Addr().Next(), []string{"", " nodad"}[i]
		n.ns.IP(fmt.Sprintf("address add %v/%d dev pod", gateway, cidr.Bits()) + option)
		n.pod.IP(fmt.Sprintf("address add %s/%d dev eth0", n.addr(i), cidr.Bits())+option,
			fmt.Sprintf("route add default via %v", gateway))
	}
}

// start runs a backend in the node's namespace. Its engine observes the state only after events.
func (n *node) start(c filter.Config) {
	n.t.Helper()
	tunnel, err := vxlan.New(vxlan.Config{NetNS: n.ns.Path(), Linger: c.Linger})
	require.NoError(n.t, err)
	n.t.Cleanup(func() { _ = tunnel.Close() })
	n.run(tunnel, c)
}

// run is start for any backend.
func (n *node) run(b overlay.Backend, c filter.Config) {
	n.t.Helper()
	c.NetNS = n.ns.Path()
	var err error
	n.backend, err = filter.New(b, c)
	require.NoError(n.t, err)
	options := reconcile.Options{Targets: n.backend.Targets(), BackoffMin: 5 * time.Millisecond, HoldFor: n.holdFor}
	n.engine, n.stop = rig.Start(n.t, options, n.backend.Watch)
}

// setNodes sets the topology of both nodes to these nodes.
func (s *site) setNodes(nodes ...*node) {
	s.t.Helper()
	for _, n := range []*node{s.a, s.b} {
		topology := overlay.Topology{Self: &n.peer}
		for _, peer := range nodes {
			if peer != n {
				topology.Peers = append(topology.Peers, peer.peer)
			}
		}
		require.NoError(s.t, n.backend.SetTopology(topology))
	}
	s.a.settled()
	s.b.settled()
}

func (n *node) settled() {
	n.t.Helper()
	n.eventually("convergence", func() bool {
		plan, err := n.engine.Plan(context.Background())
		return err == nil && plan.Empty()
	})
}

func (n *node) eventually(event string, done func() bool) {
	n.t.Helper()
	for deadline := time.Now().Add(rig.Patience); !done(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			n.t.Fatalf("no %s; %+v\n%s", event, n.engine.Status(), n.ruleset())
		}
	}
}

// listen opens a UDP socket in a namespace.
func listen(t *testing.T, ns *rig.Host, addr string, port int) (conn *net.UDPConn) {
	t.Helper()
	require.NoError(t, ns.Do(func() (err error) {
		conn, err = net.ListenUDP("udp", &net.UDPAddr{IP: net.ParseIP(addr), Port: port})
		return err
	}))
	t.Cleanup(func() { _ = conn.Close() })
	require.NoError(t, conn.SetDeadline(time.Now().Add(rig.Patience)))
	return conn
}

func send(t *testing.T, from *rig.Host, to string, port int, data []byte) {
	t.Helper()
	conn := listen(t, from, "", 0)
	_, err := conn.WriteToUDP(data, &net.UDPAddr{IP: net.ParseIP(to), Port: port})
	require.NoError(t, err)
}

// source returns the source address of a datagram.
func source(t *testing.T, from, to *rig.Host, addr string) string {
	t.Helper()
	there := listen(t, to, addr, 0)
	send(t, from, addr, there.LocalAddr().(*net.UDPAddr).Port, []byte("x"))
	_, sender, err := there.ReadFromUDPAddrPort(make([]byte, 8))
	require.NoError(t, err)
	return sender.Addr().Unmap().String()
}

// sources returns the source addresses of datagrams to the host outside, to its other addresses, and to the pod of
// the other node.
func (s *site) sources() (seen []string) {
	s.t.Helper()
	for _, addr := range []string{outside4, outside6, beyond4, beyond6} {
		seen = append(seen, source(s.t, s.a.pod, s.outside, addr))
	}
	return append(seen, source(s.t, s.a.pod, s.b.pod, s.b.addr(0)), source(s.t, s.a.pod, s.b.pod, s.b.addr(1)))
}

func TestPodsLeaveTheClusterWithTheAddressOfTheNode(t *testing.T) {
	beyond := []netip.Prefix{
		netip.MustParsePrefix("198.51.100.0/24"), netip.MustParsePrefix("198.51.100.0/25"),
		netip.MustParsePrefix("2001:db8:1::/48"),
	}
	const node4, node6, pod4, pod6 = "192.0.2.1", "2001:db8::1", "10.244.1.2", "fd00:1::2"
	for name, test := range map[string]struct {
		config filter.Config
		want   []string
	}{
		"default":         {filter.Config{}, []string{node4, node6, node4, node6, pod4, pod6}},
		"source kept":     {filter.Config{KeepSource: beyond}, []string{node4, node6, pod4, pod6, pod4, pod6}},
		"no masquerading": {filter.Config{SkipMasquerade: true}, []string{pod4, pod6, pod4, pod6, pod4, pod6}},
	} {
		t.Run(name, func(t *testing.T) { require.Equal(t, test.want, newSite(t, test.config).sources()) })
	}
}

// frame returns a datagram to a pod in a packet of the tunnel.
func frame(to *node, vni uint32, port int, payload string) []byte {
	header := []byte{0x45, 0, 0, byte(28 + len(payload)), 0, 0, 0x40, 0, 64, unix.IPPROTO_UDP, 0, 0, 10, 244, 1, 77}
	header = append(header, netip.MustParseAddr(to.addr(0)).AsSlice()...)
	binary.BigEndian.PutUint16(header[10:], inet.Checksum(header))
	udp := binary.BigEndian.AppendUint16([]byte{0x30, 0x39}, uint16(port))
	udp = binary.BigEndian.AppendUint16(udp, uint16(8+len(payload)))
	vxlan := binary.BigEndian.AppendUint32([]byte{8, 0, 0, 0}, vni<<8)
	return slices.Concat(vxlan, to.peer.MAC[:], []byte{2, 0, 0, 0, 0, 9, 8, 0}, header, udp, []byte{0, 0}, []byte(payload))
}

// forge makes a sender put a frame on the wire, and returns the socket of the pod for it.
func (s *site) forge(sender *rig.Host, to *node, at string) (there *net.UDPConn, port int) {
	s.t.Helper()
	there = listen(s.t, to.pod, to.addr(0), 0)
	port = there.LocalAddr().(*net.UDPAddr).Port
	send(s.t, sender, at, cmp.Or(to.peer.Tunnel.Port, 4789), frame(to, 5000, port, "forged"))
	return there, port
}

// passes is arrives for a frame that must arrive. It waits for the frame itself, which a later datagram could overtake.
func (s *site) passes(sender *rig.Host, to *node, at string) bool {
	s.t.Helper()
	there, _ := s.forge(sender, to, at)
	buf := make([]byte, 16)
	n, err := there.Read(buf)
	return err == nil && string(buf[:n]) == "forged"
}

// arrives reports whether a pod receives a frame that a sender puts on the wire. A later datagram from the pod through
// the other node ends the wait.
func (s *site) arrives(sender *rig.Host, to *node, at string) bool {
	s.t.Helper()
	there, port := s.forge(sender, to, at)
	from := s.a
	if to == s.a {
		from = s.b
	}
	send(s.t, from.pod, to.addr(0), port, []byte("right"))
	buf := make([]byte, 16)
	n, err := there.Read(buf)
	require.NoError(s.t, err)
	return string(buf[:n]) == "forged"
}

func TestOnlyNodesReachTheTunnel(t *testing.T) {
	s := newSite(t, filter.Config{Inside: []string{"pod", "cnikit.5000"}})
	require.False(t, s.arrives(s.outside, s.b, "192.0.2.2"), "from outside")
	require.True(t, s.passes(s.a.ns, s.b, "192.0.2.2"), "from a node")
	open := newSite(t, filter.Config{SkipSources: true})
	require.True(t, open.passes(open.outside, open.b, "192.0.2.2"), "from outside, without the filter")
	for name, at := range map[string]string{
		"another node": "192.0.2.2", "its gateway": "10.244.2.1", "its tunnel address": "10.244.2.0",
	} {
		require.False(t, s.arrives(s.a.pod, s.b, at), "from a pod to %s", name)
		require.False(t, open.arrives(open.a.pod, open.b, at), "from a pod to %s, without the filter", name)
	}
	for _, at := range []string{"192.0.2.1", "10.244.1.1"} {
		require.False(t, s.arrives(s.a.pod, s.a, at), "from a pod to its own node")
	}
}

// A pod can use the port, but not for packets to nodes. Other networks can use it, too.
func TestThePortOfTheTunnelIsOpenToOthers(t *testing.T) {
	s := newSite(t, filter.Config{Inside: []string{"pod", "cnikit.5000"}})
	pod := listen(t, s.b.pod, "", 4789)
	for family := range 2 {
		send(t, s.a.pod, s.b.addr(family), 4789, []byte("x"))
		_, err := pod.Read(make([]byte, 8))
		require.NoError(t, err)
	}
	s.b.ns.IP("link add other type vxlan id 42 dstport 4789 dev eth0",
		"link set other address "+s.b.peer.MAC.String()+" up")
	there := listen(t, s.b.pod, "", 0)
	send(t, s.outside, "192.0.2.2", 4789, frame(s.b, 42, there.LocalAddr().(*net.UDPAddr).Port, "x"))
	_, err := there.Read(make([]byte, 8))
	require.NoError(t, err)
}

func TestPodsDoNotSendTunnelPacketsOutside(t *testing.T) {
	s := newSite(t, filter.Config{})
	for _, addr := range []string{outside4, outside6} {
		tunnel, other := listen(t, s.outside, addr, 4789), listen(t, s.outside, addr, 4790)
		send(t, s.a.pod, addr, 4789, frame(s.b, 5000, 9, "x"))
		irregular := frame(s.b, 5000, 9, "x")
		irregular[7] = 1 // the reserved byte after the VNI, which a receiver may ignore
		send(t, s.a.pod, addr, 4789, irregular)
		send(t, s.a.pod, addr, 4790, []byte("x"))
		_, err := other.Read(make([]byte, 8))
		require.NoError(t, err)
		send(t, s.a.ns, addr, 4789, []byte("node"))
		buf := make([]byte, 8)
		n, err := tunnel.Read(buf)
		require.NoError(t, err)
		require.Equal(t, "node", string(buf[:n]))
	}
}

// tracked returns the number of entries for the tunnel.
func (n *node) tracked() (count int) {
	n.t.Helper()
	require.NoError(n.t, n.ns.Do(func() error {
		return conntrack.Delete(nil, func(f conntrack.Flow) bool {
			if f.Orig.Dst.Port() == 4789 {
				count++
			}
			return false
		})
	}))
	return count
}

func TestPacketsOfTheTunnelAreNotTracked(t *testing.T) {
	s := newSite(t, filter.Config{})
	table := "inet cnikit_overlay_cnikit"
	s.sources()
	require.Zero(t, s.a.tracked()+s.b.tracked())
	s.a.stop()
	s.b.stop()
	s.a.ns.Exec("", "nft", "flush chain "+table+" output")
	s.b.ns.Exec("", "nft", "flush chain "+table+" prerouting")
	s.sources()
	require.NotZero(t, s.a.tracked())
	require.NotZero(t, s.b.tracked())
}

func (n *node) ruleset() string { return n.ns.Exec("", "nft", "list", "ruleset") }

// The table of another program is never changed.
func TestRulesAreRepairedAndRemoved(t *testing.T) {
	s := newSite(t, filter.Config{})
	want, foreign := s.a.ruleset(), "table inet cnikit_overlay {\n\tchain input {\n\t}\n}\n"
	s.a.ns.Exec(foreign, "nft", "-f", "-")
	for _, damage := range []string{
		"flush table TABLE", "delete table TABLE", "flush set TABLE blocks4", "delete element TABLE peers4 { 192.0.2.2 }",
		"add element TABLE peers4 { 192.0.2.9 }", "add element TABLE pods4 { 192.0.2.7-192.0.2.9, 255.0.0.0/8 }",
		"flush chain TABLE last_postrouting", "insert rule TABLE input drop",
	} {
		s.a.ns.Exec("", "nft", strings.ReplaceAll(damage, "TABLE", "inet cnikit_overlay_cnikit"))
		s.a.eventually(damage, func() bool { return strings.Contains(s.a.ruleset(), want) })
	}
	s.a.stop()
	require.NoError(t, s.a.backend.Cleanup(t.Context()))
	require.Equal(t, foreign, s.a.ruleset())
	require.NoError(t, s.a.backend.Cleanup(t.Context()), "again")
}

// The program ends and restarts, first without and then with a topology, and with another configuration.
func TestRulesOutliveTheProgram(t *testing.T) {
	s := newSite(t, filter.Config{})
	want := s.b.ruleset()
	s.b.stop()
	require.Equal(t, want, s.b.ruleset())
	s.b.start(filter.Config{})
	s.b.settled()
	require.Equal(t, want, s.b.ruleset())
	require.True(t, s.passes(s.a.ns, s.b, "192.0.2.2"))
	s.setNodes(s.a, s.b)
	require.Equal(t, want, s.b.ruleset())
	s.b.stop()
	s.b.start(filter.Config{SkipMasquerade: true, SkipSources: true})
	s.setNodes(s.a, s.b)
	require.NotContains(t, s.b.ruleset(), "masquerade\n")
	require.True(t, s.passes(s.outside, s.b, "192.0.2.2"))
}

func TestPlanTellsAMissingTableFromADamagedOne(t *testing.T) {
	n := newSite(t, filter.Config{}).b
	n.stop()

	for _, step := range []struct{ command, want string }{
		{"flush table inet cnikit_overlay_cnikit", " is damaged => "},
		{"flush ruleset", " is missing => "},
	} {
		n.ns.Exec("", "nft", step.command)
		plan, err := n.engine.Plan(t.Context())
		require.NoError(t, err)
		require.Contains(t, plan.String(), step.want)
	}
}

// Before the first topology, and after a list that lacks most nodes, no additional packets are filtered.
func TestNothingIsFilteredWithoutACompleteTopology(t *testing.T) {
	s := newSite(t, filter.Config{})
	s.b.stop()
	s.b.holdFor = time.Hour // a busy machine may take longer than the default
	s.b.start(filter.Config{})
	others := []*node{s.a, s.b}
	for i := range 9 {
		others = append(others, &node{peer: newPeer(20 + i)})
	}
	s.setNodes(others...)
	require.NoError(t, s.b.backend.SetTopology(overlay.Topology{Self: &s.b.peer}))
	plan, err := s.b.engine.Plan(t.Context())
	require.NoError(t, err)
	require.Contains(t, plan.String(), "- peers 192.0.2.1 (held)")
	require.True(t, s.passes(s.a.ns, s.b, "192.0.2.2"))

	s.b.stop()
	s.b.ns.Exec("", "nft", "flush ruleset")
	s.b.start(filter.Config{})
	require.NoError(t, s.b.backend.SetTopology(overlay.Topology{Peers: []overlay.Peer{s.a.peer}}))
	s.b.settled()
	require.Empty(t, s.b.ruleset())
}

func TestALocalNodeThatTheBackendRefusesChangesNoRule(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{})
	want := s.a.ruleset()

	for name, spoil := range map[string]func(*overlay.Peer){
		"no Pod CIDRs": func(p *overlay.Peer) { p.PodCIDRs = nil },
		"a mapped Pod CIDR": func(p *overlay.Peer) {
			p.PodCIDRs = []netip.Prefix{netip.MustParsePrefix("::ffff:10.244.1.0/120")}
		},
		"no IP":       func(p *overlay.Peer) { p.Underlay = netip.Addr{} },
		"a mapped IP": func(p *overlay.Peer) { p.Underlay = netip.MustParseAddr("::ffff:192.0.2.1") },
	} {
		self := s.a.peer
		spoil(&self)
		require.Error(t, s.a.backend.SetTopology(overlay.Topology{Self: &self, Peers: []overlay.Peer{s.b.peer}}), name)
		s.a.settled()
		require.Equal(t, want, s.a.ruleset(), name)
	}
}

// A Pod CIDR that grows replaces the earlier one.
func TestPodCIDRsChange(t *testing.T) {
	s := newSite(t, filter.Config{})
	for _, cidr := range []string{"10.244.2.0/23", "10.244.2.0/25", "10.244.2.0/24", "10.244.2.64/26", "10.244.2.0/23"} {
		s.b.peer.PodCIDRs = []netip.Prefix{netip.MustParsePrefix(cidr), s.b.peer.PodCIDRs[1]}
		s.setNodes(s.a, s.b)
		require.Contains(t, s.a.ruleset(), strings.TrimSuffix(cidr, "/24"), "a block has the length of the own Pod CIDR")
		if s.b.addr(0) == "10.244.2.2" {
			require.Equal(t, []string{"192.0.2.1", "2001:db8::1", "192.0.2.1", "2001:db8::1", "10.244.1.2", "fd00:1::2"},
				s.sources())
			require.Equal(t, "10.244.2.2", source(t, s.b.pod, s.a.pod, s.a.addr(0)))
		}
	}
}

func TestValidate(t *testing.T) {
	_, err := filter.New(nil, filter.Config{
		Network: strings.Repeat("n", 201), Inside: []string{"a/b"}, KeepSource: []netip.Prefix{{}},
	})
	for _, key := range []string{"network=nnn", `inside="a/b": `, "keepSource=invalid Prefix: "} {
		require.ErrorContains(t, err, key)
	}
}
