package agent_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// The echo servers listen on echoPort. They precede each answer with the client's address, in 16 bytes.
const (
	echoPort   = 80
	echoHeader = 16
)

// serveEcho answers TCP and UDP until the test ends.
func serveEcho(t *testing.T, ns *cnitest.Namespace, ips []netip.Addr) {
	for _, ip := range ips {
		at := netip.AddrPortFrom(ip, echoPort)
		listener := listen(t, ns, "tcp", at.String())
		go func() {
			for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
				go echoStream(t, conn)
			}
		}()
		var socket *net.UDPConn
		require.NoError(t, ns.Do(func() (err error) {
			socket, err = net.ListenUDP("udp", net.UDPAddrFromAddrPort(at))
			return err
		}))
		t.Cleanup(func() { _ = socket.Close() })
		go echoDatagrams(socket)
	}
}

// echoStream answers messages that begin with their length.
func echoStream(t *testing.T, conn net.Conn) {
	defer conn.Close()
	defer context.AfterFunc(t.Context(), func() { _ = conn.Close() })()
	client := conn.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().As16()
	for {
		var size uint16
		if binary.Read(conn, binary.BigEndian, &size) != nil {
			return
		}
		message := make([]byte, size)
		if _, err := io.ReadFull(conn, message); err != nil {
			return
		}
		_, _ = conn.Write(append(client[:], message...)) // the next read fails, too
	}
}

func echoDatagrams(socket *net.UDPConn) {
	message := make([]byte, 1<<16)
	for {
		n, from, err := socket.ReadFromUDPAddrPort(message)
		if err != nil {
			return
		}
		client := from.Addr().As16()
		_, _ = socket.WriteToUDPAddrPort(append(client[:], message[:n]...), from) // the client repeats its question
	}
}

// An echoClient is a connection to an echo server.
type echoClient struct {
	net.Conn
	asked atomic.Uint32
}

func dialEcho(ns *cnitest.Namespace, network string, from netip.Addr, port int, to netip.AddrPort, limit time.Duration,
) (*echoClient, error) {
	dialer := net.Dialer{Timeout: limit, KeepAlive: -1, LocalAddr: &net.TCPAddr{IP: from.AsSlice(), Port: port}}
	if network == "udp" {
		dialer.LocalAddr = &net.UDPAddr{IP: from.AsSlice(), Port: port}
	}
	c := &echoClient{}
	return c, ns.Do(func() (err error) {
		c.Conn, err = dialer.Dial(network, to.String())
		return err
	})
}

// abort closes the connection without retransmissions, which a later tap would record.
func (c *echoClient) abort() {
	if stream, ok := c.Conn.(*net.TCPConn); ok {
		_ = stream.SetLinger(0)
	}
	if c.Conn != nil {
		_ = c.Close()
	}
}

// ask sends a text, repeated to about a size, and returns the source that the server has seen.
func (c *echoClient) ask(text string, size int, limit time.Duration) (netip.Addr, error) {
	message := fmt.Appendf(bytes.Repeat([]byte(text), max(1, size/len(text))), "%d.", c.asked.Add(1))
	answer := make([]byte, echoHeader+len(message))
	exchange := c.exchangeInStream
	if _, ok := c.Conn.(*net.UDPConn); ok {
		exchange = c.exchangeDatagrams
	}
	if err := exchange(message, answer, time.Now().Add(limit)); err != nil {
		return netip.Addr{}, fmt.Errorf("%d bytes: %w", len(message), err)
	}
	return netip.AddrFrom16([echoHeader]byte(answer)).Unmap(), nil
}

func (c *echoClient) exchangeInStream(message, answer []byte, deadline time.Time) error {
	if err := c.SetDeadline(deadline); err != nil {
		return err
	}
	if _, err := c.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(message))), message...)); err != nil {
		return err
	}
	if _, err := io.ReadFull(c, answer); err != nil {
		return err
	}
	if !bytes.Equal(answer[echoHeader:], message) {
		return errors.New("the answer differs")
	}
	return nil
}

// exchangeDatagrams repeats the message, because one is lost when the sender learns the MTU of a path, or when the
// kernel ends an outdated translation. The last byte differs each time: wireguard-go sends a checksum of 0 as it is,
// and not as 0xffff, so IPv6 would drop every copy of such a datagram.
func (c *echoClient) exchangeDatagrams(message, answer []byte, deadline time.Time) error {
	last := len(message) - 1
	for ; time.Now().Before(deadline); message[last]++ {
		if err := c.SetDeadline(time.Now().Add(20 * step)); err != nil {
			return err
		}
		_, err := c.Write(message)
		for err == nil {
			var n int
			if n, err = c.Read(answer); n == len(answer) && bytes.HasPrefix(answer[echoHeader:], message[:last]) {
				return nil
			}
		}
		if !errors.Is(err, os.ErrDeadlineExceeded) && !errors.Is(err, syscall.EMSGSIZE) && !errors.Is(err, syscall.EPERM) {
			return err
		}
	}
	return os.ErrDeadlineExceeded
}

// kubeProxy has the rules of kube-proxy that do not depend on a Service.
const kubeProxy = `table inet proxy {
	chain services {}
	chain prerouting { type nat hook prerouting priority -100; jump services; }
	chain output { type nat hook output priority -100; jump services; }
	chain postrouting {
		type nat hook postrouting priority 100
		meta mark & 0x4000 != 0 meta mark set meta mark ^ 0x4000 masquerade fully-random
	}
	chain forward { type filter hook forward priority 0; ct state invalid drop; }
}`

// A stream is a TCP connection whose two ends the test holds.
type stream struct{ client, server net.Conn }

// connect dials an address that leads to port 8080 of a pod.
func connect(t *testing.T, from, to *pod, at string) (s stream) {
	t.Helper()
	listener := listen(t, to.ns, "tcp4", ":8080")
	defer listener.Close()
	require.NoError(t, from.ns.Do(func() (err error) {
		if s.client, err = net.DialTimeout("tcp", at, patience); err == nil {
			s.server, err = listener.Accept()
		}
		return err
	}))
	t.Cleanup(func() { _, _ = s.client.Close(), s.server.Close() })
	return s
}

func (p *pod) endpoint() string { return netip.AddrPortFrom(p.ips[0], 8080).String() }

func (s stream) roundTrip(t *testing.T, n int) {
	t.Helper()
	for range n {
		require.NoError(t, transfer(s.client, s.server, 1, patience))
		require.NoError(t, transfer(s.server, s.client, 1, patience))
	}
}

func transfer(from, to net.Conn, size int, limit time.Duration) error {
	go func() { _, _ = from.Write(make([]byte, size)) }() // the reader reports a failure
	_ = to.SetReadDeadline(time.Now().Add(limit))
	_, err := io.CopyN(io.Discard, to, int64(size))
	return err
}

// requireTooLarge requires that the sender of a packet learns of a smaller MTU, and lets it forget that again.
func requireTooLarge(t *testing.T, from, to *pod, size int) {
	t.Helper()
	sender := from.inside()
	for _, ip := range to.ips {
		_, err := from.ns.Ping(t.Context(), cnitest.Ping{To: ip, Size: size, DontFragment: true})
		require.Error(t, err)
		sender.awaitOutput(t, "ip route get "+ip.String(), " mtu ", 1)
	}
	sender.do(t, "ip -4 route flush cache")
	sender.do(t, "ip -6 route flush cache")
}
