package vxlan_test

import (
	"context"
	"io"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/routed"
	"github.com/cnikit/cnikit/reconcile"
)

func (n *node) handOver() error { return n.Do(func() error { return handOver(routeProtocol, isOld) }) }

// The tests of the port cover the other combinations of backend and path.
func TestDirectRoutesAreHandedOverToRouted(t *testing.T) {
	f := newFabric(t, 2, dualStack)
	n, other := f.nodes[0], f.nodes[1]
	n.Forward()
	other.Forward()
	n.IP("route add 10.244.2.0/24 via 192.0.2.2", "route add fd00:10:244:2::/64 via 2001:db8::2")
	other.IP("route add 10.244.1.0/24 via 192.0.2.1", "route add fd00:10:244:1::/64 via 2001:db8::1")
	lossless := echo(n, other)

	backend, err := routed.New(routed.Config{
		Name: "direct", RouteProtocol: routeProtocol,
		NextHop: func(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error) {
			return peer.Address(cidr.Addr()), overlay.MAC{}, nil
		},
	})
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, backend.(io.Closer).Close()) })
	engine, err := reconcile.New(reconcile.Options{Targets: backend.Targets(), MaxDeleteShare: 1})
	require.NoError(t, err)

	require.NoError(t, n.handOver())
	rig.Background(t, func(ctx context.Context) error { return n.Do(func() error { return engine.Run(ctx) }) })
	require.NoError(t, backend.SetTopology(topology(n, f.nodes...)))
	rig.Settle(t, engine)
	lossless()

	require.NoError(t, backend.SetTopology(topology(n)))
	rig.Settle(t, engine)
	assert.NotRegexp(t, `10.244.2`, n.Run("ip -4 route; ip -6 route"))
}

func TestHandOver(t *testing.T) {
	const copied = "10.244.2.0/24 via 192.0.2.2 dev eth0 proto 177 metric 177 onlink \n"
	for name, k := range map[string]struct {
		routes    []string
		want, err string
	}{
		"replaces a leftover from before a rollback": {
			routes: []string{"via 192.0.2.2", "via 192.0.2.9 proto 177 metric 177"}, want: copied,
		},
		"finishes after a kill": {
			routes: []string{"via 192.0.2.2", "via 192.0.2.2 proto 177 metric 177"}, want: copied,
		},
		"keeps the preferred route": {
			routes: []string{"via 192.0.2.2 metric 5", "via 192.0.2.9 metric 500"}, want: copied,
		},
		"takes a route that has the metric already": {routes: []string{"via 192.0.2.2 metric 177"}, want: copied},
		"spares another program's route with the metric": {
			routes: []string{"via 192.0.2.2", "via 192.0.2.9 proto static metric 177"},
			want:   "10.244.2.0/24 via 192.0.2.2 dev eth0 \n10.244.2.0/24 via 192.0.2.9 dev eth0 proto static metric 177 \n",
			err:    "another program uses the metric 177",
		},
	} {
		t.Run(name, func(t *testing.T) {
			n := newFabric(t, 1).nodes[0]
			for _, r := range k.routes {
				n.IP("route add 10.244.2.0/24 " + r)
			}

			for range 2 { // as at each start
				if k.err == "" {
					require.NoError(t, n.handOver())
				} else {
					require.ErrorContains(t, n.handOver(), k.err)
				}
				require.Equal(t, k.want, n.IP("route show 10.244.2.0/24"))
			}
		})
	}
}

func TestHandOverTakesARouteThatContainsItsGateway(t *testing.T) {
	n := newFabric(t, 1).nodes[0]
	n.Up("eth0", "fd00:10:244:ff::/48")
	n.IP("route add fd00:10:244:2::/64 via fd00:10:244:2:: dev eth0")

	require.NoError(t, n.handOver())
	assert.Contains(t, n.Run("ip -6 route show proto 177"), "fd00:10:244:2::/64 via fd00:10:244:2:: dev eth0")
}

func TestHandOverTakesRoutesOverALinkWithoutCarrier(t *testing.T) {
	n := newFabric(t, 1).nodes[0]
	n.Veth("wire", rig.NewHost(t), "wire")
	n.Up("wire", "203.0.113.1/24", "2001:db8:1::1/64")
	n.IP("route add 10.244.2.0/24 via 203.0.113.2", "route add fd00:10:244:2::/64 via 2001:db8:1::2")

	require.NoError(t, n.handOver())
	assert.Contains(t, n.Run("ip -4 route show proto 177"), "10.244.2.0/24")
	assert.Contains(t, n.Run("ip -6 route show proto 177"), "fd00:10:244:2::/64")
}
