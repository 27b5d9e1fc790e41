package repair_test

import (
	"context"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/repair"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/reconcile"
)

// unreachable returns the destinations of the node's unreachable routes.
func (n *node) unreachable() (all []string) {
	for line := range strings.Lines(n.ip("route show table all type unreachable")) {
		all = append(all, strings.Fields(line)[1])
	}
	return all
}

func (n *node) awaitUnreachable(want ...string) {
	n.t.Helper()
	text := strings.Join(want, " ")
	rig.Await(n.t, "the unreachable routes are: "+text, func() bool { return strings.Join(n.unreachable(), " ") == text })
}

// withDefaultRoutes makes the far host the node's router. It routes the Pod CIDRs back to the node.
func (n *node) withDefaultRoutes() {
	n.ip("route add default via 192.0.2.9", "route add default via 2001:db8::9")
}

// connectError returns the error of a TCP connection from a host.
func connectError(from *pod, to netip.Addr) (err error) {
	from.In(func() error {
		_, err = net.DialTimeout("tcp", netip.AddrPortFrom(to, 80).String(), 10*time.Second)
		return nil
	})
	return err
}

func TestPacketsForADeletedPodAreRefused(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		n.withDefaultRoutes()
		n.keep()
		neighbor, deleted := n.attach("neighbor"), n.attach("deleted")
		n.reach(neighbor, deleted, n.far)

		runner, list := n.runtime()
		require.NoError(t, runner.Del(t.Context(), list, deleted.attachment()))
		for _, sender := range []*pod{neighbor, n.far} {
			require.ErrorIs(t, connectError(sender, deleted.Addrs[0]), syscall.EHOSTUNREACH, sender.id)
			require.ErrorIs(t, connectError(sender, deleted.Addrs[1]), syscall.ENETUNREACH, sender.id)
		}
		for _, addr := range deleted.Addrs {
			_, err := n.host.LinkTo(addr)
			require.ErrorIs(t, err, syscall.EHOSTUNREACH, "the node itself")
		}

		next := n.attach("next")
		n.reach(n.far, next)
		require.NoError(t, n.check(next))
	}, "ptp")
}

func TestANodeWithoutABridgeRefusesPacketsForItsPods(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		requireRefused := func(when string) {
			for _, cidr := range n.podCIDRs {
				_, err := n.host.LinkTo(cidr.Addr().Next().Next())
				require.ErrorIs(t, err, syscall.EHOSTUNREACH, when)
			}
		}
		n.withDefaultRoutes()
		stop := n.keep()
		requireRefused("before the first pod")

		first := n.attach("first")
		n.reach(n.far, first)
		require.NoError(t, n.check(first))
		n.settle()
		require.Len(t, n.unreachable(), 2, "beside the bridge")

		stop()
		n.ip("link del cni0")
		requireRefused("at once, and without a keeper")
	}, "bridge")
}

func TestUnreachableRoutesAreRepaired(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		n.keep()
		require.Equal(t, []string{"10.1.0.0/24", "fd00:1::/64"}, n.unreachable())

		n.ip("route del unreachable 10.1.0.0/24", "route del unreachable fd00:1::/64")
		n.awaitUnreachable("10.1.0.0/24", "fd00:1::/64")
		require.NotZero(t, rig.Repairs(t, n.engine))

		// The kernel keeps the IPv6 route on the loopback link, and deletes it when that link loses IPv6.
		n.ip("link set lo down")
		n.awaitUnreachable("10.1.0.0/24", "fd00:1::/64")
		n.ip("link set lo up")
		require.NoError(t, os.WriteFile("/proc/sys/net/ipv6/conf/lo/disable_ipv6", []byte("1"), 0))
		n.awaitUnreachable("10.1.0.0/24", "fd00:1::/64")
		n.settle()
	}, "ptp")
}

func TestUnreachableRoutesFollowThePodCIDRs(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		stop := n.keep()
		n.keeper.SetPodCIDRs(n.podCIDRs[1:], n.engine.Trigger) // the new conflist may take a while
		n.awaitUnreachable("fd00:1::/64")
		n.configure("10.2.0.0/24", "10.3.0.0/24")
		n.awaitUnreachable("10.2.0.0/24", "10.3.0.0/24")
		stop()

		n.configure("10.4.0.0/24")
		stop = n.keep()
		require.Equal(t, []string{"10.4.0.0/24"}, n.unreachable())
		stop()

		n.kind, n.network.Bridge = "bridge", "cni0"
		n.configure("10.4.0.0/24")
		n.keep()
		require.Equal(t, []string{"10.4.0.0/24"}, n.unreachable(), "after a switch to the bridge")
	}, "ptp")
}

func TestOnlyThePodCIDRsOfOurGatewaysAreUnreachable(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		n.keep()
		both := []string{"10.1.0.0/24", "fd00:1::/64"}
		for _, c := range []struct {
			plugin string
			want   []string
		}{
			{`{"type": "ptp"}`, nil},
			{`{"type": "acme-ptp", "readyFile": "/run/acme/status.json"}`, both},
			{`{"type": "other-ptp"}`, nil},
			{`{"type": "cnikit-ptp", "ipam": {"type": "remote"}}`, both},
			{`{"type": "cnikit-ptp", "ipam": {"type": "host-local", "subnet": "10.1.0.0/25"}}`, both[:1]},
			{`{"type": "cnikit-ptp", "ipam": {"type": "host-local", "subnet": "10.1.0.0/16"}}`, both[:1]},
			{`{"type": "bridge", "isGateway": true}`, nil},
			{`{"type": "cnikit-bridge"}`, nil},
			{`{"type": "cnikit-bridge", "isDefaultGateway": true}`, both},
			{`{"type": "cnikit-bridge", "isGateway": true, "ipam": {"type": "host-local", "subnet": "10.1.0.0/16"}}`, nil},
		} {
			n.keeper.SetConflist([]byte(c.plugin), n.podCIDRs)
			n.settle()
			require.Equal(t, c.want, n.unreachable(), c.plugin)
		}
	}, "ptp")
}

func TestAnUnreachableRouteNeverHidesANetworkOfTheHost(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		const v4, v6 = "10.1.0.0/24", "fd00:1::/64"
		for _, c := range []struct {
			object string // for ip(8), with "add" to be replaced
			want   []string
		}{
			{"addr add 10.1.9.1/16 dev uplink", []string{v6}},
			{"addr add 10.1.0.129/25 dev uplink", []string{v6}},
			{"addr add fd00:1:0:9::1/48 dev uplink nodad", []string{v4}},
			{"route add 10.0.0.0/8 dev uplink", []string{v6}},
			{"route add default via 10.1.0.254 dev uplink onlink", []string{v6}},
			{"route add 10.1.0.0/16 via 10.1.0.254 dev uplink onlink", []string{v6}},

			// These would take the packets for deleted pods away from the node.
			{"route add default dev uplink", []string{v4, v6}},
			{"route add 10.0.0.0/8 via 192.0.2.9", []string{v4, v6}},
			{"route add 10.0.0.0/8 nexthop via 192.0.2.8 nexthop via 192.0.2.9", []string{v4, v6}},
			{"route add blackhole 10.0.0.0/8", []string{v4, v6}},
		} {
			t.Log(c.object)
			remove := strings.Replace(c.object, "add ", "del ", 1)

			n.ip(c.object)
			stop := n.keep()
			require.Equal(t, c.want, n.unreachable())

			n.ip(remove)
			n.awaitUnreachable(v4, v6)
			n.ip(c.object)
			n.awaitUnreachable(c.want...)
			require.Zero(t, rig.Repairs(t, n.engine), "a change of the host's networks is not drift")
			stop()
			n.ip(remove)
		}
	}, "ptp")
}

// An agent's engine observes before the Pod CIDRs are known.
func TestAnUnreachableRouteGoesIfTheHostJoinedItsNetworkMeanwhile(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		n.keep()()
		n.ip("addr add 10.1.9.1/16 dev uplink")

		n.keeper = repair.NewKeeper(repair.Config{Network: "pods"})
		engine, err := reconcile.New(reconcile.Options{Targets: n.keeper.Targets(), Resync: -1})
		require.NoError(t, err)
		rig.Background(t, engine.Run, func(ctx context.Context) error { return n.keeper.Watch(ctx, engine.Trigger) })
		rig.Repairs(t, engine)

		n.keeper.SetConflist(n.conflist, n.podCIDRs)
		n.awaitUnreachable("fd00:1::/64")
	}, "ptp")
}

// Another node may get the Pod CIDR while no agent runs here.
func TestALeftoverUnreachableRouteNeverWins(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		n.keep()()

		const flannelsDemoted = " metric 33555456"
		n.ip("route add 10.1.0.0/24 via 192.0.2.9"+flannelsDemoted, "route add fd00:1::/64 via 2001:db8::9"+flannelsDemoted)
		for _, cidr := range n.podCIDRs {
			link, err := n.host.LinkTo(cidr.Addr().Next())
			require.NoError(t, err)
			require.Equal(t, "uplink", link.Name)
		}
	}, "ptp")
}

func TestAKeeperRemovesOnlyItsOwnUnreachableRoutes(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		n.ip("route add unreachable 10.1.0.0/24 metric 7")
		other := repair.NewKeeper(repair.Config{Network: "other"})
		engine, err := reconcile.New(reconcile.Options{Targets: other.Targets(), Resync: -1})
		require.NoError(t, err)
		podCIDRs := []netip.Prefix{netip.MustParsePrefix("10.2.0.0/24")}
		other.SetPodCIDRs(podCIDRs, engine.Trigger)
		other.SetConflist([]byte(`{"type": "cnikit-ptp"}`), podCIDRs)
		stop := rig.Background(t, engine.Run)
		rig.Settle(t, engine)
		stop()
		before := n.ip("route show table all type unreachable")

		stop = n.keep()
		require.Zero(t, rig.Repairs(t, n.engine), "the other routes are not drift")
		stop()
		require.Equal(t, []string{"10.1.0.0/24", "10.1.0.0/24", "10.2.0.0/24", "fd00:1::/64"}, n.unreachable())

		for range 2 {
			require.NoError(t, repair.NewKeeper(repair.Config{Network: "pods"}).Cleanup(t.Context()))
			require.Equal(t, before, n.ip("route show table all type unreachable"))
		}

		// The upgrade notes give these commands for an uninstaller that leaves the routes.
		n.keep()()
		for _, family := range []string{"-4", "-6"} {
			batch(t, []string{"route flush proto 157"}, family)
		}
		require.Equal(t, "unreachable 10.1.0.0/24 metric 7", strings.TrimSpace(n.ip("route show table all type unreachable")))
	}, "ptp")
}
