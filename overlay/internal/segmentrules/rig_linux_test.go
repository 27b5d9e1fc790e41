package segmentrules_test

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/segmentrules"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	network = "tenants"
	port    = 4799
	blue    = 100 // These are the VNIs of two segments with equal addresses.
	red     = 200
)

var links = segment.Of(network)

func bridgeOf(vni int) string { return links.Bridge(fmt.Sprint(vni)) }

// A site has two nodes and another host on a dual-stack underlay. The segments are made of plain devices.
type site struct {
	t       *testing.T
	a, b    *node
	outside *rig.Host
}

type node struct {
	*rig.Host
	number int
	peer   overlay.Peer
	other  *node
	pods   map[int]*rig.Host // The key is the VNI.

	rules  *segmentrules.Rules
	engine *reconcile.Engine
	stop   func()
}

// These select the family of an address.
const ipv4, ipv6 = 0, 1

func underlayIP(family, number int) string {
	return fmt.Sprint([]string{"192.0.2.", "2001:db8::"}[family], number)
}

func tenantIP(family, number int) string {
	return fmt.Sprint([]string{"10.0.0.", "fd00::"}[family], number)
}

// newSite returns a site without rules, whose nodes use a family for the tunnel. Both have the segment blue.
func newSite(t *testing.T, family int) *site {
	testenv.Kernel(t, testenv.Veth, testenv.Bridge, testenv.VXLAN)
	wire, _ := rig.NewUnderlay(t, 1500)
	join := func(number int) *rig.Host {
		h := rig.NewHost(t)
		h.Join(wire, underlayIP(ipv4, number)+"/24", underlayIP(ipv6, number)+"/64", fmt.Sprintf("fe80::%d/64", number))
		return h
	}

	newNode := func(number int) *node {
		n := &node{Host: join(number), number: number, pods: map[int]*rig.Host{}}
		n.peer = overlay.Peer{Name: fmt.Sprint("node", number), Underlay: netip.MustParseAddr(underlayIP(family, number))}
		n.Forward()
		for _, link := range []string{"all", "default", "eth0"} {
			n.Sysctl("net/ipv4/conf/"+link+"/rp_filter", "0")
		}
		return n
	}

	s := &site{t: t, a: newNode(1), b: newNode(2), outside: join(9)}
	s.a.other, s.b.other = s.b, s.a
	for _, n := range s.nodes() {
		n.Gateways(underlayIP(ipv4, 9), underlayIP(ipv6, 9))
		n.addSegment(blue)
	}
	return s
}

func (s *site) nodes() []*node { return []*node{s.a, s.b} }

// filterBridges turns br_netfilter on or off.
func (s *site) filterBridges(on bool) {
	for _, n := range s.nodes() {
		for _, key := range []string{"iptables", "ip6tables"} {
			_, err := n.Conn.SetSysctl("net/bridge/bridge-nf-call-"+key, map[bool]string{true: "1", false: "0"}[on])
			if on {
				testenv.Need(s.t, "the module br_netfilter", err)
			}
		}
	}
}

// addSegment adds a segment with a pod. Its bridge keeps ARP and IPv6, so that only the rules close it.
func (n *node) addSegment(vni int) {
	bridge, device := bridgeOf(vni), links.Device(bridgeOf(vni))
	pod, veth := rig.NewHost(n.T), fmt.Sprint("veth", vni)
	n.IP(
		fmt.Sprintf("link add %s address %s group %d up type bridge mcast_snooping 0", bridge, bridgeMAC, links.Group()),
		fmt.Sprintf("link add %s group %d master %s up type vxlan id %d dstport %d local %v remote %v",
			device, links.Group(), bridge, vni, port, n.peer.Underlay, n.other.peer.Underlay),
		fmt.Sprintf("link add %s mtu 1400 group %d master %s type veth peer name eth0 address %s mtu 1400 netns %s",
			veth, links.Group(), bridge, podMAC(n.number), pod.Path()))
	n.Sysctl("net/ipv6/conf/"+veth+"/disable_ipv6", "1")
	n.Up(veth)
	pod.Up("eth0", tenantIP(ipv4, n.number)+"/24", tenantIP(ipv6, n.number)+"/64")
	n.pods[vni] = pod
}

var bridgeMAC = net.HardwareAddr{2, 0, 0, 0, 0, 0xbb}

func podMAC(number int) net.HardwareAddr { return net.HardwareAddr{2, 0, 0, 0, 0, byte(number)} }

// start runs the rules on both nodes.
func (s *site) start() {
	for _, n := range s.nodes() {
		n.start(segmentrules.Config{})
	}
}

func (n *node) start(c segmentrules.Config) {
	c.Network, c.Port, c.NetNS = network, port, n.Path()
	var err error
	n.rules, err = segmentrules.New(c)
	require.NoError(n.T, err)

	n.rules.SetTopology(overlay.Topology{Self: &n.peer, Peers: []overlay.Peer{n.other.peer}})
	options := reconcile.Options{Targets: n.rules.Targets(), BackoffMin: 5 * time.Millisecond, HoldFor: time.Millisecond}
	n.engine, n.stop = rig.Start(n.T, options, n.rules.Watch)
	n.settle()
}

// settle waits until the kernel has the desired state.
func (n *node) settle() {
	n.T.Helper()
	rig.Retry(n.T, "the rules converge", func() error {
		plan, err := n.engine.Plan(context.Background())
		if err == nil && !plan.Empty() {
			return fmt.Errorf("%v, %+v", plan, n.engine.Status())
		}
		return err
	})
}

func (n *node) drops() segmentrules.Drops {
	d, err := n.rules.Drops()
	require.NoError(n.T, err)
	return d
}

// listen opens a UDP socket for both families. The test should close it as soon as it has its answer.
func listen(h *rig.Host, port int) (conn *net.UDPConn) {
	h.T.Helper()

	// A process that another test is starting may still hold a copy of the last socket with this port.
	reuse := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
		return c.Control(func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEADDR, 1) })
	}}
	h.In(func() error {
		opened, err := reuse.ListenPacket(h.T.Context(), "udp", fmt.Sprint(":", port))
		conn, _ = opened.(*net.UDPConn)
		return err
	})
	h.T.Cleanup(func() { _ = conn.Close() })
	return conn
}

// send sends a datagram. A sender whose own rules drop it gets an error, which does not matter.
func send(from *rig.Host, to string, port int, data []byte) {
	conn := listen(from, 0)
	defer conn.Close()
	_, _ = conn.WriteToUDPAddrPort(data, netip.AddrPortFrom(netip.MustParseAddr(to), uint16(port)))
}

// Links deliver a packet within the sender's system call, so a short silence shows that it was dropped. Each test also
// shows that the same packet arrives without the rules.
const silence = 30 * time.Millisecond

// A probe sends something once, and reports whether it has arrived.
type probe func() bool

// receives returns the probe for a datagram to a port of a host.
func receives(to *rig.Host, port int, send func()) probe {
	return func() bool {
		conn := listen(to, port)
		defer conn.Close()
		send()

		require.NoError(to.T, conn.SetDeadline(time.Now().Add(silence)))
		_, err := conn.Read(make([]byte, 1))
		require.True(to.T, err == nil || errors.Is(err, os.ErrDeadlineExceeded), "receive: %v", err)
		return err == nil
	}
}

// reaches returns the probe for an ordinary datagram of some size.
func reaches(from, to *rig.Host, addr string, port, size int) probe {
	return receives(to, port, func() { send(from, addr, port, make([]byte, size)) })
}

// works waits until both families cross the segment blue, in both directions.
func (s *site) works() {
	s.t.Helper()
	for _, n := range s.nodes() {
		for family := range 2 {
			to := tenantIP(family, n.other.number)
			rig.Await(s.t, "the segment reaches "+to, reaches(n.pods[blue], n.other.pods[blue], to, 9000, 1))
		}
	}
}

// closes requires that the probes arrive without the rules, but not with them.
func (s *site) closes(probes map[string]probe) {
	s.t.Helper()
	s.works()
	for name, p := range probes {
		rig.Await(s.t, "without the rules: "+name, p)
	}

	s.start()
	s.works()
	for name, p := range probes {
		if p() {
			s.t.Errorf("despite the rules: %s", name)
		}
	}
}

// datagram returns an IP packet with a UDP datagram, and its EtherType.
func datagram(from, to string, port int, data []byte) (etherType, packet []byte) {
	src, dst := netip.MustParseAddr(from), netip.MustParseAddr(to)
	addresses := slices.Concat(src.AsSlice(), dst.AsSlice())
	udp := slices.Concat(be16(40000), be16(port), be16(8+len(data)), be16(0), data)
	pseudo := slices.Concat(addresses, be16(unix.IPPROTO_UDP), be16(len(udp)), udp, make([]byte, len(udp)%2))
	copy(udp[6:], be16(int(inet.Checksum(pseudo))))

	if src.Is6() {
		return be16(unix.ETH_P_IPV6),
			slices.Concat([]byte{0x60, 0, 0, 0}, be16(len(udp)), []byte{unix.IPPROTO_UDP, 64}, addresses, udp)
	}
	header := slices.Concat([]byte{0x45, 0}, be16(20+len(udp)), []byte{0, 1, 0, 0, 64, unix.IPPROTO_UDP, 0, 0}, addresses)
	copy(header[10:], be16(int(inet.Checksum(header))))
	return be16(unix.ETH_P_IP), append(header, udp...)
}

func be16(n int) []byte { return binary.BigEndian.AppendUint16(nil, uint16(n)) }

// sendFrame sends an Ethernet frame from a host's eth0. The parts follow the two MAC addresses.
func sendFrame(from *rig.Host, to net.HardwareAddr, parts ...[]byte) {
	link := from.Link("eth0").Attrs()
	from.In(func() error {
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer unix.Close(fd)

		frame := slices.Concat(to, link.HardwareAddr, slices.Concat(parts...))
		return unix.Sendto(fd, frame, 0, &unix.SockaddrLinklayer{Ifindex: link.Index})
	})
}

// hears returns the probe for a frame of an EtherType that a host's stack receives, and that has some content.
func hears(h *rig.Host, etherType int, matches func(packet []byte) bool, send func()) probe {
	return func() bool {
		var fd int
		h.In(func() (err error) {
			protocol := int(binary.NativeEndian.Uint16(be16(etherType)))
			fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, protocol)
			return err
		})
		file := os.NewFile(uintptr(fd), "packets")
		defer file.Close()
		send()

		require.NoError(h.T, file.SetDeadline(time.Now().Add(silence)))
		for buffer := make([]byte, 2000); ; {
			n, err := file.Read(buffer)
			if err != nil {
				require.ErrorIs(h.T, err, os.ErrDeadlineExceeded)
				return false
			}
			if matches(buffer[:n]) {
				return true
			}
		}
	}
}
