package portmap_test

import (
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestWhere has configurations, and the clients that reach the container at each address of the node.
func TestWhere(t *testing.T) {
	t.Parallel()
	const first, second, ipv6, loopback = "192.0.2.1", "192.0.2.2", "[2001:db8::1]", "127.0.0.1"
	for name, test := range map[string]struct {
		config       map[string]any
		ports        []string
		open, closed []string          // to the world, at port 8080; "127.0.0.1" is for the node itself
		client       map[string]string // that the container sees, by address
	}{
		"everywhere": {
			ports: []string{"8080:80"}, open: []string{first, second, ipv6, loopback},
			client: map[string]string{first: "192.0.2.9", loopback: "10.1.0.1"},
		},
		"any IPv4 address": {
			ports: []string{"0.0.0.0:8080:80"}, open: []string{first, second, loopback}, closed: []string{ipv6},
		},
		"any IPv6 address": {ports: []string{":::8080:80"}, open: []string{ipv6}, closed: []string{first, loopback}},
		"one address": {
			ports: []string{"192.0.2.2:8080:80"}, open: []string{second}, closed: []string{first, ipv6, loopback},
		},
		"one IPv6 address": {ports: []string{"2001:db8::1:8080:80"}, open: []string{ipv6}, closed: []string{first, loopback}},
		"loopback":         {ports: []string{"127.0.0.1:8080:80"}, open: []string{loopback}, closed: []string{first, ipv6}},
		"two entries": {
			ports: []string{"192.0.2.2:8080:80", "8080:81"}, open: []string{second}, closed: []string{first, ipv6},
		},
		"the first entry wins": {
			ports: []string{"8080:80", "192.0.2.2:8080:81"}, open: []string{first, second, ipv6, loopback},
		},
		"iptables destination": {
			config: map[string]any{"conditionsV4": []string{"!", "-d", "192.0.2.2/32"}}, ports: []string{"8080:80"},
			open: []string{first, ipv6}, closed: []string{second},
		},
		"nftables destination": {
			config: map[string]any{"conditionsV4": []string{"ip daddr != { 192.0.2.2, 198.51.100.0/24 }"}},
			ports:  []string{"8080:80"}, open: []string{first, ipv6}, closed: []string{second},
		},
		"source and IPv6": {config: map[string]any{
			"conditionsV4": []string{"-s", "10.0.0.0/8"}, "conditionsV6": []string{"!", "-d", "2001:db8::/32"},
		}, ports: []string{"8080:80"}, closed: []string{first, ipv6}},
		"overlapping prefixes": {
			config: map[string]any{"conditionsV4": []string{"-s", "192.0.2.8/29,192.0.2.0/24,192.0.2.9"}},
			ports:  []string{"8080:80"}, open: []string{first, ipv6}, closed: []string{loopback},
		},
		"masquerade all": {
			config: map[string]any{"masqAll": true}, ports: []string{"8080:80"}, open: []string{first, ipv6},
			client: map[string]string{first: "10.1.0.1", ipv6: "fd01::1"},
		},
		"masquerade nothing": {
			config: map[string]any{"snat": false}, ports: []string{"8080:80"}, open: []string{first, ipv6},
			client: map[string]string{first: "192.0.2.9"},
		},
		"keys without an effect": {
			config: map[string]any{"backend": "iptables", "markMasqBit": 5, "externalSetMarkChain": "KUBE-MARK-MASQ"},
			ports:  []string{"8080:80"}, open: []string{first, ipv6, loopback},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := newNode(t)
			c := n.container(t, "a", "10.1.0.5/24", "fd01::5/64")
			c.serve(t, 80)
			n.must(t, cni.CommandAdd, c, test.config, mapped(test.ports...))
			n.must(t, cni.CommandCheck, c, test.config, mapped(test.ports...))
			ask := func(addr string) (string, error) {
				if addr == loopback {
					return n.ask("tcp", addr+":8080")
				}
				return n.world.ask("tcp", addr+":8080")
			}
			for _, addr := range test.open {
				got, err := ask(addr)
				require.NoError(t, err, addr)
				if want, ok := test.client[addr]; ok {
					require.Equal(t, "a "+want, got, addr)
				}
			}
			for _, addr := range test.closed {
				_, err := ask(addr)
				require.ErrorIs(t, err, unix.ECONNREFUSED, addr)
			}
			n.must(t, cni.CommandDel, c)
			require.Zero(t, n.rules(t))
			for _, addr := range test.open {
				_, err := ask(addr)
				require.ErrorIs(t, err, unix.ECONNREFUSED, "%s after DEL", addr)
			}
		})
	}
}

// If a neighbor sends packets for 127.0.0.1 to the node, they reach neither a container nor the node's own programs.
func TestLoopbackIsForTheNode(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a, b := n.container(t, "a", "10.1.0.5/24"), n.container(t, "b", "10.1.0.6/24")
	a.serve(t, 80)
	n.serve(t, 9090)
	n.must(t, cni.CommandAdd, a, mapped("127.0.0.1:8080:80"))
	require.NoError(t, b.Named("lo").DeleteAddresses(prefixes("127.0.0.1/8")...)) // b now routes that address to the node
	_, err := b.Named("eth0").SetSetting("ipv4/conf/route_localnet", "1")
	require.NoError(t, err)
	got, err := b.ask("tcp", "10.1.0.1:9090")
	require.NoError(t, err)
	require.Equal(t, "node 10.1.0.6", got)
	for _, addr := range []string{"127.0.0.1:8080", "127.0.0.1:9090"} {
		err := b.ns.Do(func() error {
			conn, err := net.DialTimeout("tcp", addr, time.Second)
			if err != nil {
				return err
			}
			return conn.Close()
		})
		assert.True(t, os.IsTimeout(err), "the node does not drop packets to %s: the dial returns %v", addr, err)
	}
}

// A client keeps its port while containers are replaced. Each datagram must reach the current container.
func TestUDPFollowsTheMapping(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a, b := n.container(t, "a", "10.1.0.5/24", "fd01::5/64"), n.container(t, "b", "10.1.0.6/24", "fd01::6/64")
	a.serve(t, 80)
	b.serve(t, 80)
	for _, node := range []string{"192.0.2.1:8080", "[2001:db8::1]:8080"} {
		var client net.Conn
		require.NoError(t, n.world.ns.Do(func() (err error) { client, err = net.Dial("udp", node); return err }))
		t.Cleanup(func() { _ = client.Close() })
		answers := func(who string) {
			t.Helper()
			buf := make([]byte, 100)
			require.Eventually(t, func() bool { // the first datagram may be sent before the address is resolved
				_, _ = client.Write([]byte("?"))
				_ = client.SetReadDeadline(time.Now().Add(time.Second))
				read, err := client.Read(buf)
				return err == nil && strings.HasPrefix(string(buf[:read]), who+" ")
			}, patience, time.Millisecond, "%s does not answer at %s", who, node)
		}
		_, err := client.Write([]byte("?")) // without a container the node treats the datagram as its own
		require.NoError(t, err)
		n.must(t, cni.CommandAdd, a, mapped("8080:80/udp"))
		answers("a")
		n.must(t, cni.CommandAdd, b, mapped("8080:80/udp")) // a was never deleted
		answers("b")
		n.must(t, cni.CommandDel, a)
		answers("b")
		n.must(t, cni.CommandDel, b)
		stop := n.serve(t, 8080)
		answers("node")
		stop()
	}
}

// A container that died without a DEL had the port at one address of the node, and the next one claims all addresses.
func TestDeadContainerDoesNotKeepANarrowPort(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	dead, alive := n.container(t, "a", "10.1.0.5/24"), n.container(t, "b", "10.1.0.6/24")
	wide := n.container(t, "c", "10.1.0.7/24")
	alive.serve(t, 80)
	wide.serve(t, 80)
	n.must(t, cni.CommandAdd, dead, mapped("192.0.2.1:8080:80", "192.0.2.1:8080:80/udp"))
	n.must(t, cni.CommandAdd, alive, mapped("192.0.2.2:8080:80", "192.0.2.2:8080:80/udp"))
	require.NoError(t, n.Named("vetha").Delete())
	n.must(t, cni.CommandAdd, wide, mapped("8080:80", "8080:80/udp"))
	for addr, want := range map[string]string{"192.0.2.1:8080": "c", "192.0.2.2:8080": "b"} {
		for _, protocol := range []string{"tcp", "udp"} {
			got, err := n.world.ask(protocol, addr)
			require.NoError(t, err)
			require.Equal(t, want+" 192.0.2.9", got)
		}
	}
	for _, c := range []*space{dead, alive, wide} {
		n.must(t, cni.CommandDel, c)
	}
	require.Zero(t, n.rules(t))
}

// The next container claims the same addresses as one that may have died without a DEL, or fewer.
func TestNewestHasThePort(t *testing.T) {
	t.Parallel()
	for name, ports := range map[string][2]string{
		"alike at one": {"192.0.2.1:8080:80", "192.0.2.1:8080:80"}, "to one": {"8080:80", "192.0.2.1:8080:80"},
		"alike": {"8080:80", "8080:80"},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t)
			a, b := n.container(t, "a", "10.1.0.5/24", "fd01::5/64"), n.container(t, "b", "10.1.0.6/24", "fd01::6/64")
			a.serve(t, 80)
			b.serve(t, 80)
			answers := func(want string) {
				t.Helper()
				got, err := n.world.ask("tcp", "192.0.2.1:8080")
				require.NoError(t, err)
				require.Equal(t, want+" 192.0.2.9", got)
			}
			n.must(t, cni.CommandAdd, a, mapped(ports[0]))
			before := n.rules(t)
			n.must(t, cni.CommandAdd, b, mapped(ports[1]))
			answers("b")
			n.must(t, cni.CommandCheck, a, mapped(ports[0]))

			// a is still alive: it gets the port again when b is deleted, and keeps it when the other container is
			// deleted.
			n.must(t, cni.CommandDel, b)
			answers("a")
			require.Equal(t, before, n.rules(t))
			n.must(t, cni.CommandAdd, b, mapped(ports[1]))
			n.must(t, cni.CommandDel, a)
			answers("b")
			n.must(t, cni.CommandCheck, b, mapped(ports[1]))
			n.must(t, cni.CommandDel, b)
			require.Zero(t, n.rules(t))
		})
	}
}

// A port moves between containers in two transactions. CHECK must not report the state between them.
func TestCheckWhilePortMoves(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a, b := n.container(t, "a", "10.1.0.5/24"), n.container(t, "b", "10.1.0.6/24")
	n.must(t, cni.CommandAdd, a, mapped("8080:80"))
	var done atomic.Bool
	var checks sync.WaitGroup
	defer checks.Wait()
	defer done.Store(true)
	checks.Go(func() {
		var err error
		for ; err == nil && !done.Load(); time.Sleep(time.Millisecond) {
			_, err = n.call(cni.CommandCheck, a, mapped("8080:80"))
		}
		assert.NoError(t, err)
	})
	for range testenv.Scale(t, 10) {
		n.must(t, cni.CommandAdd, b, mapped("8080:80"))
		n.must(t, cni.CommandDel, b)
	}
}

// If another container has the address now, the first container no longer exists.
func TestMappingsGoWithTheAddress(t *testing.T) {
	n := newNode(t)
	a := n.container(t, "a", "10.1.0.5/24")
	n.must(t, cni.CommandAdd, a, mapped("8080:80", "9090:80/udp"))
	b := *a
	b.id = "b"
	n.must(t, cni.CommandAdd, &b, mapped("7070:80"))
	_, err := n.world.ask("tcp", "192.0.2.1:8080")
	require.ErrorIs(t, err, unix.ECONNREFUSED)
	n.must(t, cni.CommandDel, &b)
	require.Zero(t, n.rules(t))
}

func TestCleanUp(t *testing.T) {
	n := newNode(t)
	a, b := n.container(t, "a", "10.1.0.5/24"), n.container(t, "b", "10.1.0.6/24")
	valid := func(ids ...string) map[string]any {
		list := []map[string]any{}
		for _, id := range ids {
			list = append(list, map[string]any{"containerID": id, "ifname": "eth0"})
		}
		return map[string]any{"cni.dev/valid-attachments": list}
	}
	n.must(t, cni.CommandAdd, a)
	objects, err := nft.Objects(n.ns.NS)
	require.NoError(t, err)
	require.Empty(t, objects, "a container without ports")
	n.must(t, cni.CommandDel, a)
	n.must(t, cni.CommandGC, nil, valid())

	n.must(t, cni.CommandAdd, a, mapped("8080:80", "8080:80/sctp"))
	one := n.rules(t)
	n.must(t, cni.CommandAdd, a, mapped("8080:80", "8080:80/sctp"))
	require.Equal(t, one, n.rules(t), "added twice")
	n.must(t, cni.CommandAdd, b, mapped("9090:80"))
	n.must(t, cni.CommandGC, nil, valid("a", "b"))
	n.must(t, cni.CommandCheck, a, mapped("8080:80", "8080:80/sctp"))
	n.must(t, cni.CommandGC, nil, valid("a"))
	require.Equal(t, one, n.rules(t))
	n.must(t, cni.CommandCheck, a, mapped("8080:80", "8080:80/sctp"))

	n.must(t, cni.CommandAdd, b, mapped("9090:80", "9091:80", "9092:80/udp"))
	var dels sync.WaitGroup
	for range 8 {
		dels.Go(func() {
			_, err := n.call(cni.CommandDel, b, map[string]any{"prevResult": nil})
			assert.NoError(t, err)
		})
	}
	dels.Wait()
	require.Equal(t, one, n.rules(t))
	n.must(t, cni.CommandDel, a)
	require.Zero(t, n.rules(t))
}

// A media server has a mapping for each of many ports.
func TestManyPorts(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a := n.container(t, "a", "10.1.0.5/24", "fd01::5/64")
	a.serve(t, 20999)
	var ports []string
	count := 130 // more than one transaction
	if testenv.Everything(t) {
		count = 1000
	}
	for port := 21000 - count; port < 21000; port++ {
		ports = append(ports, fmt.Sprintf("%d:%d/udp", port, port))
	}
	n.must(t, cni.CommandAdd, a, mapped(ports...))
	n.must(t, cni.CommandCheck, a, mapped(ports...))
	got, err := n.world.ask("udp", "192.0.2.1:20999")
	require.NoError(t, err)
	require.Equal(t, "a 192.0.2.9", got)
	n.must(t, cni.CommandDel, a)
	require.Zero(t, n.rules(t))
}

func TestCheckFindsDamage(t *testing.T) {
	n := newNode(t)
	a := n.container(t, "a", "10.1.0.5/24", "fd01::5/64")
	_, err := n.call(cni.CommandCheck, a, mapped("8080:80"))
	require.Error(t, err)
	n.must(t, cni.CommandAdd, a, mapped("8080:80"))
	n.must(t, cni.CommandCheck, a, mapped("8080:80"))
	_, err = n.call(cni.CommandCheck, a, mapped("8080:80", "8081:80"))
	require.ErrorContains(t, err, "has lost")
	_, err = n.Named("cni0").SetSetting("ipv4/conf/route_localnet", "0")
	require.NoError(t, err)
	_, err = n.call(cni.CommandCheck, a, mapped("8080:80"))
	require.ErrorContains(t, err, "route_localnet of cni0 is 0; set it to 1")
	n.must(t, cni.CommandAdd, a, mapped("8080:80"))
	require.NoError(t, nft.Flush(n.ns.NS))
	_, err = n.call(cni.CommandCheck, a, mapped("8080:80"))
	require.ErrorContains(t, err, "table cnikit_hostports")
	n.must(t, cni.CommandStatus, nil)
}
