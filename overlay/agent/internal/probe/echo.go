package probe

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"net"
	"os"
	"time"

	"github.com/cnikit/cnikit/internal/inet"
)

// smallPacket is the size of a ping that every path carries. All sizes are in bytes, and include the IP header.
const smallPacket = 68

// An echo is a socket for the echo requests of one path (RFC 792, RFC 4443).
type echo struct {
	socket         *net.IPConn
	request, reply byte   // ICMP types
	header         int    // bytes of the IP header
	token          []byte // random; identifies the replies to our requests
	buffer         []byte
}

// openEcho opens a raw ICMP or ICMPv6 socket for packets of up to largest bytes.
func openEcho(on path, largest int) (e *echo, err error) {
	network := "ip4:1"
	e = &echo{request: 8, reply: 0, header: 20}
	if on.to.Is6() {
		network = "ip6:58"
		e = &echo{request: 128, reply: 129, header: 40}
	}

	e.token = []byte(rand.Text()[:20])
	e.buffer = make([]byte, largest)
	e.socket, err = net.DialIP(network, &net.IPAddr{IP: on.from.AsSlice()}, &net.IPAddr{IP: on.to.AsSlice()})
	return e, err
}

func (e *echo) close() { _ = e.socket.Close() }

// send leaves it to the kernel to fragment a packet that exceeds the MTU of its route. That is no fault, because a
// pod would get an ICMP error.
func (e *echo) send(size int) error {
	_, err := e.socket.Write(e.message(size))
	return err
}

// message returns the ICMP part of an echo request.
func (e *echo) message(size int) []byte {
	packet := make([]byte, size-e.header)
	packet[0] = e.request
	copy(packet[4:], e.token)                                     // after type, code and checksum
	binary.BigEndian.PutUint16(packet[2:], inet.Checksum(packet)) // the kernel replaces it for IPv6
	return packet
}

// receive returns the size of the next reply.
func (e *echo) receive() (int, error) {
	for {
		n, _, err := e.socket.ReadFrom(e.buffer)
		if err != nil {
			return 0, err
		}
		if n > 4 && e.buffer[0] == e.reply && bytes.HasPrefix(e.buffer[4:n], e.token) {
			return e.header + n, nil
		}
	}
}

// exchange sends packets, and returns the sizes of the replies that arrive within a round, also to earlier packets.
func (e *echo) exchange(sizes []int) (replies []int) {
	if e.socket.SetDeadline(time.Now().Add(roundTime)) != nil {
		return nil
	}
	for _, size := range sizes {
		_ = e.send(size) // counts as lost
	}

	for {
		size, err := e.receive()
		if errors.Is(err, os.ErrDeadlineExceeded) {
			return replies
		}
		if err == nil { // others are ICMP errors
			replies = append(replies, size)
		}
	}
}

// ping returns the round-trip time of one packet.
func ping(on path, size int) (time.Duration, error) {
	e, err := openEcho(on, size)
	if err != nil {
		return 0, err
	}
	defer e.close()

	began := time.Now()
	if err := e.socket.SetDeadline(began.Add(probeTimeout)); err != nil {
		return 0, err
	}
	if err := e.send(size); err != nil {
		return 0, err
	}
	_, err = e.receive()
	return time.Since(began), err
}
