package routed_test

import (
	"context"
	"fmt"
	"io"
	"net/netip"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/overlaytest"
	"github.com/cnikit/cnikit/overlay/routed"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// The example gateways runs the kit without a device.
func TestConformance(t *testing.T) {
	cnitest.Need(t, "vxlan")
	overlaytest.Backend(t, overlaytest.BackendOptions{}, func(t *testing.T, _ overlaytest.Host) overlay.Backend {
		return tunnel(t, 7)
	})
}

func tunnel(t *testing.T, vni int) overlay.Backend {
	b, err := newVXLAN(vni)
	require.NoError(t, err)
	return b
}

func gateways(t *testing.T) overlay.Backend {
	b, err := routed.New(direct())
	require.NoError(t, err)
	return b
}

// A host is node1.
type host struct {
	*testing.T
	ns *cnitest.Namespace
}

func namespace(t *testing.T) *cnitest.Namespace {
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	return ns
}

func newHost(t *testing.T) host {
	cnitest.Need(t, "bridge", "veth", "vxlan")
	h := host{t, namespace(t)}
	underlay, err := cnitest.NewUnderlay(namespace(t), 1500)
	require.NoError(t, err)
	require.NoError(t, underlay.Join(t.Context(), h.ns, "eth0", netip.MustParsePrefix("192.0.2.1/24")))
	h.ip("addr add 2001:db8::1/64 dev eth0 nodad")
	h.ip("route add default via 192.0.2.254")
	h.ip("-6 route add default via 2001:db8::fe")
	return h
}

func (h host) try(args string) (string, error) {
	out, err := h.ns.Command(h.Context(), cnitest.Tool(h.T, "ip"), strings.Fields(args)...).CombinedOutput()
	return string(out), err
}

func (h host) ip(args string) string {
	h.Helper()
	out, err := h.try(args)
	require.NoError(h, err, out)
	return out
}

func (h host) eventually(check func(*assert.CollectT)) {
	h.Helper()
	require.EventuallyWithT(h, check, time.Minute, 20*time.Millisecond)
}

func (h host) shows(args, want string) {
	h.Helper()
	h.eventually(func(c *assert.CollectT) {
		out, _ := h.try(args)
		assert.Contains(c, out, want)
	})
}

// run runs a backend without a periodic resync, until stop or the end of the test.
func (h host) run(b overlay.Backend, peers ...overlay.Node) (engine *reconcile.Engine, stop func()) {
	engine, err := reconcile.New(reconcile.Options{Targets: b.Targets(), Resync: -1, MaxDeleteShare: 1})
	require.NoError(h, err)
	require.NoError(h, b.SetTopology(topology(peers...)))
	ctx, cancel := context.WithCancel(h.Context())
	var running sync.WaitGroup
	running.Go(func() { assert.NoError(h, h.ns.Do(func() error { return engine.Run(ctx) })) })
	running.Go(func() { assert.NoError(h, h.ns.Do(func() error { return b.Watch(ctx, engine.Trigger) })) })
	stop = func() {
		cancel()
		running.Wait()
	}
	h.Cleanup(func() {
		stop()
		assert.NoError(h, b.(io.Closer).Close())
	})
	return engine, stop
}

// startEngine runs only the engine of a backend, which has no topology yet.
func (h host) startEngine(b overlay.Backend) *reconcile.Engine {
	engine, err := reconcile.New(reconcile.Options{Targets: b.Targets(), Resync: -1, MaxDeleteShare: 1})
	require.NoError(h, err)

	h.Cleanup(func() { assert.NoError(h, b.(io.Closer).Close()) })
	rig.Background(h.T, func(ctx context.Context) error { return h.ns.Do(func() error { return engine.Run(ctx) }) })
	return engine
}

func (h host) converge(engine *reconcile.Engine) {
	h.Helper()
	ctx, cancel := context.WithTimeout(h.Context(), time.Minute)
	defer cancel()
	require.NoError(h, engine.Wait(ctx))
}

func (h host) fails(engine *reconcile.Engine, code string) {
	h.Helper()
	h.eventually(func(c *assert.CollectT) {
		var found reconcile.Finding
		for _, target := range engine.Status().Targets {
			for _, failed := range target.Failing {
				assert.ErrorAs(c, failed, &found)
			}
		}
		assert.Equal(c, code, found.Code)
	})
}

func (h host) cleanUp(b overlay.Backend) {
	require.NoError(h, h.ns.Do(func() error { return b.Cleanup(h.Context()) }))
}

func TestRoutesWithTheMarkAreAdopted(t *testing.T) {
	h := newHost(t)
	h.ip("route add 10.1.2.0/24 via 192.0.2.2 proto 156 metric 156")
	h.ip("route add fd00:2::/64 via 2001:db8::2 proto 156 metric 156")
	h.ip("route add 10.1.3.0/24 via 192.0.2.3 proto 156 metric 156")
	h.ip("route add 10.1.4.0/24 via 192.0.2.4 proto 156 metric 500")
	b := gateways(t)
	engine, stop := h.run(b, member(2))
	h.converge(engine)
	stop()
	require.NotContains(t, h.ip("route"), "10.1.3.0")
	require.Contains(t, h.ip("route"), "10.1.4.0")

	h.ip("route replace 10.1.2.0/24 via 192.0.2.2 proto 156 metric 156")
	h.ip("route replace fd00:2::/64 via 2001:db8::2 proto 156 metric 156")
	plan, err := engine.Plan(t.Context())
	require.NoError(t, err)
	require.True(t, plan.Empty(), plan)
}

func TestAPeerOnAnotherLinkIsAProblem(t *testing.T) {
	h, b, far := newHost(t), gateways(t), member(3)
	far.Addresses = []string{"198.51.100.3", "2001:db8:1::3"}
	reports := func(want ...string) {
		h.eventually(func(c *assert.CollectT) { assert.Equal(c, want, problems(b)) })
	}
	engine, _ := h.run(b, member(2), far)
	reports("off-link node3 10.1.3.0/24", "off-link node3 fd00:3::/64")
	require.Error(t, engine.Status().Ready(0))
	h.shows("route", "10.1.2.0/24 via 192.0.2.2")

	h.ip("addr add 198.51.100.1/24 dev eth0")
	reports("off-link node3 fd00:3::/64")
	require.NoError(t, b.SetTopology(topology(member(2))))
	reports()
}

func TestAForeignRouteWithTheMetricStays(t *testing.T) {
	h, b := newHost(t), gateways(t)
	engine, stop := h.run(b, member(2))
	h.converge(engine)
	h.ip("route replace 10.1.2.0/24 via 192.0.2.9 metric 156")
	h.fails(engine, "duplicate-route")
	stop()
	h.cleanUp(b)
	require.Contains(t, h.ip("route"), "10.1.2.0/24 via 192.0.2.9")
}

func TestAChangedRouteIsNeverAbsent(t *testing.T) {
	h, b, moved := newHost(t), gateways(t), member(2)
	engine, _ := h.run(b, moved)
	h.converge(engine)
	monitor, err := h.ns.Monitor()
	require.NoError(t, err)
	defer monitor.Close()
	moved.Addresses = member(9).Addresses
	require.NoError(t, b.SetTopology(topology(moved)))
	h.shows("route", "10.1.2.0/24 via 192.0.2.9")
	h.shows("-6 route", "fd00:2::/64 via 2001:db8::9")
	changes, err := monitor.Changes()
	require.NoError(t, err)
	require.Contains(t, fmt.Sprint(changes), "new route")
	require.NotContains(t, fmt.Sprint(changes), "delete route")
}

func TestAChangeSparesAForeignRouteBeforeOurs(t *testing.T) {
	h, b := newHost(t), gateways(t)
	h.ip("route add 10.1.2.0/24 via 192.0.2.8 metric 156")
	h.ip("route append 10.1.2.0/24 via 192.0.2.9 proto 156 metric 156")
	engine, _ := h.run(b, member(2))
	h.fails(engine, "duplicate-route")
	require.Contains(t, h.ip("route"), "10.1.2.0/24 via 192.0.2.8")
}

func TestFurtherRoutesWithTheMarkAreRemoved(t *testing.T) {
	h := newHost(t)
	for _, via := range []string{"7", "8", "2"} {
		h.ip("route append 10.1.2.0/24 via 192.0.2." + via + " proto 156 metric 156")
		h.ip("route append 10.1.3.0/24 via 192.0.2." + via + " proto 156 metric 156")
		h.ip("route append fd00:2::/64 via 2001:db8::" + via + " proto 156 metric 156")
	}
	engine, _ := h.run(gateways(t), member(2), member(3))
	h.converge(engine)
	via := regexp.MustCompile(`via (\S+)`).FindAllString(h.ip("route show proto 156")+h.ip("-6 route show proto 156"), -1)
	require.Equal(t, []string{"via 192.0.2.2", "via 192.0.2.3", "via 2001:db8::2", "via 2001:db8::3"}, via)
}

func TestAnOlderTopologyIsContradicted(t *testing.T) {
	moved, recreated, part, self := member(2), member(2), member(2), member(1)
	moved.Addresses, recreated.UID, part.PodCIDRs = member(9).Addresses, "former", []string{"10.1.2.128/25"}
	self.Addresses = member(9).Addresses
	otherAddress, otherPods := topology(), topology()
	otherAddress.Self = overlay.Plan([]overlay.Node{self}, overlay.Local{NodeName: "node1"}, overlay.Policy{}).Self
	otherPods.Self.PodCIDRs = []netip.Prefix{netip.MustParsePrefix("10.1.9.0/24")}
	for _, hasDevice := range []bool{false, true} {
		fresh := gateways
		if hasDevice {
			fresh = func(t *testing.T) overlay.Backend { return tunnel(t, 7) }
		}
		h, next := newHost(t), fresh(t)
		t.Cleanup(func() { assert.NoError(t, next.(io.Closer).Close()) })
		contradicted := func(stored overlay.Topology) string {
			var names []string
			require.NoError(t, h.ns.Do(func() (err error) {
				names, err = next.Describe().Contradicted(t.Context(), stored)
				return err
			}))
			return strings.Join(names, " ")
		}
		assert.Empty(t, contradicted(topology(member(2))), "after a reboot")
		engine, stop := h.run(fresh(t), member(2), member(3))
		h.converge(engine)
		stop()
		assert.Empty(t, contradicted(topology(member(2), member(4))))
		assert.Empty(t, contradicted(overlay.Topology{}))
		assert.Equal(t, "node2", contradicted(topology(moved, member(3))))
		assert.Equal(t, "node2", contradicted(topology(part, member(3))))
		if hasDevice {
			assert.Equal(t, "node2", contradicted(topology(recreated, member(3))))
			assert.Equal(t, "node1", contradicted(otherAddress))
			assert.Equal(t, "node1", contradicted(otherPods))
		}
	}
}

func TestTheDeviceFollowsTheOwnAddress(t *testing.T) {
	h, b, moved := newHost(t), tunnel(t, 7), topology(member(2))
	engine, _ := h.run(b, member(2))
	h.converge(engine)
	moved.Self.Underlay = netip.MustParseAddr("192.0.2.9")
	require.NoError(t, b.SetTopology(moved))
	h.fails(engine, "underlay-address")
	require.Contains(t, h.ip("-d link show mynet0"), "local 192.0.2.1 ", "a working device stays")
	h.ip("addr add 192.0.2.9/24 dev eth0")
	h.shows("-d link show mynet0", "local 192.0.2.9 ")
	h.shows("route", "10.1.2.0/24 via 10.1.2.0 dev mynet0")
}

func TestALostUnderlayIsAFinding(t *testing.T) {
	h, b := newHost(t), tunnel(t, 7)
	d := b.Describe()
	require.NotNil(t, d.Findings)
	require.Empty(t, d.Findings(), "before the first topology")
	engine, _ := h.run(b, member(2))
	h.converge(engine)
	for _, fault := range [][2]string{
		{"link set eth0 down", "underlay-down"}, {"addr del 192.0.2.1/24 dev eth0", "underlay-address"},
	} {
		h.ip(fault[0])
		h.eventually(func(c *assert.CollectT) {
			found := d.Findings()
			require.Len(c, found, 1)
			assert.Equal(c, fault[1], found[0].Code)
		})
	}
}

func TestAForeignDeviceWithTheNameStays(t *testing.T) {
	h, b := newHost(t), tunnel(t, 7)
	h.ip("link add mynet0 type vxlan id 7 dstport 4790")
	h.ip("addr add 203.0.113.1/32 dev mynet0")
	before := h.ip("addr show mynet0")
	engine, stop := h.run(b, member(2))
	h.fails(engine, "device-taken")
	stop()
	h.cleanUp(b)
	require.Equal(t, before, h.ip("addr show mynet0"))
}

func TestWatchRepairsDrift(t *testing.T) {
	h := newHost(t)
	engine, _ := h.run(tunnel(t, 7), member(2))
	mac := overlay.TunnelMAC("1").String()
	for _, drift := range [][3]string{
		{"link del mynet0", "-6 route", "fd00:2::/64 via fd00:2:: dev mynet0"},
		{"link set mynet0 address 02:00:00:00:00:09", "link show mynet0", mac},
		{"link set eth0 mtu 1400", "link show mynet0", "mtu 1350"},
		{"addr del 10.1.1.0/32 dev mynet0", "route", "src 10.1.1.0"},
		{"route del 10.1.2.0/24", "route", "10.1.2.0/24"},
		{"neigh del 10.1.2.0 dev mynet0", "neigh", "10.1.2.0 dev mynet0 lladdr"},
	} {
		h.shows(drift[1], strings.Replace(drift[2], "1350", "1450", 1))
		h.converge(engine)
		h.ip(drift[0])
		h.shows(drift[1], drift[2])
	}
}

func TestChangedRoutesAreRepaired(t *testing.T) {
	h := newHost(t)
	engine, _ := h.run(tunnel(t, 7), member(2))
	const show = "route show 10.1.2.0/24"
	for _, settings := range []string{"dev eth0", "dev mynet0 mtu 600", "dev mynet0 advmss 500"} {
		h.converge(engine)
		want := h.ip(show)
		h.ip("route change " + strings.Replace(want, "dev mynet0", settings, 1))
		h.eventually(func(c *assert.CollectT) { assert.Equal(c, want, h.ip(show)) })
	}
}

func TestForwardingIsTurnedOnAgain(t *testing.T) {
	h := newHost(t)
	engine, _ := h.run(gateways(t), member(2))
	for range 3 { // a round for the backend's own events may repair the first
		h.converge(engine)
		require.NoError(t, h.ns.Do(func() error { return os.WriteFile("/proc/sys/net/ipv4/ip_forward", []byte("0"), 0) }))
		h.shows("-4 netconf show dev eth0", "forwarding on")
	}
}

func TestUdevLeavesADeviceWithoutAGivenMACAlone(t *testing.T) {
	h := newHost(t)
	c := direct()
	c.Overhead = 50
	c.Description = overlay.Description{Device: "mynet0", DeviceKind: "vxlan", Packets: overlay.Packets{Port: 4790}}
	c.Device = func(overlay.Peer) netlink.Link { return &netlink.Vxlan{VxlanId: 1, Port: 4790} }
	b, err := routed.New(c)
	require.NoError(t, err)

	engine, _ := h.run(b)
	h.converge(engine)
	require.False(t, rig.HasKernelMAC(t, h.ns.Do, "mynet0"))
}

func TestOtherSettingsReplaceTheDevice(t *testing.T) {
	h := newHost(t)
	engine, stop := h.run(tunnel(t, 7), member(2))
	h.converge(engine)
	stop()
	require.Contains(t, h.ip("link show mynet0"), "alias cnikit routed mynet vxlan ec92526c49258f50",
		"another digest would replace all devices during an upgrade")
	engine, _ = h.run(tunnel(t, 8), member(2))
	h.converge(engine)
	require.Contains(t, h.ip("-d link show mynet0"), "vxlan id 8")
	require.Contains(t, h.ip("route"), "10.1.2.0/24 via 10.1.2.0 dev mynet0")
}

func TestTheDeviceOfAKilledProcessIsReplaced(t *testing.T) {
	h := newHost(t)
	h.ip("link add newd471443f type vxlan id 7 dstport 4790")
	engine, _ := h.run(tunnel(t, 7), member(2))
	h.converge(engine)
	require.NotContains(t, h.ip("link"), "newd471443f")
}

func TestResolvedNeighborsStay(t *testing.T) {
	h := newHost(t)
	engine, stop := h.run(tunnel(t, 7), member(2))
	h.converge(engine)
	stop()
	h.ip("neigh add 10.1.9.0 lladdr 02:00:00:00:00:09 nud stale dev mynet0")
	plan, err := engine.Plan(t.Context())
	require.NoError(t, err)
	require.True(t, plan.Empty(), plan)
}

func TestATunnelWithTheSameProtocolReplacesTheDirectRoutes(t *testing.T) {
	builtIn, err := vxlan.New(vxlan.Config{RouteProtocol: mark, Device: "mynet0"})
	require.NoError(t, err)
	for _, next := range []overlay.Backend{tunnel(t, 7), builtIn} {
		t.Run(next.Name(), func(t *testing.T) {
			h, config := newHost(t), direct()
			config.RouteProtocol = mark
			first, err := routed.New(config)
			require.NoError(t, err)
			h.ip("route add 10.1.4.0/24 via 192.0.2.4 proto 120 metric 120")
			engine, stop := h.run(first, member(2), member(3))
			h.converge(engine)
			stop()

			engine, _ = h.run(next, member(2))
			h.converge(engine)
			h.shows("route get 10.1.2.5", "dev mynet0")
			h.shows("route get fd00:2::5", "dev mynet0")
			assert.NotContains(t, h.ip("route"), "10.1.3.0")
			assert.Contains(t, h.ip("route"), "10.1.4.0", "another network's route")
		})
	}
}

func TestTheAuthorsStateIsComparedToo(t *testing.T) {
	config := direct()
	config.Description.Contradicted = func(context.Context, overlay.Topology) ([]string, error) {
		return []string{"node3"}, nil
	}
	backend, err := routed.New(config)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, backend.(io.Closer).Close()) })

	h := newHost(t)
	engine, stop := h.run(gateways(t), member(2), member(3))
	h.converge(engine)
	stop()

	moved := member(2)
	moved.Addresses = member(9).Addresses
	require.NoError(t, h.ns.Do(func() error {
		names, err := backend.Describe().Contradicted(t.Context(), topology(moved, member(3)))
		assert.Equal(t, []string{"node2", "node3"}, names)
		return err
	}))
}
