package vxlan_test

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// manyPeers returns peers that do not exist: the kernel accepts their entries.
func manyPeers(n int) []overlay.Peer {
	peers := make([]overlay.Peer, n)
	for i := range peers {
		hi, lo := byte(i>>8), byte(i)
		uid := fmt.Sprintf("many-%d", i)
		peers[i] = overlay.Peer{
			Name: fmt.Sprintf("many%05d", i), UID: uid, MAC: overlay.TunnelMAC(uid),
			Underlay: netip.AddrFrom4([4]byte{198, 18, hi, lo}),
			PodCIDRs: []netip.Prefix{
				netip.PrefixFrom(netip.AddrFrom4([4]byte{11, hi, lo, 0}), 24),
				netip.MustParsePrefix(fmt.Sprintf("fd00:11:%x::/64", i)),
			},
		}
	}
	return peers
}

// The table in testdata/operations.md has the exact number of requests for each event.
func TestOperationsPerEvent(t *testing.T) {
	f := newFabric(t, 1, filtered)
	n := f.nodes[0]
	f.start(vxlan.Config{})
	peers := manyPeers(102)
	p, spare, whole := peers[0], peers[1], overlay.Topology{Self: &n.peer, Peers: peers[2:]}
	n.restart(vxlan.Config{}, whole)

	table := "\n| event | write requests |\n|---|---|\n"
	row := func(event string, do func()) {
		before := n.backend.Writes()
		do()
		n.settled()
		table += fmt.Sprintf("| %s | %d |\n", event, n.backend.Writes()-before)
	}
	var last []overlay.Peer
	change := func(event string, to ...overlay.Peer) {
		row(event, func() {
			require.NoError(t, n.whole.(overlay.IncrementalBackend).ChangePeers(overlay.Change{Removed: last, Added: to}))
		})
		last = to
	}
	row("resync, or the same topology again", func() {
		n.engine.Trigger()
		require.NoError(t, n.whole.SetTopology(whole))
	})
	change("node added", p)
	p.Underlay = spare.Underlay
	change("its address changes", p)
	p.Tunnel = overlay.Parameters{Port: 8472, VNI: 7}
	change("its port or VNI changes", p)
	p.Tunnel.MTU = 1300
	change("its MTU changes", p)
	p.MAC = spare.MAC
	change("it is recreated with another UID", p)
	p.PodCIDRs = spare.PodCIDRs
	change("both its Pod CIDRs change", p)
	change("node removed")
	row("another program deletes an entry", func() { n.Run("ip route del 11.0.9.0/24 proto 155") })
	documented, _ := testenv.Section(t, "testdata/operations.md", "<!-- operations -->", "<!-- end -->")
	assert.Equal(t, strings.TrimSpace(table), strings.TrimSpace(documented))

	// Late events of the steps above may cause observations, but the events of own writes would cause them every time.
	n.eventually("changes without an observation", func() bool {
		before := time.Now()
		for range 3 {
			change("", p)
			change("")
		}
		return !slices.ContainsFunc(n.engine.Status().Targets, func(s reconcile.TargetStatus) bool {
			return s.LastLook.After(before)
		})
	})
}

// BenchmarkRouteInsert adds N routes over one device, with a common metric and with a
// metric for each route, and prints the ratio. Times are the CPU time of the process,
// including the kernel's part.
func BenchmarkRouteInsert(b *testing.B) {
	testenv.Kernel(b, testenv.VXLAN)
	for _, n := range []int{1000, 10000} {
		b.Run(fmt.Sprintf("N=%d", n), func(b *testing.B) {
			var one, own time.Duration
			for b.Loop() {
				one += insert(b, n, func(netip.Prefix) int { return 100 })
				own += insert(b, n, vxlan.Metric)
			}
			b.ReportMetric(float64(one.Microseconds())/float64(b.N*n), "µs/route-one-metric")
			b.ReportMetric(float64(own.Microseconds())/float64(b.N*n), "µs/route-own-metric")
			b.ReportMetric(float64(one)/float64(own), "ratio")
		})
	}
}

// insert adds n routes in a new namespace and returns the CPU time.
func insert(b *testing.B, n int, metric func(netip.Prefix) int) time.Duration {
	ns, err := netns.New()
	require.NoError(b, err)
	defer ns.Close()
	conn, err := nl.OpenIn(ns)
	require.NoError(b, err)
	defer conn.Close()
	attrs := netlink.NewLinkAttrs()
	attrs.Name = "vx"
	device := &netlink.Vxlan{LinkAttrs: attrs, VxlanId: 5000, Port: 4789}
	require.NoError(b, conn.AddLink(device))
	require.NoError(b, conn.SetUp(device))
	// gateways need the local table
	require.NoError(b, conn.SetUp(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Name: "lo"}}))
	routes := make([]*netlink.Route, n)
	for i := range routes {
		prefix := netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(i >> 8), byte(i), 0}), 24)
		routes[i] = &netlink.Route{
			Dst: &net.IPNet{IP: prefix.Addr().AsSlice(), Mask: net.CIDRMask(24, 32)}, Gw: prefix.Addr().AsSlice(),
			LinkIndex: device.Index, Flags: unix.RTNH_F_ONLINK, Priority: metric(prefix), Protocol: 155,
		}
	}
	before := cpuTime(b)
	for _, r := range routes {
		require.NoError(b, conn.AddRoute(r))
	}
	return cpuTime(b) - before
}

func cpuTime(b testing.TB) time.Duration {
	var usage unix.Rusage
	require.NoError(b, unix.Getrusage(unix.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
