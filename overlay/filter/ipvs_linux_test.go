package filter_test

import (
	"encoding/binary"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/filter"
)

func TestIPVSInGuests(t *testing.T) {
	kernels := guest.Kernels(t)
	if testenv.Scale(t, 1) > 1 {
		kernels = append(kernels, guest.Oldest)
	}
	for _, kernel := range kernels {
		t.Run(kernel, func(t *testing.T) {
			guest.Test(t, "^TestAVirtualService", guest.Options{Kernel: kernel, Host: true})
		})
	}
}

// These are commands of linux/ip_vs.h.
const (
	addService    = 1
	deleteService = 3
	addBackend    = 5
)

// ipvs runs a command for a virtual service, with more attributes if it needs them.
func (n *node) ipvs(command byte, protocol uint16, address string, more ...byte) {
	n.t.Helper()
	at, family := netip.MustParseAddrPort(address), uint16(unix.AF_INET)
	if at.Addr().Is6() {
		family = unix.AF_INET6
	}
	order := binary.NativeEndian
	var attrs []byte
	for kind, value := range map[uint16][]byte{
		1: order.AppendUint16(nil, family), 2: order.AppendUint16(nil, protocol), 3: at.Addr().AsSlice(),
		4: binary.BigEndian.AppendUint16(nil, at.Port()), 6: []byte("rr\x00"),
		7: make([]byte, 8), 8: make([]byte, 4), 9: order.AppendUint32(nil, 32), // flags, timeout and netmask
	} {
		attrs = nlmsg.Put(attrs, kind, value)
	}
	s := nlmsg.NewSocket()
	defer s.Close()
	require.NoError(n.t, n.ns.Do(func() error { return s.Open(unix.NETLINK_GENERIC) }))
	ask := func(kind uint16, command byte, attrs []byte) (answer nlmsg.Attrs) {
		take := func(body []byte) { answer = slices.Clone(body[unix.GENL_HDRLEN:]) }
		require.NoError(n.t, s.Ask(kind, unix.NLM_F_ACK, append([]byte{command, 1, 0, 0}, attrs...), take))
		return answer
	}
	ipvs := ask(unix.GENL_ID_CTRL, unix.CTRL_CMD_GETFAMILY, nlmsg.Text(unix.CTRL_ATTR_FAMILY_NAME, "IPVS"))
	ask(order.Uint16(ipvs.Get(unix.CTRL_ATTR_FAMILY_ID)), command, append(nlmsg.Nest(1, attrs), more...))
}

func TestAVirtualServiceOnAPortIsAnObstacle(t *testing.T) {
	testenv.InGuest(t)
	b := describe(60, 4789, 5000)
	b.description.SecondPort = vpnPort
	s := newSiteOf(t, b, filter.Config{})
	a := s.a
	a.peer.Public = netip.MustParseAddr("2001:db8::1")
	s.setNodes(a, s.b)

	a.requireTaken("")
	require.NoDirExists(t, "/sys/module/ip_vs")
	a.ns.Run("modprobe ip_vs_rr")
	a.ipvs(addService, unix.IPPROTO_TCP, "192.0.2.1:51820")
	a.ipvs(addService, unix.IPPROTO_UDP, "192.0.2.1:30053")
	a.ipvs(addService, unix.IPPROTO_UDP, "10.96.0.7:51820")   // a cluster IP
	s.b.ipvs(addService, unix.IPPROTO_UDP, "192.0.2.1:51820") // in another namespace
	a.requireTaken("")
	s.b.ipvs(deleteService, unix.IPPROTO_UDP, "192.0.2.1:51820") // it would take the packets that b sends

	for _, address := range []string{"192.0.2.1:4789", "192.0.2.1:51820", "[2001:db8::1]:51820"} {
		at := netip.MustParseAddrPort(address)
		peer, tunnel := listen(t, s.b.ns, "", 0), listen(t, a.ns, at.Addr().String(), int(at.Port()))
		arrives := func() bool {
			_, ok := exchange(t, peer, tunnel, frame(a, 5000, 9, "x"))
			return ok
		}
		a.ipvs(addService, unix.IPPROTO_UDP, address)
		a.requireTaken(address)
		require.False(t, arrives(), address)

		a.ipvs(deleteService, unix.IPPROTO_UDP, address)
		a.requireTaken("")
		a.eventually("packets to "+address, arrives)
	}
}

// Like kube-proxy, the nodes have the Service's address, keep conntrack entries, and masquerade what IPVS sends on.
func TestAVirtualServiceDoesNotLeadIntoTheTunnel(t *testing.T) {
	testenv.InGuest(t)
	for family, addrs := range underlays() {
		s := newLooseSite(t, filter.Config{}, addrs)
		s.a.ns.Run("modprobe ip_vs_rr")
		service := map[string]string{"IPv4": "10.96.0.7", "IPv6": "fd96::7"}[family]
		pod := map[string]string{"IPv4": s.b.addr(0), "IPv6": s.b.addr(1)}[family]
		for _, n := range []*node{s.a, s.b} {
			n.ns.IP("address add " + service + " dev lo nodad")
			n.ns.Sysctl("net/ipv4/vs/conntrack", "1")
			n.addHostNAT(100, "meta l4proto udp ct original proto-dst 30000-32767 masquerade")
		}

		s.a.addVirtualService(service, 53, addrs[0])
		s.a.dropsAsUnknown("a packet for the pod's node", func() { sendToPort(s.a.pod, s.a, service, 53) })
		s.a.addVirtualService(service, 54, addrs[1])
		s.a.dropsAsUnknown("a packet for another node", func() { sendToPort(s.a.pod, s.b, service, 54) })

		s.b.addVirtualService(addrs[1], 30001, addrs[1])
		s.b.dropsAsUnknown("a packet to a node port", func() { sendToPort(s.a.pod, s.b, addrs[1], 30001) })
		s.b.addVirtualService(addrs[1], 30002, addrs[0])
		s.b.dropsAsUnknown("a packet that a node port passes on", func() { sendToPort(s.a.pod, s.a, addrs[1], 30002) })

		there := listen(t, s.b.pod, pod, 4789)
		s.a.addVirtualService(service, 55, pod)
		sendToPort(s.a.pod, s.b, service, 55)
		receives(t, there, "a packet for a pod")
		s.podsConnect("beside the Services")

		s.a.stop()
		s.a.ns.Exec("flush chain "+ownTable+" output; flush chain "+ownTable+" last_input", "nft", "-f", "-")
		for port, to := range map[int]*node{53: s.a, 54: s.b} {
			there := listen(t, to.pod, to.addr(0), 9)
			sendToPort(s.a.pod, to, service, port)
			receives(t, there, "a forged packet without the rules")
		}
	}
}

// addVirtualService adds a UDP service whose backend is the tunnel's port at an address.
func (n *node) addVirtualService(addr string, port uint16, backend string) {
	n.t.Helper()
	to := netip.MustParseAddr(backend)

	var attrs []byte
	for kind, value := range map[uint16][]byte{
		1: to.AsSlice(), 2: binary.BigEndian.AppendUint16(nil, 4789), 3: make([]byte, 4), // NAT
		4: binary.NativeEndian.AppendUint32(nil, 1), 5: make([]byte, 4), 6: make([]byte, 4), // weight and thresholds
	} {
		attrs = nlmsg.Put(attrs, kind, value)
	}

	at := netip.AddrPortFrom(netip.MustParseAddr(addr), port).String()
	n.ipvs(addService, unix.IPPROTO_UDP, at)
	n.ipvs(addBackend, unix.IPPROTO_UDP, at, nlmsg.Nest(2, attrs)...)
}
