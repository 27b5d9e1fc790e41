package overlaytest

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay"
)

// The kit avoids the values that a backend may assume: an MTU of 1500, an uplink eth0, and Pod CIDRs of /24 and /64.
const (
	underlayMTU = 1460
	podLink     = "eth0"
)

// A family is 4 or 6. Its methods are the address plan of the kit.
type family int

const (
	ipv4 family = 4
	ipv6 family = 6
)

// address returns the address with this number on the underlay.
func (f family) address(n int) netip.Prefix { return f.prefix("192.0.2.%d/24", "2001:db8::%d/64", n) }

// podCIDR returns the Pod CIDR with this number.
func (f family) podCIDR(n int) netip.Prefix { return f.prefix("10.1.%d.0/25", "fd00:1:%d::/80", n) }

func (f family) prefix(format4, format6 string, n int) netip.Prefix {
	if f == ipv6 {
		return netip.MustParsePrefix(fmt.Sprintf(format6, n))
	}
	return netip.MustParsePrefix(fmt.Sprintf(format4, n))
}

func gatewayOf(cidr netip.Prefix) netip.Addr { return cidr.Addr().Next() }
func podOf(cidr netip.Prefix) netip.Addr     { return cidr.Addr().Next().Next() }

// A namespace is a network namespace with a connection to its kernel.
type namespace struct {
	caseEnv
	ns   *cnitest.Namespace
	conn *nl.Conn
}

// newNamespace returns a namespace that ends with the test.
func newNamespace(e caseEnv) *namespace {
	ns, err := cnitest.NewNamespace()
	e.must(err, "create a namespace")
	e.Cleanup(func() { _ = ns.Remove() })

	handle, err := netns.Open(ns.Path())
	e.must(err, "open a namespace")
	e.Cleanup(func() { _ = handle.Close() })

	conn, err := nl.OpenIn(handle)
	e.must(err, "connect to the kernel")
	e.Cleanup(conn.Close)

	return &namespace{caseEnv: e, ns: ns, conn: conn}
}

func (s *namespace) setSysctl(key, value string) {
	_, err := s.conn.SetSysctl(key, value)
	s.must(err, "prepare a namespace")
}

func (s *namespace) link(name string) netlink.Link {
	link, err := s.conn.Link(name)
	s.must(err, "find a link")
	return link
}

func (s *namespace) addAddress(link string, a netip.Prefix) {
	addr := &netlink.Addr{IPNet: inet.IPNet(a), Flags: unix.IFA_F_NODAD}
	s.must(s.conn.ReplaceAddr(s.link(link), addr), "add an address")
}

func (s *namespace) deleteAddress(link string, a netip.Prefix) {
	s.must(s.conn.DelAddr(s.link(link), &netlink.Addr{IPNet: inet.IPNet(a)}), "delete an address")
}

// state returns the kernel state without the values that change when an object is recreated: the MAC addresses of
// links, link-local addresses with their routes, and nftables handles.
func (s *namespace) state() cnitest.State {
	all, err := s.ns.State()
	s.must(err, "read the state")

	var state cnitest.State
	for _, line := range all {
		words := strings.Fields(line)
		for _, volatile := range [][2]string{{"link", "mac"}, {"nft", "handle"}} {
			if i := slices.Index(words, volatile[1]); words[0] == volatile[0] && i >= 0 {
				words = slices.Delete(words, i, min(i+2, len(words)))
			}
		}
		if !isIPv6Autoconf(line) && !isLegacyBroadcast(words) {
			state = append(state, strings.Join(words, " "))
		}
	}

	slices.Sort(state)
	return state
}

// isLegacyBroadcast reports whether a state line is the broadcast route that Linux before 5.14 adds for the first
// address of a Pod CIDR. A backend may remove it, because it shadows the tunnel address.
func isLegacyBroadcast(words []string) bool {
	return len(words) > 2 && words[0] == "route" && strings.HasSuffix(words[2], ".0/32") &&
		strings.Contains(strings.Join(words, " "), " type 3 table 255 ")
}

// isIPv6Autoconf reports whether a state or monitor line is an address or a route that IPv6 gives every link.
func isIPv6Autoconf(line string) bool {
	return strings.HasPrefix(line, "addr fe80:") || strings.Contains(line, "ipv6 fe80:") ||
		strings.Contains(line, "ipv6 ff00::")
}

// differs returns the difference between an expected state and the present one.
func (s *namespace) differs(want cnitest.State) error {
	if diff := want.Diff(s.state()); diff != "" {
		return fmt.Errorf("the node has missing (-) or extra (+) state:\n%s", diff)
	}
	return nil
}

// A node is a member of the network with one pod, which has an address in each Pod CIDR of the node.
type node struct {
	*namespace
	pod *namespace

	host      Host
	uid       string
	addresses []netip.Prefix
	podCIDRs  []netip.Prefix

	tunnel overlay.Parameters // as advertised
	data   map[string]string  // likewise
	agent  *agent             // nil while it does not run
}

// newNode returns a node with a pod. It forwards packets, as it does after a plugin has attached a pod.
func newNode(e caseEnv, underlay *cnitest.Underlay, number int, families []family) *node {
	name := fmt.Sprintf("node-%c", 'a'+number-1)
	n := &node{namespace: newNamespace(e), pod: newNamespace(e), uid: "uid-" + name}
	uplink, inside := fmt.Sprint("ens", number), fmt.Sprint("pod", number)
	n.host = Host{Name: name, NetNS: n.ns.Path(), Uplink: uplink, Inside: inside, Dir: e.TempDir()}

	n.setSysctl("net/ipv4/ip_forward", "1")
	if slices.Contains(families, ipv6) {
		n.setSysctl("net/ipv6/conf/all/forwarding", "1")
		// A tentative address cannot be the source of neighbor solicitations.
		n.setSysctl("net/ipv6/conf/default/accept_dad", "0")
		n.pod.setSysctl("net/ipv6/conf/default/accept_dad", "0")
	}

	e.must(underlay.Join(e.Context(), n.ns, uplink, families[0].address(number)), "build the network")
	if slices.Contains(families, ipv6) { // the source of neighbor solicitations for forwarded packets
		n.addAddress(uplink, netip.MustParsePrefix(fmt.Sprintf("fe80::%d/64", number)))
	}

	attrs := netlink.NewLinkAttrs()
	attrs.Name, attrs.MTU = inside, underlayMTU
	pair := &netlink.Veth{LinkAttrs: attrs, PeerName: podLink, PeerNamespace: netlink.NsFd(n.pod.conn.NS().Fd())}
	e.must(n.conn.AddLink(pair), "attach a pod")
	if slices.Contains(families, ipv6) { // a link that has just come up can lose the first neighbor solicitation
		n.setSysctl("net/ipv6/neigh/"+uplink+"/retrans_time_ms", "50")
		n.setSysctl("net/ipv6/neigh/"+inside+"/retrans_time_ms", "50")
		n.pod.setSysctl("net/ipv6/neigh/"+podLink+"/retrans_time_ms", "50")
	}
	e.must(n.conn.SetUp(n.link(inside)), "attach a pod")
	e.must(n.pod.conn.SetUp(n.pod.link(podLink)), "attach a pod")

	n.renumber(number, families)
	for _, f := range families {
		cidr := f.podCIDR(number)
		n.addPodCIDR(cidr)
		e.must(n.pod.conn.AddRoute(&netlink.Route{Gw: gatewayOf(cidr).AsSlice()}), "attach a pod")
	}
	return n
}

// renumber replaces the addresses of the node.
func (n *node) renumber(number int, families []family) {
	for _, a := range n.addresses {
		n.deleteAddress(n.host.Uplink, a)
	}

	n.addresses = nil
	for _, f := range families {
		n.addAddress(n.host.Uplink, f.address(number))
		n.addresses = append(n.addresses, f.address(number))
	}
}

// addPodCIDR gives the node a Pod CIDR, with its gateway and a pod IP.
func (n *node) addPodCIDR(cidr netip.Prefix) {
	n.addAddress(n.host.Inside, netip.PrefixFrom(gatewayOf(cidr), cidr.Bits()))
	n.pod.addAddress(podLink, netip.PrefixFrom(podOf(cidr), cidr.Bits()))
	n.podCIDRs = append(n.podCIDRs, cidr)
}

// removePodCIDR undoes addPodCIDR.
func (n *node) removePodCIDR(cidr netip.Prefix) {
	n.deleteAddress(n.host.Inside, netip.PrefixFrom(gatewayOf(cidr), cidr.Bits()))
	n.pod.deleteAddress(podLink, netip.PrefixFrom(podOf(cidr), cidr.Bits()))
	n.podCIDRs = slices.DeleteFunc(n.podCIDRs, func(p netip.Prefix) bool { return p == cidr })
}

// listing returns the node as a source delivers it.
func (n *node) listing() overlay.Node {
	l := overlay.Node{Name: n.host.Name, UID: n.uid, Tunnel: n.tunnel.String(), Data: n.data}
	for _, a := range n.addresses {
		l.Addresses = append(l.Addresses, a.Addr().String())
	}
	for _, cidr := range n.podCIDRs {
		l.PodCIDRs = append(l.PodCIDRs, cidr.String())
	}
	return l
}

// topology returns the network from the point of view of the node.
func (n *node) topology(nodes []overlay.Node) overlay.Topology {
	return overlay.Plan(nodes, overlay.Local{NodeName: n.host.Name, Underlay: n.addresses}, overlay.Policy{})
}
