package probe

import (
	"context"
	"encoding/binary"
	"net"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/overlay"
)

// Receivers returns, by name, which tunneled peers answer a ping that arrives with a VXLAN port and VNI. It builds the
// tunnel's packets itself, so that it can try other values than the kernel uses without disturbing pods.
func Receivers(ctx context.Context, self overlay.Peer, peers []overlay.Peer, with overlay.Parameters) map[string]bool {
	return ask(peers, func(peer overlay.Peer) bool {
		if peer.Path == overlay.Direct || !ShareFamily(self, peer) {
			return false
		}
		for try := 0; try < probeTries && ctx.Err() == nil; try++ {
			if pingInVXLAN(self, peer, with) == nil {
				return true
			}
		}
		return false
	})
}

func pingInVXLAN(self, peer overlay.Peer, with overlay.Parameters) error {
	on := podPaths(self, peer)[0]
	e, err := openEcho(on, smallPacket)
	if err != nil {
		return err
	}
	defer e.close()

	tunnel, err := net.DialUDP("udp",
		&net.UDPAddr{IP: self.Underlay.AsSlice()}, &net.UDPAddr{IP: peer.Underlay.AsSlice(), Port: with.Port})
	if err != nil {
		return err
	}
	defer tunnel.Close() //nolint:errcheck // datagrams are not buffered

	const validVNI = 0x08 // the flag of RFC 7348, section 5
	header := binary.BigEndian.AppendUint32([]byte{validVNI, 0, 0, 0}, uint32(with.VNI)<<8)
	packet := slices.Concat(header, peer.MAC[:], self.MAC[:], inIP(on, e.message(smallPacket)))
	if _, err := tunnel.Write(packet); err != nil {
		return err
	}

	if err := e.socket.SetDeadline(time.Now().Add(probeTimeout)); err != nil {
		return err
	}
	_, err = e.receive()
	return err
}

// inIP puts the EtherType and an IP header before a short ICMP message.
func inIP(on path, message []byte) []byte {
	const ttl, icmp, icmpv6 = 64, 1, 58
	addresses := append(on.from.AsSlice(), on.to.AsSlice()...)
	length := byte(len(message))

	if on.to.Is4() {
		header := append([]byte{0x45, 0, 0, 20 + length, 0, 0, 0, 0, ttl, icmp, 0, 0}, addresses...)
		binary.BigEndian.PutUint16(header[10:], inet.Checksum(header))
		return slices.Concat([]byte{0x08, 0x00}, header, message)
	}

	// The checksum of ICMPv6 also covers a pseudo-header (RFC 8200, section 8.1).
	clear(message[2:4])
	binary.BigEndian.PutUint16(message[2:], inet.Checksum(slices.Concat(addresses, []byte{0, length, 0, icmpv6}, message)))
	return slices.Concat([]byte{0x86, 0xdd}, []byte{0x60, 0, 0, 0, 0, length, icmpv6, ttl}, addresses, message)
}
