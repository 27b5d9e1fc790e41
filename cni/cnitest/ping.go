package cnitest

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/inet"
)

var (
	// ErrNoReply means that a request was not answered in time.
	ErrNoReply = errors.New("no reply")
	// ErrTooBig means that this host or a router refused a packet because of its size, since it must not
	// be fragmented.
	ErrTooBig = errors.New("packet too big")
)

// Ping is one ICMP echo request.
type Ping struct {
	To           netip.Addr
	Size         int           // bytes of the whole IP packet; default 84 (IPv4) or 104 (IPv6)
	DontFragment bool          // neither at this host nor on the way
	Timeout      time.Duration // default 3s, because the kernel repeats a lost neighbor request after 1s
}

// Sizes in bytes of the headers of an echo request.
const (
	ipv4Header = 20
	ipv6Header = 40
	icmpHeader = 8
)

// Ping sends the request from inside the namespace, on a raw socket of its own, and returns the time until
// the matching reply. It returns [ErrNoReply] after the timeout. With DontFragment, it returns [ErrTooBig]
// as soon as this host or a router reports that the packet is too large for the route.
func (n *Namespace) Ping(ctx context.Context, p Ping) (time.Duration, error) {
	took, err := n.ping(ctx, p.withDefaults())
	if err != nil {
		return 0, fmt.Errorf("ping %s from %s: %w", p.To, n.name, err)
	}
	return took, nil
}

func (p Ping) withDefaults() Ping {
	p.To = p.To.Unmap()
	if p.Size == 0 {
		p.Size = p.header() + icmpHeader + 56
	}
	if p.Timeout == 0 {
		p.Timeout = 3 * time.Second
	}
	return p
}

func (p Ping) header() int {
	if p.To.Is4() {
		return ipv4Header
	}
	return ipv6Header
}

func (n *Namespace) ping(ctx context.Context, p Ping) (time.Duration, error) {
	if p.Size < p.header()+icmpHeader {
		return 0, fmt.Errorf("size %d: an echo request has at least %d bytes", p.Size, p.header()+icmpHeader)
	}

	var socket *os.File
	err := n.Do(func() (err error) {
		socket, err = icmpSocket(p.To, p.DontFragment)
		return err
	})
	if err != nil {
		return 0, err
	}
	defer func() { _ = socket.Close() }()

	if err := socket.SetDeadline(time.Now().Add(p.Timeout)); err != nil {
		return 0, err
	}
	// A deadline in the past interrupts the read.
	stop := context.AfterFunc(ctx, func() { _ = socket.SetDeadline(time.Unix(1, 0)) })
	defer stop()

	took, err := exchange(socket, p)
	switch {
	case ctx.Err() != nil:
		return 0, context.Cause(ctx)
	case errors.Is(err, os.ErrDeadlineExceeded):
		return 0, fmt.Errorf("%w within %s", ErrNoReply, p.Timeout)
	case errors.Is(err, syscall.EMSGSIZE):
		return 0, fmt.Errorf("%d bytes: %w", p.Size, ErrTooBig)
	}
	return took, err
}

// exchange sends one echo request, waits for the matching reply, and returns the round-trip time.
func exchange(socket *os.File, p Ping) (time.Duration, error) {
	request := echoRequest(p)
	start := time.Now()
	if _, err := socket.Write(request); err != nil {
		return 0, err
	}

	buf := make([]byte, 1<<16)
	for {
		size, err := socket.Read(buf)
		if err != nil {
			return 0, err
		}
		if isReply(buf[:size], request, p.To.Is4()) {
			return time.Since(start), nil
		}
	}
}

// ICMP and ICMPv6 types (RFC 792, RFC 4443).
const (
	echo4, reply4 = 8, 0
	echo6, reply6 = 128, 129
)

// echoRequest returns the ICMP message. A random identifier distinguishes the replies of parallel
// requests.
func echoRequest(p Ping) []byte {
	b := make([]byte, p.Size-p.header())
	b[0] = echo6 // the kernel fills in the ICMPv6 checksum
	binary.BigEndian.PutUint32(b[4:], rand.Uint32())
	if p.To.Is4() {
		b[0] = echo4
		binary.BigEndian.PutUint16(b[2:], inet.Checksum(b))
	}
	return b
}

// isReply reports whether a packet answers the request: type, identifier, sequence number and length must
// match. IPv4 raw sockets deliver the IP header too.
func isReply(packet, request []byte, ipv4 bool) bool {
	want := byte(reply6)
	if ipv4 {
		want = reply4
		if len(packet) < ipv4Header {
			return false
		}
		packet = packet[min(int(packet[0]&0xf)*4, len(packet)):]
	}
	return len(packet) == len(request) && packet[0] == want &&
		binary.BigEndian.Uint32(packet[4:]) == binary.BigEndian.Uint32(request[4:])
}

// largestPing is the size of the largest packet that LargestPacket tries: the limit of IPv4.
const largestPing = 65535

// The timeout for one probe is tryTimeout or slack times a small packet's round-trip time, whichever is longer. A size
// fails after sizeTries attempts.
const (
	tryTimeout = 300 * time.Millisecond
	slack      = 20
	sizeTries  = 3
)

// LargestPacket measures the size in bytes of the largest IP packet that reaches an address, and whose
// reply returns, without being fragmented at either end or on the way. It ignores the outer packets of a
// tunnel; see [Namespace.Counters]. guess is the expected size: guess and guess+1 are tried first, and are
// sufficient if the guess is right. If even the smallest packet is not answered, the error is
// [ErrNoReply].
func (n *Namespace) LargestPacket(ctx context.Context, to netip.Addr, guess int) (int, error) {
	smallest := Ping{To: to}.withDefaults()
	low, high := smallest.header()+icmpHeader, largestPing+1
	if _, err := n.Ping(ctx, Ping{To: to, Size: low, DontFragment: true}); err != nil {
		return 0, fmt.Errorf("measure largest packet: %w", err)
	}

	ping := func(size int, timeout time.Duration) (time.Duration, error) {
		return n.Ping(ctx, Ping{To: to, Size: size, DontFragment: true, Timeout: timeout})
	}
	return largest(low, high, guess, func(size int) (bool, error) { return probeSize(size, low, ping) })
}

// probeSize reports whether packets of one size get through. To cope with busy machines, it scales the timeout with a
// small packet's round-trip time.
func probeSize(size, small int, ping func(size int, timeout time.Duration) (time.Duration, error)) (bool, error) {
	timeout := tryTimeout
	for range sizeTries {
		_, err := ping(size, timeout)
		switch {
		case err == nil:
			return true, nil
		case errors.Is(err, ErrTooBig):
			return false, nil
		case !errors.Is(err, ErrNoReply):
			return false, err
		}

		took, err := ping(small, slack*timeout)
		if err != nil && !errors.Is(err, ErrNoReply) {
			return false, err
		}
		timeout = max(timeout, slack*took)
	}
	return false, nil
}

// largest finds the largest size in [low, high) that passes, trying the guess and the size above it first.
func largest(low, high, guess int, passes func(int) (bool, error)) (int, error) {
	sizes := []int{guess, guess + 1}
	for high-low > 1 {
		size := (low + high) / 2
		if len(sizes) > 0 {
			size, sizes = sizes[0], sizes[1:]
			if size <= low || size >= high {
				continue
			}
		}

		ok, err := passes(size)
		if err != nil {
			return 0, err
		}
		if ok {
			low = size
		} else {
			high = size
		}
	}
	return low, nil
}
