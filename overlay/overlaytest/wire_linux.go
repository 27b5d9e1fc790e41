package overlaytest

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"

	"golang.org/x/sys/unix"
)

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

// capture sends a packet from the pod of a node, and returns the packets that leave through a link of the node until
// the answer arrives.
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

// parsePacket returns the zero value for other protocols than IP.
func parsePacket(b []byte) packet {
	p := packet{size: len(b)}
	var payload []byte
	switch {
	case len(b) >= 20 && b[0]>>4 == 4:
		p.to, p.protocol = netip.AddrFrom4([4]byte(b[16:])), int(b[9])
		p.fragment = binary.BigEndian.Uint16(b[6:])&0x3fff != 0 // "more fragments", or an offset
		payload = b[min(int(b[0]&0xf)*4, len(b)):]
	case len(b) >= 40 && b[0]>>4 == 6:
		p.to, p.protocol = netip.AddrFrom16([16]byte(b[24:])), int(b[6])
		p.fragment = p.protocol == unix.IPPROTO_FRAGMENT
		payload = b[40:]
	default:
		return packet{}
	}
	if p.protocol != unix.IPPROTO_UDP || len(payload) < 16 {
		return p
	}
	p.port = int(binary.BigEndian.Uint16(payload[2:]))
	if vxlan := payload[8:]; vxlan[0]&0x08 != 0 { // RFC 7348, section 5
		p.vni = int(binary.BigEndian.Uint32(vxlan[4:]) >> 8)
	}
	return p
}

// largest returns the largest packet, or the zero value.
func largest(packets []packet) (most packet) {
	for _, p := range packets {
		if p.size > most.size {
			most = p
		}
	}
	return most
}
