package e2e

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// silence is how long a test waits for a packet that must not arrive. One that may arrive takes under a millisecond.
const silence = time.Second

var everyone = net.HardwareAddr{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}

// inbox collects what a socket receives, until the test ends.
type inbox struct {
	mu      sync.Mutex
	packets [][]byte
}

func collect(t *testing.T, socket interface {
	Read([]byte) (int, error)
	Close() error
},
) *inbox {
	in := &inbox{}
	t.Cleanup(func() { socket.Close() })
	go func() {
		for {
			packet := make([]byte, 256) // a test's text is near the start
			n, err := socket.Read(packet)
			if err != nil {
				return
			}
			in.mu.Lock()
			in.packets = append(in.packets, packet[:n])
			in.mu.Unlock()
		}
	}()
	return in
}

func (in *inbox) all() [][]byte {
	in.mu.Lock()
	defer in.mu.Unlock()
	return slices.Clone(in.packets)
}

func (in *inbox) has(text string) bool {
	return slices.ContainsFunc(in.all(), func(packet []byte) bool { return bytes.Contains(packet, []byte(text)) })
}

// awaitText repeats send until the text has arrived.
func (in *inbox) awaitText(t *testing.T, text string, send func(text string)) {
	t.Helper()
	await(t, fmt.Sprintf("%q arrives", text), func() string {
		if in.has(text) {
			return ""
		}
		send(text)
		return "it has not"
	})
}

// requireNone fails if a packet with the text has arrived, or arrives soon.
func (in *inbox) requireNone(t *testing.T, text string) {
	t.Helper()
	time.Sleep(silence)
	var found []string
	for _, packet := range in.all() {
		if at := bytes.Index(packet, []byte(text)); at >= 0 {
			found = append(found, string(packet[at:]))
		}
	}
	require.Empty(t, slices.Compact(found), "these packets must not arrive")
}

// listenUDP receives the datagrams for a port at all addresses of a namespace.
func listenUDP(t *testing.T, ns *cnitest.Namespace, port int) *inbox {
	var socket *net.UDPConn
	require.NoError(t, ns.Do(func() (err error) {
		socket, err = net.ListenUDP("udp", &net.UDPAddr{Port: port})
		return err
	}))
	return collect(t, socket)
}

// sendUDP sends a datagram from a new port. An invalid source lets the kernel choose.
func sendUDP(t *testing.T, ns *cnitest.Namespace, source netip.Addr, to netip.AddrPort, payload string) {
	t.Helper()
	require.NoError(t, ns.Do(func() error {
		socket, err := net.DialUDP("udp", &net.UDPAddr{IP: source.AsSlice()}, net.UDPAddrFromAddrPort(to))
		if err != nil {
			return err
		}
		defer socket.Close()
		_, err = socket.Write([]byte(payload))
		return err
	}), "to %v", to)
}

// openLink returns a packet socket for the frames of a protocol on a link.
func openLink(t *testing.T, ns *cnitest.Namespace, name string, protocol uint16) (socket *os.File) {
	t.Helper()
	require.NoError(t, ns.Do(func() error {
		link, err := net.InterfaceByName(name)
		if err != nil {
			return err
		}
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		socket = os.NewFile(uintptr(fd), name)

		if err := unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1); err != nil {
			return err
		}
		swapped := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, protocol))
		return unix.Bind(fd, &unix.SockaddrLinklayer{Ifindex: link.Index, Protocol: swapped})
	}))
	return socket
}

// sendFrame sends a frame on a link, whatever its addresses are.
func sendFrame(t *testing.T, ns *cnitest.Namespace, link, frame string) {
	t.Helper()
	socket := openLink(t, ns, link, 0)
	defer socket.Close()
	_, err := socket.WriteString(frame)
	require.NoError(t, err)
}

// frame returns an Ethernet frame with a text, and the EtherType for experiments.
func frame(to, from net.HardwareAddr, text string) string {
	return string(to) + string(from) + "\x88\xb5" + text
}

// inVXLAN returns the payload of a datagram that carries a frame.
func inVXLAN(vni uint32, frame string) string {
	return "\x08\x00\x00\x00" + string(binary.BigEndian.AppendUint32(nil, vni<<8)) + frame
}
