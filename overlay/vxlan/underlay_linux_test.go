package vxlan_test

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

func TestIPv6Underlay(t *testing.T) {
	f := newFabric(t, 2, overIPv6, filtered)
	f.start(vxlan.Config{})
	a, b := f.nodes[0], f.nodes[1]
	assert.Equal(t, 70, a.backend.Overhead())
	assert.Equal(t, 1430, a.backend.MTU())
	carries(a, b, 1430)

	index := a.index()
	a.Run("ip address del 2001:db8::1/120 dev eth0; ip address add 2001:db8::77/120 dev eth0 nodad")
	a.peer.Underlay = netip.MustParseAddr("2001:db8::77")
	f.setNodes(a, b)
	f.settled()
	assert.Equal(t, index, a.index(), "changed in place")
	allReach(a, b)

	a.stop()
	a.start(vxlan.Config{MTU: 1431})
	f.setNodes(a, b)
	_, finding := a.refusal()
	assert.ErrorContains(t, finding, "the tunnel adds 70; use at most 1430")
}

// carries fails the test unless packets of this size pass in both families, and larger ones cause an ICMP error.
func carries(from, to *node, size int) {
	t := from.T
	t.Helper()
	for _, cidr := range to.peer.PodCIDRs {
		ping := cnitest.Ping{To: cidr.Addr().Next().Next(), Size: size, DontFragment: true, Timeout: time.Minute}
		_, err := from.pod.Ping(t.Context(), ping)
		require.NoError(t, err)
		ping.Size++
		_, err = from.pod.Ping(t.Context(), ping)
		require.ErrorIs(t, err, cnitest.ErrTooBig)
	}
}

func TestUnderlayChangesItsFamily(t *testing.T) {
	f := newFabric(t, 2, dualStack)
	f.start(vxlan.Config{})
	for _, n := range f.nodes {
		n.peer.Underlay, n.peer.Alternate = n.peer.Alternate, n.peer.Underlay
	}
	f.setNodes(f.nodes...)
	f.settled()
	carries(f.nodes[0], f.nodes[1], 1430)
}

func TestPathChangesInPlace(t *testing.T) {
	apart := func(n *node) {
		overIPv6(n)
		n.peer.Underlay = netip.MustParseAddr(strings.Replace(n.peer.Underlay.String(), "::", ":", 1) + "::1")
	}
	for _, k := range some(t, 1, []struct {
		name   string
		option func(*node)
	}{{"dual stack", dualStack}, {"IPv6", overIPv6}, {"different subnets", apart}}) {
		t.Run(k.name, func(t *testing.T) {
			f := newFabric(t, 2, k.option, direct)
			f.start(vxlan.Config{})
			a, b := f.nodes[0], f.nodes[1]
			want := a.state()
			assert.NotContains(t, want, "fdb")
			lossless := echo(a, b)
			for _, n := range f.nodes {
				n.Run("ip -6 route add default dev eth0") // for the tunnel between subnets
			}
			for _, path := range []overlay.Path{overlay.Tunnel, overlay.Direct} {
				a.peer.Path, b.peer.Path = path, path
				f.setNodes(a, b)
				f.settled()
				allReach(a, b)
			}
			lossless()
			assert.Equal(t, strings.ReplaceAll(want, " flags 4", ""), a.state(), "the default route replaces onlink")
			a.stop()
			require.NoError(t, a.backend.Cleanup(t.Context()))
			assert.NotContains(t, a.state(), "proto 155")
		})
	}
}

// Without the advertisement, large packets would vanish at the smaller link.
func TestNodesWithDifferentMTUs(t *testing.T) {
	f := newFabric(t, 3)
	a, b, small := f.nodes[0], f.nodes[1], f.nodes[2]
	small.Run("ip link set eth0 mtu 1400")
	f.start(vxlan.Config{})
	b.restart(vxlan.Config{MinimumMTU: true}, topology(b, f.nodes...))
	advertise := func() {
		for _, n := range f.nodes {
			n.peer.Tunnel = n.backend.Tunnel()
		}
		f.setNodes(f.nodes...)
		f.settled()
	}
	advertise()
	carries(a, small, 1350)
	carries(small, b, 1350)
	carries(a, b, 1450)
	assert.Equal(t, []int{1450, 1350}, []int{a.backend.MTU(), b.backend.MTU()})

	small.Run("ip link set eth0 mtu 1500")
	advertise()
	assert.Equal(t, 1450, b.backend.MTU(), "the minimum rises again")
	carries(b, small, 1450)
}
