package flannel

import (
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
)

// A node is node 1, with the peers 2 and 3. It has no agent: each step is one call of Apply, as after a restart.
type node struct {
	*rig.Host
	config   Config
	topology overlay.Topology
	tunnel   bool // flannel's backend is vxlan
}

func peer(number int) overlay.Peer {
	return overlay.Peer{PodCIDRs: []netip.Prefix{
		netip.MustParsePrefix(fmt.Sprintf("10.244.%d.0/24", number)),
		netip.MustParsePrefix(fmt.Sprintf("fd00:%d::/64", number)),
	}}
}

// newNode returns a node with flannel's files and devices, and with our IPv4 routes.
func newNode(t *testing.T, backend string) *node {
	self, dir := peer(1), t.TempDir()
	n := &node{
		Host: rig.NewHost(t), tunnel: backend == "vxlan",
		topology: overlay.Topology{Self: &self, Peers: []overlay.Peer{peer(2), peer(3)}},
		config: Config{Files: conflist.Settings{
			Dir: dir, DataDir: filepath.Join(dir, "leases"), RunDir: filepath.Join(dir, "run", "cnikit"),
			Network: "cbr0", Plugin: "bridge", Bridge: "cni0", Device: "cnikit.5000",
		}},
	}
	n.config.Files.Load(t.Context(), slog.New(slog.DiscardHandler))

	put := func(path, text string) {
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	}
	put(filepath.Join(dir, "10-flannel.conflist"), `{"name": "cbr0", "type": "flannel"}`)
	put(n.config.subnetFile(), "FLANNEL_NETWORK=10.244.0.0/16 FLANNEL_SUBNET=10.244.1.1/24 "+
		"FLANNEL_IPV6_NETWORK=fd00::/16 FLANNEL_IPV6_SUBNET=fd00:1::1/64")

	n.Sysctl("net/ipv4/conf/all/rp_filter", "2")
	n.IP("link set lo up")
	n.Bridge("eth0", "192.0.2.1/24", "2001:db8::1/64")
	n.IP("link add cnikit.5000 up type vxlan id 5000 dstport 8472",
		"route add 10.244.2.0/24 via 10.244.2.0 dev cnikit.5000 onlink proto 155 metric 20000000",
		"route add 10.244.3.0/24 via 10.244.3.0 dev cnikit.5000 onlink proto 155 metric 20000000")
	if n.tunnel {
		n.IP("link add flannel.1 up type vxlan id 1 dstport 8472", "link add flannel-v6.1 up type vxlan id 2 dstport 8472")
	}
	return n
}

// addNeighbor writes the entry for a Pod CIDR on flannel's device, and returns the arguments of the route over it.
func (n *node) addNeighbor(cidr netip.Prefix) string {
	device := "flannel.1"
	if cidr.Addr().Is6() {
		device = "flannel-v6.1"
	}

	n.IP(fmt.Sprintf("neigh replace %v lladdr 02:00:00:00:00:01 dev %s nud permanent", cidr.Addr(), device))
	return fmt.Sprintf("%v via %v dev %s onlink", cidr, cidr.Addr(), device)
}

// addLease writes flanneld's entries for a node. The options end each route.
func (n *node) addLease(number int, options string) {
	for family, cidr := range peer(number).PodCIDRs {
		route := fmt.Sprintf("%v via %s%d", cidr, []string{"192.0.2.", "2001:db8::"}[family], number)
		if n.tunnel {
			route = n.addNeighbor(cidr)
		}
		n.IP("route replace " + route + " " + options)
	}
}

// apply brings the node to a step, and returns its new state.
func (n *node) apply(step Step) (s State) {
	n.config.Step = step
	n.In(func() (err error) {
		if _, err := n.config.Apply(n.T.Context(), n.topology, true); err != nil {
			return err
		}
		s, err = n.config.Observe(n.T.Context(), n.topology)
		return err
	})
	return s
}

// requireRoutes compares flannel's routes, each as its destination, its protocol and possibly "demoted".
func (n *node) requireRoutes(want ...string) {
	n.T.Helper()
	table := n.Run("ip -N -details -4 route; ip -N -details -6 route")

	var have []string
	for _, m := range regexp.MustCompile(`(\S+) via \S+ dev (?:eth0|flannel\S+) proto (\d+)(.*)`).
		FindAllStringSubmatch(table, -1) {
		route := m[1] + " " + m[2]
		if strings.Contains(m[3], "metric 33554432") {
			route += " demoted"
		}
		have = append(have, route)
	}
	require.ElementsMatch(n.T, want, have, table)
}

func eachBackend(t *testing.T, test func(*testing.T, *node)) {
	for _, backend := range []string{"vxlan", "host-gw"} {
		t.Run(backend, func(t *testing.T) { test(t, newNode(t, backend)) })
	}
}

func TestEachRouteKeepsItsProtocol(t *testing.T) {
	eachBackend(t, func(t *testing.T, n *node) {
		n.addLease(2, "proto boot")
		n.addLease(3, "proto 77")
		s := n.apply(Beside)
		assert.Equal(t, 4, s.Leading)
		assert.Zero(t, s.Missing)

		n.apply(Bypass)
		n.requireRoutes("10.244.2.0/24 3 demoted", "fd00:2::/64 3 demoted",
			"10.244.3.0/24 77 demoted", "fd00:3::/64 77 demoted")
		require.ErrorContains(t, n.Do(func() error { return sendsByFlannel("cnikit.5000") }), "lacks 2 routes")

		n.apply(Beside)
		n.requireRoutes("10.244.2.0/24 3", "fd00:2::/64 3", "10.244.3.0/24 77", "fd00:3::/64 77")
		n.In(func() error { return sendsByFlannel("cnikit.5000") })

		n.apply(Bypass)
		n.apply(Remove)
		n.requireRoutes()
	})
}

// Earlier agents demoted only unmarked routes, and did so in the same way.
func TestRoutesThatAnEarlierAgentDemotedAreRestored(t *testing.T) {
	eachBackend(t, func(_ *testing.T, n *node) {
		n.addLease(2, "proto boot metric 33554432")
		n.addLease(3, "proto boot metric 33554432")
		n.addLease(3, "proto 77") // flanneld was upgraded

		n.apply(Beside)
		n.requireRoutes("10.244.2.0/24 3", "fd00:2::/64 3", "10.244.3.0/24 77", "fd00:3::/64 77")
	})
}

// Nothing would bring the route back later, when the Node is usable again.
func TestARouteIsRestoredWithoutItsNode(t *testing.T) {
	eachBackend(t, func(_ *testing.T, n *node) {
		n.addLease(3, "proto 77")
		n.apply(Bypass)

		n.topology.Peers = n.topology.Peers[:1]
		n.apply(Beside)
		n.requireRoutes("10.244.3.0/24 77", "fd00:3::/64 77")
	})
}

// flanneld deletes the entry when it gives up on an IPv6 route.
func TestARouteWithoutItsNeighborEntryIsNotRestored(t *testing.T) {
	n := newNode(t, "vxlan")
	n.addLease(2, "proto 77")
	n.apply(Bypass)

	n.IP("neigh del fd00:2:: dev flannel-v6.1")
	n.apply(Beside)
	n.requireRoutes("10.244.2.0/24 77")
}

func TestAnotherVersionOfFlanneldReplacesTheDemotedRoutes(t *testing.T) {
	eachBackend(t, func(_ *testing.T, n *node) {
		n.addLease(2, "proto boot metric 33554432")
		n.addLease(2, "proto 77")
		n.addLease(3, "proto 77 metric 33554432")
		n.addLease(3, "proto boot")

		n.apply(Bypass)
		n.requireRoutes("10.244.2.0/24 77 demoted", "fd00:2::/64 77 demoted",
			"10.244.3.0/24 3 demoted", "fd00:3::/64 3 demoted")
	})
}

func TestARejectedIPv6RouteGetsTheProtocolOfItsIPv4Route(t *testing.T) {
	n := newNode(t, "vxlan")
	n.addLease(2, "proto boot")
	n.addLease(3, "proto 77 metric 33554432")
	n.IP("route del fd00:2::/64", "route del fd00:3::/64")

	n.apply(Beside)
	n.requireRoutes("10.244.2.0/24 3", "fd00:2::/64 3", "10.244.3.0/24 77", "fd00:3::/64 77")
}

func TestARejectedIPv6RouteIsWrittenWithoutIPv4(t *testing.T) {
	n := newNode(t, "vxlan")
	n.IP("link del flannel.1")
	n.addNeighbor(peer(2).PodCIDRs[1])

	n.apply(Beside)
	n.requireRoutes("fd00:2::/64 3")
}

// When flanneld 0.29 starts, it deletes the routes to subnets without a lease, but not their neighbor entries.
func TestStaleRoutesStayDeleted(t *testing.T) {
	for _, step := range []Step{Beside, Bypass} {
		t.Run(string(step), func(t *testing.T) {
			eachBackend(t, func(t *testing.T, n *node) {
				n.addLease(2, "proto 77")
				n.addLease(3, "proto 77")
				n.apply(step)

				n.IP("route del 10.244.3.0/24 proto 77", "route del fd00:3::/64 proto 77")
				assert.Equal(t, 2, n.apply(Beside).Missing)
				n.requireRoutes("10.244.2.0/24 77", "fd00:2::/64 77")
				require.ErrorContains(t, n.Do(func() error { return sendsByFlannel("cnikit.5000") }), "10.244.3.0/24")
			})
		})
	}
}

func TestRoutesWithoutANode(t *testing.T) {
	n := newNode(t, "host-gw")
	n.IP("route add 10.244.7.0/24 via 192.0.2.7", "route add 10.244.8.0/24 via 192.0.2.8 proto 77",
		"route add 10.244.10.0/23 via 192.0.2.10 proto 77", // Pod CIDRs may differ in size
		"route add 10.244.128.0/20 via 192.0.2.9",
		"route add 10.244.20.0/24 via 192.0.2.9 proto bird", "route add 10.244.21.0/24 dev eth0 proto 77")

	s := n.apply(Bypass)
	assert.Equal(t, "[10.244.7.0/24 10.244.8.0/24 10.244.10.0/23]", fmt.Sprint(s.orphans))
	assert.Equal(t, "[10.244.128.0/20]", fmt.Sprint(s.neighbors))
}

func TestUnreachableRoutesToTheOwnPodCIDRsAreIgnored(t *testing.T) {
	eachBackend(t, func(t *testing.T, n *node) {
		n.addLease(2, "proto 77")
		n.addLease(3, "proto boot")
		n.IP("route add unreachable 10.244.1.0/24 proto 157 metric 40000000",
			"route add unreachable fd00:1::/64 proto 157 metric 40000000")

		for _, step := range []Step{Beside, Bypass, Beside, Remove, Remove} {
			s := n.apply(step)
			assert.Empty(t, s.orphans, step)
			assert.Empty(t, s.neighbors, step)
			assert.NotContains(t, s.uplinks, "lo", step)
			assert.Equal(t, 2, strings.Count(n.Run("ip -4 route; ip -6 route"), "unreachable"), step)
		}
	})
}
