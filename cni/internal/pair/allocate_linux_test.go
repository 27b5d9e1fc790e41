package pair_test

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam/plugin"
)

const (
	four      = `[{"subnet": "10.1.0.0/24"}]`
	six       = `[{"subnet": "fd00:1::/64"}]`
	dualStack = four + "," + six
)

// A network is one of several on a node. via is the name of its bridge, or "ptp".
type network struct {
	node              *node
	name, via, leases string
	ranges, keys      string
}

func (n *node) network(t *testing.T, name, via, ranges string) *network {
	return &network{node: n, name: name, via: via, leases: t.TempDir(), ranges: ranges, keys: `"isDefaultGateway": true`}
}

func (w *network) call(command cni.Command, p *pod) error {
	b, r := bridge.Plugin(), ptp.Plugin()
	b.Delegates = cni.Builtin{"cnikit-ipam": plugin.Plugin().Handler()}
	r.Delegates = b.Delegates
	handler := b.Handler()
	if w.via == "ptp" {
		handler = r.Handler()
	}
	config := fmt.Sprintf(`{"cniVersion": "1.1.0", "name": %q, "type": "x", "bridge": %q, %s, "ipam": {"type": "cnikit-ipam", "dataDir": %q, "ranges": [%s]}`,
		w.name, w.via, w.keys, w.leases, w.ranges)
	if command != cni.CommandAdd {
		config += `, "prevResult": ` + string(p.result)
	}
	return w.node.Do(func() error {
		out, err := handler.Handle(context.Background(),
			cni.Invocation{Command: command, ContainerID: p.id(), IfName: "eth0", NetNS: p.Path(), Config: []byte(config + "}")})
		if err == nil && command == cni.CommandAdd {
			p.result = out
		}
		return err
	})
}

// start attaches a new container, and returns it with its addresses.
func (w *network) start(t *testing.T, number int) (*pod, string) {
	t.Helper()
	p := newPod(t, number)
	require.NoError(t, w.call(cni.CommandAdd, p))
	addrs, err := p.links.Named("eth0").Addresses()
	require.NoError(t, err)
	return p, strings.Trim(fmt.Sprint(addrs), "[]")
}

// unmark makes a container look like one of the reference plugins.
func (n *node) unmark(t *testing.T, p *pod) {
	t.Helper()
	require.NoError(t, n.links.Named(netif.HostName(p.id(), "eth0")).SetAlias(""))
}

func TestAddressOfFormerNetwork(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	for _, vias := range [][2]string{
		{"cni0", "cni0"}, {"old0", "cni0"}, {"ptp", "cni0"}, {"cni0", "ptp"}, {"ptp", "ptp"},
	} {
		for former, want := range map[string]string{four: "IPv4", six: "IPv6"} {
			t.Run(fmt.Sprintf("%s of %s, then %s", want, vias[0], vias[1]), func(t *testing.T) {
				t.Parallel()
				n := newNode(t, "")
				before, now := n.network(t, "before", vias[0], former), n.network(t, "now", vias[1], dualStack)
				old, _ := before.start(t, 1)
				n.unmark(t, old)
				before.start(t, 2)

				p, addrs := now.start(t, 3)
				require.Equal(t, "10.1.0.4/24 fd00:1::4/64", addrs)
				leases, _ := os.ReadDir(now.leases + "/now")
				require.NotContains(t, fmt.Sprint(leases), "10.1.0.2")
				require.NotContains(t, fmt.Sprint(leases), "fd00:1::3")
				require.NoError(t, now.call(cni.CommandCheck, p))
				p.serve(t)
				old.serve(t)
				for _, to := range []string{
					"10.1.0.4:80", "[fd00:1::4]:80", map[string]string{four: "10.1.0.2:80", six: "[fd00:1::2]:80"}[former],
				} {
					_, err := n.ask("tcp", to)
					require.NoError(t, err, to)
				}

				require.NoError(t, now.call(cni.CommandDel, p))
				state := strings.Join(n.state(t), "\n")
				require.NotContains(t, state, "10.1.0.4")
				require.NotContains(t, state, "fd00:1::4")
			})
		}
	}
}

func TestAddressIsFreeWhenItsUserIsGone(t *testing.T) {
	eachKind(t, func(t *testing.T, n *node) {
		via, single := strings.Replace(n.kind, "bridge", "cni0", 1), `[{"subnet": "10.1.0.0/30"}]`
		before, now := n.network(t, "before", via, single), n.network(t, "now", via, single)
		old, addr := before.start(t, 1)
		p := newPod(t, 2)
		state := n.state(t, p)
		require.ErrorContains(t, now.call(cni.CommandAdd, p),
			"has the address 10.1.0.2, through the node's "+netif.HostName(old.id(), "eth0"))
		require.Empty(t, state.Diff(n.state(t, p)))
		require.NoFileExists(t, now.leases+"/now/10.1.0.2")

		require.NoError(t, before.call(cni.CommandDel, old))
		_, again := now.start(t, 2)
		require.Equal(t, addr, again)
	})
}

// The node's route leads to the older bridge, so it does not show the containers of the newer one.
func TestAddressOnNewerBridge(t *testing.T) {
	t.Parallel()
	n := newNode(t, "")
	first, second := n.network(t, "first", "br1", four), n.network(t, "second", "br2", four)
	for i, w := range []*network{first, second, first, second} {
		_, addr := w.start(t, i)
		require.Equal(t, fmt.Sprintf("10.1.0.%d/24", i+2), addr)
	}
}

func TestAddressOfTheNode(t *testing.T) {
	eachKind(t, func(t *testing.T, n *node) {
		require.NoError(t, n.links.Named("lo").AddAddresses(netip.MustParsePrefix("10.1.0.2/32"),
			netip.MustParsePrefix("fd00:1::3/128")))
		_, addrs := n.network(t, "now", strings.Replace(n.kind, "bridge", "cni0", 1), dualStack).start(t, 1)
		require.Equal(t, "10.1.0.4/24 fd00:1::4/64", addrs)
	})
}

func TestIsolatedNetworksShareAddresses(t *testing.T) {
	t.Parallel()
	n := newNode(t, "")
	for i, routed := range []bool{false, true, false} {
		w := n.network(t, fmt.Sprint("net", i), fmt.Sprint("br", i), dualStack)
		w.keys = fmt.Sprintf(`"isGateway": %t`, routed)
		_, addrs := w.start(t, i)
		require.Equal(t, "10.1.0.2/24 fd00:1::2/64", addrs)
	}
}

// There are enough containers for the cache of the ports.
func TestLostLeases(t *testing.T) {
	t.Parallel()
	n := newNode(t, "bridge")
	w := n.network(t, "pods", "cni0", dualStack)
	var pods []*pod
	for i := range 12 {
		p, _ := w.start(t, i)
		pods = append(pods, p)
	}
	w.leases = t.TempDir()
	_, addrs := w.start(t, 20)
	require.Equal(t, "10.1.0.14/24 fd00:1::e/64", addrs)

	require.NoError(t, w.call(cni.CommandDel, pods[3]))
	w.leases = t.TempDir()
	_, addrs = w.start(t, 21)
	require.Equal(t, "10.1.0.5/24 fd00:1::5/64", addrs)
}

func TestRequestsDoNotGrowWithContainers(t *testing.T) {
	testenv.Long(t)
	eachKind(t, func(t *testing.T, n *node) {
		const round = 8 // ADDs, within which the cache of the ports is written
		var most [4]int
		for i := range len(most) * round {
			var f fault
			require.NoError(t, f.call(t, n, n.kind, cni.CommandAdd, newPod(t, i)))
			most[i/round] = max(most[i/round], f.sent)
		}
		t.Logf("most requests of an ADD in each round: %v", most)
		require.Less(t, most[3], most[1]+2*round, "each container would cost three; waits for the kernel vary")
	})
}

func TestLinkLocalGateway(t *testing.T) {
	eachKind(t, func(t *testing.T, n *node) {
		via := strings.Replace(n.kind, "bridge", "cni0", 1)
		w := n.network(t, "pods", via, `[{"subnet": "fd00:1::/64", "gateway": "fe80::1"}]`)
		w.keys += `, "ipMasq": true`
		world := n.uplink(t)
		a, addr := w.start(t, 1)
		require.Equal(t, "fd00:1::1/64", addr)
		b, _ := w.start(t, 2)
		if via == "ptp" { // it does not have isDefaultGateway
			require.NoError(t, a.links.Named("eth0").AddRoutes(
				netif.Route{Dst: netip.MustParsePrefix("::/0"), Via: netip.MustParseAddr("fe80::1")}))
			via = netif.HostName(a.id(), "eth0")
		}
		a.serve(t)
		world.serve(t)
		for _, way := range []struct {
			from       space
			to, source string
		}{{a.space, "[2001:db8::9]:80", "2001:db8::1"}, {b.space, "[fd00:1::1]:80", "fd00:1::2"}, {
			n.space, "[fd00:1::1]:80", "2001:db8::1",
		}} {
			source, err := way.from.ask("tcp", way.to)
			require.NoError(t, err, way.to)
			require.Equal(t, way.source, source)
		}
		require.NoError(t, w.call(cni.CommandCheck, a))

		route, gateway := netip.MustParsePrefix("fd00:1::/64"), netip.MustParsePrefix("fe80::1/64")
		if n.kind == "ptp" {
			route, gateway = netip.MustParsePrefix("fd00:1::1/128"), netip.MustParsePrefix("fe80::1/128")
		}
		require.NoError(t, n.links.Named(via).DeleteRoutes(netif.Route{Dst: route}))
		require.ErrorContains(t, w.call(cni.CommandCheck, a), "lost the route to "+route.String())
		require.NoError(t, n.links.Named(via).DeleteAddresses(gateway))
		require.ErrorContains(t, w.call(cni.CommandCheck, a), "lost the gateway address "+gateway.String())
		if n.kind == "bridge" {
			w.start(t, 3)
			require.NoError(t, w.call(cni.CommandCheck, a), "the next ADD restores both")
		}
	})
}

// A router on the bridge is the gateway.
func TestLinkLocalGatewayElsewhere(t *testing.T) {
	t.Parallel()
	n := newNode(t, "bridge")
	w := n.network(t, "pods", "cni0", `[{"subnet": "fd00:1::/64", "gateway": "fe80::1"}]`)
	w.keys, w.ranges = `"isGateway": false`, w.ranges+`], "routes": [{"dst": "::/0"}`
	router, _ := w.start(t, 1)
	require.NoError(t, router.links.Named("eth0").AddAddresses(netip.MustParsePrefix("fe80::1/64")))
	require.NoError(t, router.links.Named("lo").AddAddresses(netip.MustParsePrefix("2001:db8::9/128")))
	router.serve(t)
	p, _ := w.start(t, 2)
	source, err := p.ask("tcp", "[2001:db8::9]:80")
	require.NoError(t, err)
	require.Equal(t, "fd00:1::2", source)
	require.NoError(t, w.call(cni.CommandCheck, p))
}

// The kernel logs an address conflict for each advertisement of its own address that it receives.
func TestAnnouncementDoesNotReturn(t *testing.T) {
	t.Parallel()
	n, p := newNode(t, "bridge"), newPod(t, 8080)
	require.NoError(t, n.call(n.kind, cni.CommandAdd, p))
	require.NoError(t, n.call(n.kind, cni.CommandCheck, p), "hairpin mode is on")
	counters, err := p.Counters()
	require.NoError(t, err)
	require.NotZero(t, counters["Icmp6OutNeighborAdvertisements"], counters)
	require.Zero(t, counters["Icmp6InNeighborAdvertisements"])
}
