package portmap_test

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A narrow claim has the addresses and the clients that it names, whether it comes before or after a wide one.
func TestNarrowClaimLeavesTheRest(t *testing.T) {
	t.Parallel()
	for name, narrow := range map[string][]map[string]any{
		"one address":    {mapped("192.0.2.2:8080:80")},
		"some addresses": {mapped("0.0.0.0:8080:80"), {"conditionsV4": []string{"-d", "192.0.2.2/31"}}},
		"some clients":   {mapped("192.0.2.2:8080:80"), {"conditionsV4": []string{"-s", "192.0.2.8/29"}}},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t)
			a, b := n.container(t, "a", "10.1.0.5/24"), n.container(t, "b", "10.1.0.6/24")
			a.serve(t, 80)
			b.serve(t, 80)
			servers := func() (all string) {
				for _, addr := range []string{"192.0.2.1:8080", "192.0.2.2:8080"} {
					got, err := n.world.ask("tcp", addr)
					require.NoError(t, err, addr)
					all += got[:1]
				}
				return all
			}
			n.must(t, cni.CommandAdd, a, mapped("8080:80"))
			before := n.rules(t)
			n.must(t, cni.CommandAdd, b, narrow...)
			require.Equal(t, "ab", servers())
			n.must(t, cni.CommandCheck, a, mapped("8080:80"))
			n.must(t, cni.CommandCheck, b, narrow...)
			n.must(t, cni.CommandDel, b)
			require.Equal(t, "aa", servers())
			require.Equal(t, before, n.rules(t))

			n.must(t, cni.CommandDel, a)
			n.must(t, cni.CommandAdd, b, narrow...)
			n.must(t, cni.CommandAdd, a, mapped("8080:80"))
			require.Equal(t, "ab", servers())
			n.must(t, cni.CommandCheck, a, mapped("8080:80"))
			n.must(t, cni.CommandCheck, b, narrow...)
			n.must(t, cni.CommandDel, b)
			require.Equal(t, "aa", servers())
		})
	}
}

// The runtime gives the mappings of a container to each of its networks. Answers leave by the default route.
func TestPortLeadsToTheInterfaceWithTheDefaultRoute(t *testing.T) {
	t.Parallel()
	for _, order := range [][]string{{"eth0", "eth1"}, {"eth1", "eth0"}} {
		t.Run(fmt.Sprint(order), func(t *testing.T) {
			n := newNode(t)
			first := n.container(t, "a", "10.1.0.5/24")
			first.serve(t, 80)
			_, _, err := n.CreateVeth(netif.Veth{Name: "second", Peer: "eth1"}, first.Namespace)
			require.NoError(t, err)
			require.NoError(t, errors.Join(n.Named("second").AddAddresses(prefixes("10.2.0.1/24")...),
				first.Named("eth1").AddAddresses(prefixes("10.2.0.5/24")...)))
			require.NoError(t, errors.Join(n.Named("second").SetUp(), first.Named("eth1").SetUp()))
			second := *first
			second.ifName, second.result = "eth1", &cni.Result{IPs: []cni.IP{{Address: netip.MustParsePrefix("10.2.0.5/24")}}}
			for _, ifName := range order {
				n.must(t, cni.CommandAdd, map[string]*space{"eth0": first, "eth1": &second}[ifName], mapped("8080:80"),
					map[string]any{"name": ifName})
			}
			_, err = n.world.ask("tcp", "192.0.2.1:8080")
			require.NoError(t, err)
			flows := n.flows(t, func(f conntrack.Flow) bool { return f.Orig.Dst.Port() == 8080 })
			require.Len(t, flows, 1)
			require.Equal(t, "10.1.0.5:80", flows[0].To.String())
			n.must(t, cni.CommandCheck, &second, mapped("8080:80"), map[string]any{"name": "eth1"})
		})
	}
}

func (n *node) flows(t *testing.T, wanted func(conntrack.Flow) bool) (found []conntrack.Flow) {
	t.Helper()
	require.NoError(t, conntrack.Delete(n.ns.NS, func(f conntrack.Flow) bool {
		if wanted(f) {
			found = append(found, f)
		}
		return false
	}))
	return found
}

// A program of the node had the port before. Its UDP flow would take the peer's packets; its TCP connection
// still works.
func TestFlowsThatAreOlderThanTheMapping(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a, other := n.container(t, "a", "10.1.0.5/24"), n.container(t, "other", "10.1.0.6/24")
	n.must(t, cni.CommandAdd, other, mapped("9090:80")) // switches the connection tracking on
	n.world.serve(t, 5060)
	require.NoError(t, n.ns.Do(func() error {
		listener, err := net.Listen("tcp4", ":5060")
		require.NoError(t, err)
		t.Cleanup(func() { _ = listener.Close() })
		for _, port := range []int{5060, 5061} {
			conn, err := net.DialUDP("udp4", &net.UDPAddr{Port: port}, &net.UDPAddr{IP: net.IPv4(192, 0, 2, 9), Port: 5060})
			require.NoError(t, err)
			_, err = conn.Write([]byte("?"))
			require.NoError(t, errors.Join(err, conn.SetDeadline(time.Now().Add(patience))))
			_, err = conn.Read(make([]byte, 64)) // a later answer would begin a new flow
			require.NoError(t, errors.Join(err, conn.Close()))
		}
		return nil
	}))
	require.NoError(t, n.world.ns.Do(func() error {
		conn, err := net.Dial("tcp4", "192.0.2.1:5060")
		if err == nil {
			t.Cleanup(func() { _ = conn.Close() })
		}
		return err
	}))
	n.must(t, cni.CommandAdd, a, mapped("5060:80/udp", "5060:80"))
	var left []string
	for _, f := range n.flows(t, func(f conntrack.Flow) bool { return f.Orig.Dst.Port() == 5060 }) {
		if f.Protocol == unix.IPPROTO_TCP {
			left = append(left, "tcp")
		} else {
			left = append(left, f.Orig.Src.String())
		}
	}
	require.ElementsMatch(t, []string{"tcp", "192.0.2.1:5061"}, left)
}

func TestContainerWithoutRouteStarts(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a := n.container(t, "a", "10.1.0.5/24")
	require.NoError(t, n.Named("cni0").DeleteAddresses(prefixes("10.1.0.1/24")...))
	for _, command := range []cni.Command{cni.CommandAdd, cni.CommandCheck, cni.CommandDel} {
		n.must(t, command, a, mapped("8080:80"))
	}
}

func TestLoopbackIsOpenOnlyWithItsGuard(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a, b := n.container(t, "a", "10.1.0.5/24"), n.container(t, "b", "10.1.0.6/24")
	step := func(command cni.Command, c *space, want string) {
		t.Helper()
		n.must(t, command, c, mapped("8080:80"))
		value, err := n.Named("cni0").Setting("ipv4/conf/route_localnet")
		require.NoError(t, err)
		require.Equal(t, want, value)
	}
	step(cni.CommandAdd, a, "1")
	step(cni.CommandAdd, b, "1")
	step(cni.CommandDel, a, "1")
	step(cni.CommandDel, b, "0")

	step(cni.CommandAdd, a, "1")
	require.NoError(t, nft.Flush(n.ns.NS))
	step(cni.CommandDel, a, "1") // the note is lost, so the setting may be another program's
	objects, err := nft.Objects(n.ns.NS)
	require.NoError(t, err)
	require.Contains(t, objects, nft.Object{Kind: nft.KindChain, Family: "inet", Table: "cnikit_hostports", Name: "input"})
	step(cni.CommandAdd, a, "1")
	step(cni.CommandDel, a, "1")
}

func TestStatusLeavesNothing(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	n.must(t, cni.CommandStatus, nil)
	objects, err := nft.Objects(n.ns.NS)
	require.NoError(t, err)
	require.Empty(t, objects)
}

// BenchmarkManyPorts shows that the cost of a port does not grow with their number.
func BenchmarkManyPorts(b *testing.B) {
	for _, count := range []int{1000, 10000} {
		b.Run(fmt.Sprint(count), func(b *testing.B) {
			n := newNode(b)
			a := n.container(b, "a", "10.1.0.5/24")
			ports := make([]string, count)
			for i := range ports {
				ports[i] = fmt.Sprintf("%d:%[1]d/udp", 20000+i)
			}
			config := mapped(ports...)
			for b.Loop() {
				n.must(b, cni.CommandAdd, a, config)
				n.must(b, cni.CommandDel, a)
			}
		})
	}
}
