package filter_test

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
)

const ownTable = "inet cnikit_overlay_cnikit"

// underlays has the addresses of the nodes 1, 2 and 3 in each family.
func underlays() map[string][3]string {
	return map[string][3]string{
		"IPv4": {"192.0.2.1", "192.0.2.2", "192.0.2.3"},
		"IPv6": {"2001:db8::1", "2001:db8::2", "2001:db8::3"},
	}
}

// newLooseSite returns a site with a third node in its topology, and without the kernel's reverse path filter.
func newLooseSite(t *testing.T, c filter.Config, addrs [3]string) *site {
	t.Helper()
	s, third := newSite(t, c), &node{peer: newPeer(3)}
	for i, n := range []*node{s.a, s.b, third} {
		n.peer.Underlay = netip.MustParseAddr(addrs[i])
	}
	for _, n := range []*node{s.a, s.b} {
		for _, link := range []string{"all", "default", "eth0", "pod"} {
			path := filepath.Join("/proc/sys/net/ipv4/conf", link, "rp_filter")
			require.NoError(t, n.ns.Do(func() error { return os.WriteFile(path, []byte("0"), 0) }))
		}
	}
	s.setNodes(s.a, s.b, third)
	return s
}

// plug returns a namespace behind a new link of the node. The link gets its settings before it is set up. The node
// is the gateway of the namespace, but does not have a route to it.
func (n *node) plug(name string, settings ...string) *rig.Host {
	n.t.Helper()
	ns := rig.NewHost(n.t)
	const mac = "02:00:00:00:00:07"
	n.ns.IP(fmt.Sprintf("link add %s address %s type veth peer name eth0 netns %s", name, mac, ns.Path()))
	n.ns.IP(append(settings, "link set "+name+" up")...)
	ns.IP("link set lo up", "link set eth0 up",
		"neighbor add 169.254.1.1 dev eth0 lladdr "+mac, "route add default via 169.254.1.1 dev eth0 onlink",
		"neighbor add fe80::1 dev eth0 lladdr "+mac, "route add default via fe80::1 dev eth0")
	return ns
}

// sendAs sends a packet of the tunnel with any source, and returns the socket of the pod for its content.
func sendAs(source string, from *rig.Host, to *node, at string) *net.UDPConn {
	t := to.t
	t.Helper()
	from.IP("address replace " + source + " dev lo nodad")
	to.eventually("local route", func() bool { // the kernel adds it later for IPv6
		return strings.Contains(from.Exec("", "ip", "route", "get", source), "local")
	})
	conn, there := listen(t, from, source, 0), listen(t, to.pod, to.addr(0), 0)
	packet := frame(to, 5000, there.LocalAddr().(*net.UDPAddr).Port, "sent")
	_, err := conn.WriteToUDP(packet, &net.UDPAddr{IP: net.ParseIP(at), Port: 4789})
	require.NoError(t, err)
	return there
}

// dropsAsOfPod waits until the node has counted one more packet of a pod.
func (n *node) dropsAsOfPod(what string, send func()) {
	n.t.Helper()
	count := func() uint64 {
		d, err := n.backend.Drops()
		require.NoError(n.t, err)
		return d.OfPods
	}
	before := count()
	send()
	n.eventually("drop of "+what, func() bool { return count() > before })
}

func receives(t *testing.T, there *net.UDPConn, what string) {
	t.Helper()
	_, err := there.Read(make([]byte, 16))
	require.NoError(t, err, what)
}

// uplinks returns the names in the set of the kernel.
func (n *node) uplinks() (names []string) {
	listed := n.ns.Run("nft list set " + ownTable + " uplinks")
	for _, match := range regexp.MustCompile(`"(.+?)"`).FindAllStringSubmatch(listed, -1) {
		names = append(names, match[1])
	}
	return testenv.WithoutFallbackTunnels(names)
}

func TestPodsOfAnyPluginCannotForgeTheAddressOfANode(t *testing.T) {
	for family, addrs := range underlays() {
		t.Run(family, func(t *testing.T) {
			s := newLooseSite(t, filter.Config{}, addrs)
			routed := func(name string) *rig.Host {
				return s.a.plug(name, "link set "+name+" alias any:cnikit:"+name+":eth0")
			}
			bridged := func(name string) *rig.Host {
				bridge := "br-" + name
				return s.a.plug(name, "link add "+bridge+" up address 02:00:00:00:00:07 type bridge",
					"link set "+name+" alias any:cnikit:"+name+":eth0", "link set "+name+" master "+bridge)
			}
			pods := map[string]*rig.Host{"routed": routed("known1"), "bridged": bridged("known2")}
			pods["unmarked, with a gateway"] = s.a.pod
			s.a.pod.IP("address add fe80::2/64 dev eth0 nodad") // the source of its neighbor solicitations
			s.a.settled()
			s.a.stop()
			pods["routed, without the agent"], pods["bridged, without the agent"] = routed("new1"), bridged("new2")
			s.a.eventually("bridges", func() bool { return !strings.Contains(s.a.ns.Run("ip link"), "NO-CARRIER") })
			for name, pod := range pods {
				s.a.dropsAsOfPod(name+" to its node", func() { sendAs(addrs[2], pod, s.a, addrs[0]) })
				s.a.dropsAsOfPod(name+" to another node", func() { sendAs(addrs[2], pod, s.b, addrs[1]) })
			}
		})
	}
}

// The pod's node takes the packet for one to a pod, and the other node receives it on its uplink.
func TestPodsDoNotReachTheTunnelAtAGatewayOnADirectPath(t *testing.T) {
	addrs := underlays()["IPv4"]
	s := newLooseSite(t, filter.Config{}, addrs)
	s.a.peer.Path, s.b.peer.Path = overlay.Direct, overlay.Direct
	s.setNodes(s.a, s.b, &node{peer: newPeer(3)})
	s.b.dropsAsOfPod("a packet to the gateway", func() { sendAs(addrs[2], s.a.pod, s.b, "10.244.2.1") })
}

// Node 3 is behind another veth of node 1, which does not have an address. Node 1 forwards its packets to node 2.
func TestPacketsOfNodesPassOnAnyUplink(t *testing.T) {
	testenv.Long(t)
	for family, addrs := range underlays() {
		t.Run(family, func(t *testing.T) {
			s := newLooseSite(t, filter.Config{}, addrs)
			passes := func(third *rig.Host, what string) {
				s.a.eventually("link", func() bool { return !strings.Contains(s.a.ns.Run("ip link"), "NO-CARRIER") })
				receives(t, sendAs(addrs[2], third, s.a, addrs[0]), what+", to the node")
				receives(t, sendAs(addrs[2], third, s.b, addrs[1]), what+", through the node")
			}
			asymmetric := s.a.plug("second")
			s.a.eventually("new uplink", func() bool { return len(s.a.uplinks()) == 3 })
			s.a.stop()
			passes(asymmetric, "the route back leads through another link")

			late := s.a.plug("third")
			s.a.ns.IP("route add " + addrs[2] + " dev third")
			passes(late, "the link is newer than the agent")
		})
	}
}

func TestUplinksFollowTheHostWithoutNewRules(t *testing.T) {
	n := newSite(t, filter.Config{Inside: []string{"named"}}).a
	handles := func() string { return n.ns.Run("nft -a list chain " + ownTable + " tunnel_input") }
	expect := func(want string) {
		n.eventually("uplinks "+want, func() bool {
			names := n.uplinks()
			slices.Sort(names)
			return strings.Join(names, " ") == want
		})
	}
	before := handles()
	n.plug("named")
	n.plug("marked", "link set marked alias any:cnikit:c:eth0")
	n.plug("foreign", "link set foreign alias any:other:c:eth0")
	n.plug("gateway", "address add 10.244.1.1/32 dev gateway")
	n.plug("port", "link add switch up type bridge", "link set port master switch")
	n.ns.IP("link add empty up type bridge", "link add off type veth peer name numbered",
		"address add 203.0.113.1/24 dev numbered", "link add limit up type ifb")
	expect("eth0 foreign lo numbered switch")
	n.ns.IP("link set marked master switch", "link del foreign")
	expect("eth0 lo numbered")
	n.ns.Run("nft flush set " + ownTable + " uplinks; nft add element " + ownTable + " uplinks { gateway }")
	expect("eth0 lo numbered")
	require.Equal(t, before, handles())
}

// The released table has the same chains, but neither the sets of uplinks nor their rules, nor the early accepts.
func TestAReleasedTableIsTakenOver(t *testing.T) {
	s := newSite(t, filter.Config{})
	want := s.b.ruleset()
	s.b.stop()
	newer := regexp.MustCompile(`(?s:\tset \w*uplinks \{.*?\n\t\}\n)|.*(uplinks|gateway|other ports|from eth0).*\n`)
	released := newer.ReplaceAllString(want, "")
	s.b.ns.Exec("flush ruleset\n"+released, "nft", "-f", "-")
	s.b.start(filter.Config{})
	s.setNodes(s.a, s.b)
	require.ElementsMatch(t, strings.Split(want, "\n"), strings.Split(s.b.ruleset(), "\n"))
	require.True(t, s.passes(s.a.ns, s.b, "192.0.2.2"))
}
