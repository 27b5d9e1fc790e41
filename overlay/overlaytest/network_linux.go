package overlaytest

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
)

// A network is the fixture of one case: nodes on one link, and the list that their source would deliver.
type network struct {
	caseEnv
	newBackend func(Host) overlay.Backend
	families   []family // of nodes and pods; the first one carries a tunnel
	underlay   *cnitest.Underlay
	created    int     // number of nodes so far, for numbering the next one
	listed     []*node // the nodes that have joined and not left
}

func newNetwork(e caseEnv, families []family, fresh func(Host) overlay.Backend) *network {
	underlay, err := cnitest.NewUnderlay(newNamespace(e).ns, underlayMTU)
	e.must(err, "build the network")
	return &network{caseEnv: e, newBackend: fresh, families: families, underlay: underlay}
}

// node returns a new node, which is not listed and does not have an agent yet.
func (w *network) node() *node {
	w.created++
	return newNode(w.caseEnv, w.underlay, w.created, w.families)
}

// pair returns two nodes that have joined.
func (w *network) pair() (a, b *node) {
	w.Helper()
	a, b = w.node(), w.node()
	w.join(a, b)
	return a, b
}

// join lists nodes, starts their agents and waits for all nodes.
func (w *network) join(nodes ...*node) {
	w.Helper()
	w.listed = append(w.listed, nodes...)
	for _, n := range nodes {
		w.start(n)
	}
	w.settle()
}

// leave deletes a node from the list and waits for the other nodes. It keeps its kernel state, so it could still reply.
func (w *network) leave(n *node) {
	w.Helper()
	w.stop(n)
	w.listed = slices.DeleteFunc(w.listed, func(listed *node) bool { return listed == n })
	w.settle()
}

func (w *network) start(n *node) {
	n.agent = newAgent(n, w.newBackend)
	n.agent.run()
}

func (w *network) stop(n *node) {
	w.Helper()
	n.agent.halt()
	n.agent.close()
	n.agent = nil
}

// reinstall removes a node's backend and its files, and starts a new one.
func (w *network) reinstall(n *node) {
	w.Helper()
	n.agent.halt()
	n.agent.cleanup("Cleanup")
	n.agent.close()
	n.host.Dir = w.TempDir()
	w.start(n)
}

func (w *network) list() (nodes []overlay.Node) {
	for _, n := range w.listed {
		nodes = append(nodes, n.listing())
	}
	return nodes
}

// settle delivers the list until each agent has converged and has the values that the other agents advertise.
func (w *network) settle() {
	w.Helper()
	running := slices.DeleteFunc(slices.Clone(w.listed), func(n *node) bool { return n.agent == nil })
	w.must(retry(patience, func() error {
		for _, n := range running {
			n.agent.deliver(n.topology(w.list()))
		}

		var errs []error
		for _, n := range running {
			if err := errors.Join(n.agent.unsettled(), n.advertise()); err != nil {
				errs = append(errs, fmt.Errorf("%s: %w", n.host.Name, err))
			}
		}
		return errors.Join(errs...)
	}), "converge")
}

// mustConnect checks that each node's pod reaches every pod IP on the other nodes.
func (w *network) mustConnect(nodes ...*node) {
	w.Helper()
	for _, from := range nodes {
		for _, to := range nodes {
			if from != to {
				w.mustReach(from, to)
			}
		}
	}
}

func (w *network) mustReach(from, to *node) {
	w.Helper()
	for _, cidr := range to.podCIDRs {
		step := fmt.Sprintf("send from the pod of %s to the pod of %s", from.host.Name, to.host.Name)
		w.eventually(step, func() error { return from.pod.ping(podOf(cidr), 0) })
	}
}

// ping sends a packet that must not be fragmented; size 0 is a small one.
func (s *namespace) ping(to netip.Addr, size int) error {
	ping := cnitest.Ping{To: to, Size: size, DontFragment: true, Timeout: 200 * time.Millisecond}
	_, err := s.ns.Ping(s.Context(), ping)
	return err
}

// A packet has the outer headers of an IP packet.
type packet struct {
	size     int
	to       netip.Addr
	fragment bool
	protocol int
	port     int // UDP destination; 0: another protocol
	vni      int // 0: without a VXLAN header
}

func (p packet) String() string {
	return fmt.Sprintf("IP protocol %d to %v with UDP port %d and VNI %d", p.protocol, p.to, p.port, p.vni)
}

// capture pings from a node's pod, and returns the packets that leave through one of the node's links until the reply
// arrives.
func (w *network) capture(n *node, link string, to netip.Addr, size int) []packet {
	w.Helper()
	const step = "capture packets"
	var socket int
	w.must(n.ns.Do(func() (err error) {
		socket, err = unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
		return err
	}), step)
	defer func() { _ = unix.Close(socket) }()

	all := binary.NativeEndian.Uint16([]byte{0, unix.ETH_P_ALL}) // in network byte order
	w.must(unix.Bind(socket, &unix.SockaddrLinklayer{Protocol: all, Ifindex: n.link(link).Attrs().Index}), step)

	sending := "send a packet from a pod"
	if size > 0 {
		sending = fmt.Sprintf("send a packet of %d bytes from a pod", size)
	}
	w.eventually(sending, func() error { return n.pod.ping(to, size) })

	var packets []packet
	buf := make([]byte, 1<<16)
	for {
		length, from, err := unix.Recvfrom(socket, buf, 0)
		if errors.Is(err, unix.EAGAIN) {
			return packets
		}
		w.must(err, step)
		if from, ok := from.(*unix.SockaddrLinklayer); ok && from.Pkttype == unix.PACKET_OUTGOING {
			packets = append(packets, parsePacket(buf[:length]))
		}
	}
}

// parsePacket decodes the outer IP, UDP and VXLAN headers. It returns the zero value if the packet is not IP.
func parsePacket(b []byte) packet {
	p := packet{size: len(b)}
	var payload []byte
	switch {
	case len(b) >= 20 && b[0]>>4 == 4: // IPv4
		p.to, p.protocol = netip.AddrFrom4([4]byte(b[16:])), int(b[9])
		p.fragment = binary.BigEndian.Uint16(b[6:])&0x3fff != 0 // "more fragments", or an offset
		payload = b[min(int(b[0]&0xf)*4, len(b)):]
	case len(b) >= 40 && b[0]>>4 == 6: // IPv6
		p.to, p.protocol = netip.AddrFrom16([16]byte(b[24:])), int(b[6])
		p.fragment = p.protocol == unix.IPPROTO_FRAGMENT
		payload = b[40:]
		if p.protocol == unix.IPPROTO_DSTOPTS && len(payload) > 0 { // the encapsulation limit of a tunnel (RFC 2473)
			p.protocol, payload = int(payload[0]), nil
		}
	default:
		return packet{}
	}

	if p.protocol != unix.IPPROTO_UDP || len(payload) < 16 { // the UDP and VXLAN headers have 8 bytes each
		return p
	}
	p.port = int(binary.BigEndian.Uint16(payload[2:]))
	if vxlan := payload[8:]; vxlan[0]&0x08 != 0 { // the VNI is valid; see RFC 7348, section 5
		p.vni = int(binary.BigEndian.Uint32(vxlan[4:]) >> 8)
	}
	return p
}

// largest returns the largest packet, or the zero value.
func largest(packets []packet) (found packet) {
	for _, p := range packets {
		if p.size > found.size {
			found = p
		}
	}
	return found
}
