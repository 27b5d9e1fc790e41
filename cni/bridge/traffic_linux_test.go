package bridge_test

import (
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/plugintest"
)

// trafficTimeout is long, because tests of other packages may hold the kernel's lock on
// network configuration for seconds.
const trafficTimeout = time.Minute

// requireReach sends a packet with size bytes of payload, which must not be fragmented,
// and waits for the answer.
func requireReach(t *testing.T, from *space, addr netip.Addr, size int) {
	t.Helper()
	require.NoError(t, ping(t, from, addr, size))
}

func ping(t *testing.T, from *space, addr netip.Addr, size int) error {
	headers := 28
	if addr.Is6() {
		headers = 48
	}
	_, err := from.Ping(t.Context(),
		cnitest.Ping{To: addr, Size: size + headers, DontFragment: true, Timeout: trafficTimeout})
	return err
}

const testEtherType = 0x88b5 // for local experiments; IEEE 802

// packetSocket sends and receives frames of testEtherType on an interface.
func packetSocket(t *testing.T, s *space, ifName string) int {
	t.Helper()
	protocol := uint16(testEtherType>>8 | testEtherType&0xff<<8)
	var fd int
	require.NoError(t, s.Do(func() (err error) {
		if fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, int(protocol)); err != nil {
			return err
		}
		return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: protocol, Ifindex: s.link(t, ifName).Attrs().Index})
	}))
	t.Cleanup(func() { _ = unix.Close(fd) })
	return fd
}

// receives reports whether a frame arrives within the time.
func receives(t *testing.T, fd int, timeout time.Duration) bool {
	t.Helper()
	tv := unix.NsecToTimeval(timeout.Nanoseconds())
	require.NoError(t, unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &tv))
	for buf := make([]byte, 2000); ; {
		_, from, err := unix.Recvfrom(fd, buf, 0)
		if errors.Is(err, unix.EINTR) { // the kernel does not restart a call with a timeout after a signal, such as SIGCHLD
			continue
		}
		if err != nil {
			require.ErrorIs(t, err, unix.EAGAIN)
			return false
		}
		if from.(*unix.SockaddrLinklayer).Pkttype != unix.PACKET_OUTGOING {
			return true
		}
	}
}

// broadcast sends a frame whose source does not belong to an interface.
func broadcast(t *testing.T, fd int) {
	t.Helper()
	broadcastFrom(t, fd, net.HardwareAddr{2, 1, 1, 1, 1, 1})
}

func broadcastFrom(t *testing.T, fd int, mac net.HardwareAddr) {
	t.Helper()
	frame := slices.Concat([]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}, mac,
		[]byte{testEtherType >> 8, testEtherType & 0xff}, make([]byte, 46))
	_, err := unix.Write(fd, frame)
	require.NoError(t, err)
}

// requireAnswers checks the multicast group in which an interface answers for an IPv6
// address, and the link-local address. If one of them is missing, the first packet takes a
// second.
func (s *space) requireAnswers(t *testing.T, name string, addr netip.Addr) {
	t.Helper()
	var groups []byte
	require.NoError(t, s.Do(func() (err error) {
		groups, err = os.ReadFile("/proc/thread-self/net/igmp6")
		return err
	}))
	addrs, err := s.Conn.Addrs(s.link(t, name), unix.AF_INET6)
	require.NoError(t, err)
	linkLocal := 0
	for _, addr := range addrs {
		require.Zero(t, addr.Flags&unix.IFA_F_TENTATIVE,
			"without a valid link-local address nothing is solicited for others: %s", addr)
		if addr.Scope == unix.RT_SCOPE_LINK {
			linkLocal++
		}
	}
	require.Equal(t, 1, linkLocal)
	bytes := addr.As16()
	require.Regexp(t, name+` +ff0200000000000000000001ff`+hex.EncodeToString(bytes[13:])+" ", string(groups))
}

// requireOneWithin repeats an operation until one run takes less than the limit. A busy
// machine may delay some runs, but an operation that waits never succeeds.
func requireOneWithin(t *testing.T, limit time.Duration, took func(try int) time.Duration) {
	t.Helper()
	const tries = 20
	for try := range tries {
		if took := took(try); took < limit {
			t.Logf("took %v", took.Round(10*time.Microsecond))
			return
		}
	}
	require.Fail(t, "too slow", "none of %d took less than %v", tries, limit)
}

// requireFast limits the duration of an ADD with IPv6: duplicate address detection alone
// takes longer.
func requireFast(t *testing.T, add func(pod *space)) {
	t.Helper()
	requireOneWithin(t, time.Second, func(try int) time.Duration {
		pod := newSpace(t, fmt.Sprint("fast", try))
		start := time.Now()
		add(pod)
		return time.Since(start)
	})
}

func TestAddLatency(t *testing.T) {
	n := newNode(t)
	requireFast(t, func(pod *space) { n.mustAdd(t, pod, "eth0", config()) })
}

// TestFirstPacket sends from outside the node to the first container on it. The kernel
// does not forward to a neighbor that it cannot solicit yet.
func TestFirstPacket(t *testing.T) {
	const repeated = 900 * time.Millisecond // a lost solicitation is repeated after a second
	requireOneWithin(t, repeated, func(int) time.Duration {
		n, outside, pod := newNode(t), newSpace(t, "outside"), newSpace(t, "c1")
		n.connect(t, outside, "2001:db8::1/64", "2001:db8::2/64")
		require.NoError(t,
			outside.Conn.AddRoute(&netlink.Route{Dst: ipNet("fd00:1::/64"), Gw: netip.MustParseAddr("2001:db8::1").AsSlice()}))
		requireReach(t, outside, netip.MustParseAddr("2001:db8::1"), 10)
		r := n.mustAdd(t, pod, "eth0", config())
		start := time.Now()
		requireReach(t, outside, address(t, r, true), 10)
		return time.Since(start)
	})
}

// connect connects the node to a namespace outside of it.
func (n *node) connect(t *testing.T, outside *space, own, other string) {
	t.Helper()
	here := plugintest.Open(t, n.Path())
	there := plugintest.Open(t, outside.Path())
	_, _, err := here.CreateVeth(netif.Veth{Name: "uplink", Peer: "eth0"}, there)
	require.NoError(t, err)
	require.NoError(t, here.Named("uplink").AddAddresses(parse(own)...))
	require.NoError(t, there.Named("eth0").AddAddresses(parse(other)...))
	require.NoError(t, here.Named("uplink").SetUp())
	require.NoError(t, there.Named("eth0").SetUp())
	require.NoError(t, here.Named("uplink").WaitRunning(t.Context()))
	require.NoError(t, here.Named("uplink").WaitAnswering(t.Context(), parse(own)[0].Addr()))
	require.NoError(t, there.Named("eth0").WaitRunning(t.Context()))
	require.NoError(t, there.Named("eth0").WaitAnswering(t.Context(), parse(other)[0].Addr()))
}
