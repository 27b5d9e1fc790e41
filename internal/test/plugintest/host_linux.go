package plugintest

import (
	"errors"
	"net"
	"testing"
	"time"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// NewHost is [rig.NewHost] with the kernel's defaults, because plugins have to deal with duplicate address detection.
func NewHost(t testing.TB) *rig.Host {
	t.Helper()
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	ns, err := cnitest.NewNamespace()
	rig.Must(t, err)
	return rig.HostOf(t, ns)
}

// Open returns a handle of the namespace at a path until the test ends.
func Open(t testing.TB, path string) *netif.Namespace {
	t.Helper()
	handle, err := netif.Open(path)
	rig.Must(t, err)
	t.Cleanup(handle.Close)
	return handle
}

// Serve answers on a port, over TCP and UDP, with the prefix and the client's address.
func Serve(t testing.TB, ns *cnitest.Namespace, port int, prefix string) (stop func()) {
	t.Helper()
	var tcp *net.TCPListener
	var udp *net.UDPConn
	rig.Must(t, ns.Do(func() (err error) {
		tcp, err = net.ListenTCP("tcp", &net.TCPAddr{Port: port})
		if err == nil {
			udp, err = net.ListenUDP("udp", &net.UDPAddr{Port: port})
		}
		return err
	}))
	answer := func(client net.Addr) []byte {
		host, _, _ := net.SplitHostPort(client.String())
		return []byte(prefix + host)
	}
	go func() {
		for conn, err := tcp.Accept(); err == nil; conn, err = tcp.Accept() {
			_, _ = conn.Write(answer(conn.RemoteAddr()))
			_ = conn.Close()
		}
	}()
	go func() {
		buf := make([]byte, 8)
		for _, client, err := udp.ReadFrom(buf); err == nil; _, client, err = udp.ReadFrom(buf) {
			_, _ = udp.WriteTo(answer(client), client)
		}
	}()
	stop = func() { _, _ = tcp.Close(), udp.Close() }
	t.Cleanup(stop)
	return stop
}

// Ask returns the answer of [Serve] at an address.
func Ask(ns *cnitest.Namespace, network, address string) (string, error) {
	var conn net.Conn
	err := ns.Do(func() (err error) {
		conn, err = net.DialTimeout(network, address, time.Minute)
		return err
	})
	if err != nil {
		return "", err
	}
	defer func() { _ = conn.Close() }()
	if network == "udp" {
		if _, err := conn.Write([]byte("?")); err != nil {
			return "", err
		}
	}
	limited := conn.SetDeadline(time.Now().Add(time.Minute))
	buf := make([]byte, 100)
	size, err := conn.Read(buf)
	return string(buf[:size]), errors.Join(limited, err)
}
