package main

import (
	"fmt"
	"io"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
)

// These differ from the usual values, so that a hard-coded one shows.
const proxyUser, proxyPort = 2102, 4143

// An endpoint is one end of the pod's link. It has an IPv4 and an IPv6 address, and a server on port 80.
type endpoint struct {
	*cnitest.Namespace
	ips []netip.Addr
}

func newEndpoint(t *testing.T, ns *cnitest.Namespace, ifname string, prefixes ...string) endpoint {
	links, err := netif.Open(ns.Path())
	require.NoError(t, err)
	defer links.Close()
	require.NoError(t, links.Named("lo").SetUp()) // as a runtime does

	e := endpoint{Namespace: ns}
	for _, text := range prefixes {
		prefix := netip.MustParsePrefix(text)
		require.NoError(t, links.Named(ifname).AddAddresses(prefix))
		e.ips = append(e.ips, prefix.Addr())
	}

	e.serve(t, 80, "server")
	return e
}

// serve answers each connection with a name.
func (e endpoint) serve(t *testing.T, port int, name string) {
	for _, network := range []string{"tcp4", "tcp6"} {
		var listener net.Listener
		require.NoError(t, e.Do(func() (err error) {
			listener, err = net.Listen(network, fmt.Sprint(":", port))
			return err
		}))
		t.Cleanup(func() { listener.Close() })

		go func() {
			for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
				fmt.Fprint(conn, name)
				conn.Close()
			}
		}()
	}
}

// asUser runs fn in the namespace, so that its sockets belong to the user.
func (e endpoint) asUser(user int, fn func() error) error {
	return e.Do(func() error {
		previous, _ := unix.SetfsuidRetUid(user) // it affects only this thread, and reports no failure
		defer func() { _ = unix.Setfsuid(previous) }()

		if now, _ := unix.SetfsuidRetUid(user); now != user {
			return fmt.Errorf("cannot become user %d", user)
		}
		return fn()
	})
}

// reaches returns who answers a user's connection to port 80.
func (e endpoint) reaches(t *testing.T, user int, ip netip.Addr) string {
	var conn net.Conn
	require.NoError(t, e.asUser(user, func() (err error) {
		conn, err = net.DialTimeout("tcp", netip.AddrPortFrom(ip, 80).String(), time.Minute)
		return err
	}))
	defer conn.Close()

	name, err := io.ReadAll(conn)
	require.NoError(t, err)
	return string(name)
}

// addToMesh runs ADD for a dual-stack pod, and starts its proxy.
func addToMesh(t *testing.T) (pod, node endpoint) {
	cnitest.Need(t)
	needNFT(t)
	mesh := target(t, strings.Replace(conf, "15001", fmt.Sprint(proxyPort), 1))
	mesh.Args, mesh.Env = cnitest.FakePod(t, strings.Replace(withProxy, "1337", fmt.Sprint(proxyUser), 1), inMesh)

	calls := cnitest.NewLifecycle(t, mesh)
	result, err := calls.Add()
	require.NoError(t, err)

	node = newEndpoint(t, calls.Node(), result.Interfaces[0].Name, "198.18.1.1/24", "2001:db8::1/64")
	pod = newEndpoint(t, calls.Container(), "eth0", result.IPs[0].Address.String(), "2001:db8::2/64")
	pod.serve(t, proxyPort, "proxy")
	return pod, node
}

func TestConnectionsReachTheProxy(t *testing.T) {
	pod, node := addToMesh(t)
	for _, ip := range node.ips {
		assert.Equal(t, "proxy", pod.reaches(t, 0, ip), "from the pod to %s", ip)
	}
	for _, ip := range pod.ips {
		assert.Equal(t, "proxy", node.reaches(t, 0, ip), "from outside to %s", ip)
		assert.Equal(t, "server", pod.reaches(t, 0, ip), "within the pod to %s", ip)
	}
}

// Without its exemption, the proxy would connect to itself. With a wider one, applications would bypass it.
func TestOnlyTheProxyIsExempt(t *testing.T) {
	pod, node := addToMesh(t)

	if err := pod.asUser(proxyUser, func() error { return nil }); err != nil {
		t.Logf("%v, as in a user namespace, so this test only reads the rules", err)
		listed, err := pod.Command(t.Context(), "nft", "--numeric", "list", "ruleset").CombinedOutput()
		require.NoError(t, err)
		assert.Regexp(t, fmt.Sprintf(`skuid (!= )?%d `, proxyUser), string(listed))
		return
	}

	for _, ip := range node.ips {
		assert.Equal(t, "server", pod.reaches(t, proxyUser, ip), "from the proxy to %s", ip)
		for _, user := range []int{proxyUser - 1, proxyUser + 1} {
			assert.Equal(t, "proxy", pod.reaches(t, user, ip), "from user %d to %s", user, ip)
		}
	}
}
