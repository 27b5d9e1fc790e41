package agent_test

import (
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A tap records the frames of a host's eth0. It reads all the time, because only real root gets a large buffer.
type tap struct {
	fd     int
	socket *os.File
	frames chan []byte
}

const tapBuffer, maxFrame = 128 << 20, 1 << 16

func (h *host) openTap(t *testing.T) tap {
	var fd int
	require.NoError(t, h.ns.Do(func() error {
		link, err := net.InterfaceByName("eth0")
		if err != nil {
			return err
		}
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		all := binary.NativeEndian.Uint16([]byte{0, unix.ETH_P_ALL})
		return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: all, Ifindex: link.Index})
	}))
	if unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, tapBuffer) != nil {
		require.NoError(t, unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, tapBuffer)) // up to rmem_max
	}

	p := tap{fd: fd, socket: os.NewFile(uintptr(fd), "tap"), frames: make(chan []byte, 1)}
	go func() { p.frames <- readFrames(p.socket.Read) }()
	return p
}

func readFrames(read func([]byte) (int, error)) (frames []byte) {
	frame := make([]byte, maxFrame)
	for n, err := read(frame); err == nil; n, err = read(frame) {
		frames = append(frames, frame[:n]...)
	}
	return frames
}

// end closes the tap, and returns all its frames. A tap that has dropped some proves nothing, so that ends the test.
func (p tap) end(t *testing.T) []byte {
	defer p.socket.Close()
	require.NoError(t, p.socket.SetReadDeadline(time.Now()))
	frames := <-p.frames
	queued := readFrames(func(frame []byte) (int, error) { return unix.Read(p.fd, frame) })

	stats, err := unix.GetsockoptTpacketStats(p.fd, unix.SOL_PACKET, unix.PACKET_STATISTICS)
	require.NoError(t, err)
	if stats.Drops > 0 {
		testenv.Need(t, "root or a larger net.core.rmem_max", fmt.Errorf("the tap has dropped %d frames", stats.Drops))
	}
	return append(frames, queued...)
}
