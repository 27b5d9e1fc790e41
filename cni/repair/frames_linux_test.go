package repair_test

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/neighbor"
	"github.com/cnikit/cnikit/internal/test/rig"
)

// These are types of Ethernet frames.
const (
	typeIPv4, typeARP, typeIPv6 = "\x08\x00", "\x08\x06", "\x86\xdd"
	typeLocal                   = "\x88\xb5" // for experiments
	priorityTag, serviceTag     = "\x81\x00\x00\x00", "\x88\xa8\x00\x00"
)

func broadcast() net.HardwareAddr { return bytes.Repeat([]byte{0xff}, 6) }

func (p *pod) mac() net.HardwareAddr { return p.Link("eth0").Attrs().HardwareAddr }

func linkLocalOf(mac net.HardwareAddr) netip.Addr { return neighbor.MAC(mac).LinkLocal() }

func frame(to, from net.HardwareAddr, rest []byte) []byte { return slices.Concat(to, from, rest) }

// The next functions return a frame without its MAC addresses.

func data() []byte { return []byte(typeLocal) }

func arp(sender netip.Addr) []byte {
	return slices.Concat([]byte(typeARP+"\x00\x01\x08\x00\x06\x04\x00\x01\x02\x00\x00\x00\x00\x01"),
		sender.AsSlice(), make([]byte, 6), sender.AsSlice())
}

// icmp4 has a valid header, because br_netfilter checks that.
func icmp4(source netip.Addr, kind byte) []byte {
	header := slices.Concat([]byte{0x45, 0, 0, 28 + tagSize, 0, 0, 0, 0, 64, unix.IPPROTO_ICMP, 0, 0},
		source.AsSlice(), []byte{255, 255, 255, 255})
	sum := 0
	for word := range slices.Chunk(header, 2) {
		sum += int(binary.BigEndian.Uint16(word))
	}
	binary.BigEndian.PutUint16(header[10:], ^uint16(sum%0xffff))
	return slices.Concat([]byte(typeIPv4), header, []byte{kind, 0, 0, 0, 0, 0, 0, 0})
}

func ipv6(source netip.Addr, next byte, payload ...[]byte) []byte {
	body := slices.Concat(payload...)
	return slices.Concat([]byte(typeIPv6), []byte{0x60, 0, 0, 0, 0, byte(len(body) + tagSize), next, 255},
		source.AsSlice(), netip.IPv6LinkLocalAllNodes().AsSlice(), body)
}

func icmpHeader(kind byte) []byte { return []byte{kind, 0, 0, 0, 0, 0, 0, 0} }

func icmp6(source netip.Addr, kind byte, target netip.Addr) []byte {
	return ipv6(source, unix.IPPROTO_ICMPV6, icmpHeader(kind), target.AsSlice())
}

// options is an empty header of destination options.
func options(next byte) []byte { return []byte{next, 0, 1, 4, 0, 0, 0, 0} }

func firstFragment(next byte) []byte { return []byte{next, 0, 0, 1, 0, 0, 0, 7} }

// tagSize is the length of the random bytes that end each frame of [node.arrives].
const tagSize = 8

// packetSocket opens a socket for all frames of a pod's link.
func (n *node) packetSocket(p *pod) *os.File {
	n.t.Helper()
	all := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, unix.ETH_P_ALL))
	link := &unix.SockaddrLinklayer{Protocol: all, Ifindex: p.Link("eth0").Attrs().Index}

	var fd int
	p.In(func() (err error) {
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		return err
	})
	require.NoError(n.t, unix.Bind(fd, link))

	socket := os.NewFile(uintptr(fd), p.id)
	n.t.Cleanup(func() { _ = socket.Close() })
	return socket
}

// socketOf returns a pod's packet socket. It is kept, because closing one takes long.
func (n *node) socketOf(p *pod) *os.File {
	if p.socket == nil {
		p.socket = n.packetSocket(p)
	}
	return p.socket
}

// arrives reports whether a frame from one pod appears on the link of another. A broadcast follows it from the same
// CPU, so there is no need to wait for a frame that never comes.
func (n *node) arrives(from, at *pod, content []byte) (arrived bool) {
	n.t.Helper()
	sender, receiver := n.socketOf(from), n.socketOf(at)
	tag, end := []byte(rand.Text()[:tagSize]), []byte(rand.Text())
	frames := [][]byte{slices.Concat(content, tag), frame(broadcast(), content[6:12], append(data(), end...))}

	from.In(func() error {
		var allowed, one unix.CPUSet
		require.NoError(n.t, unix.SchedGetaffinity(0, &allowed))
		for cpu := 0; one.Count() == 0; cpu++ {
			if allowed.IsSet(cpu) {
				one.Set(cpu)
			}
		}
		require.NoError(n.t, unix.SchedSetaffinity(0, &one))

		for _, f := range frames {
			if _, err := sender.Write(f); err != nil {
				return err
			}
		}
		return unix.SchedSetaffinity(0, &allowed)
	})

	require.NoError(n.t, receiver.SetReadDeadline(time.Now().Add(rig.Patience)))
	for got := make([]byte, 2000); ; {
		size, err := receiver.Read(got)
		require.NoError(n.t, err)
		if bytes.Contains(got[:size], end) {
			return arrived
		}
		arrived = arrived || bytes.Contains(got[:size], tag)
	}
}

// passes reports whether a pod's broadcast reaches another pod.
func (n *node) passes(from, to *pod, rest []byte) bool {
	n.t.Helper()
	return n.arrives(from, to, frame(broadcast(), from.mac(), rest))
}

// speakAs sends a frame with another source address from a pod. It returns when a witness has seen it.
func (n *node) speakAs(p, witness *pod, mac net.HardwareAddr) {
	n.t.Helper()
	require.True(n.t, n.arrives(p, witness, frame(broadcast(), mac, data())))
}

// receivers returns the IDs of those pods that get a frame for a MAC address.
func (n *node) receivers(from *pod, mac net.HardwareAddr, pods ...*pod) (ids []string) {
	n.t.Helper()
	for _, p := range pods {
		if n.arrives(from, p, frame(mac, from.mac(), data())) {
			ids = append(ids, p.id)
		}
	}
	return ids
}
