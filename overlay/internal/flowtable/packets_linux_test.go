package flowtable

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/reconcile"
)

// TestInGuests boots one kernel. "make soak-overlay" runs all tests on all kernels.
func TestInGuests(t *testing.T) {
	kernels, tests := []string{"6.12"}, "^TestGuestConnections$"
	if testenv.Scale(t, 1) > 1 {
		kernels, tests = append(guest.Kernels(t), guest.Oldest), "^TestGuest"
	}
	for _, kernel := range kernels {
		t.Run(kernel, func(t *testing.T) {
			modules := []string{
				"veth", "bridge", "br_netfilter", "vxlan", "nf_tables", "nft_ct", "nft_chain_nat", "nft_nat", "nft_masq",
				"nft_meta_bridge", "nf_conntrack_netlink", "nft_fib_inet", "nf_flow_table_inet", "nft_flow_offload",
			}
			if slices.Contains([]string{guest.Oldest, "6.1", "6.12"}, kernel) { // modules.dep omits it for nf_tables
				modules = append([]string{"crc32c_generic"}, modules...)
			}
			run := tests
			if kernel == guest.Oldest {
				run = "^TestKernelWithOrWithoutFlowtables$"
			}
			guest.Test(t, run, guest.Options{Kernel: kernel, Modules: modules})
		})
	}
}

func TestKernelWithOrWithoutFlowtables(t *testing.T) {
	p := rig.NewHost(t)
	config := Config{NetNS: p.NS.Path()}
	k, err := New(config)
	rig.Must(t, err)
	rig.Must(t, k.SetTopology(overlay.Topology{Self: &overlay.Peer{}}))
	engine, stop := rig.Start(t, reconcile.Options{Targets: []reconcile.Target{k.Target()}}, k.Watch)
	rig.Settle(t, engine)
	stop()
	objects, err := nft.Objects(p.NS)
	rig.Must(t, err)
	if reason := k.Status().Unsupported; reason != nil || testenv.Before(5, 14) {
		require.ErrorIs(t, reason, errors.ErrUnsupported)
		require.ErrorContains(t, reason, "needs Linux 6.1")
		require.Equal(t, codes.FlowtableUnsupported, k.Status().Findings()[0].Code)
		require.Empty(t, objects)
	} else {
		require.Contains(t, fmt.Sprint(objects), "flowtable inet cnikit_flowtable_cnikit connections")
	}
	rig.Must(t, Cleanup(t.Context(), config))
	objects, err = nft.Objects(p.NS)
	rig.Must(t, err)
	require.Empty(t, objects)
}

// The kernel accepts any name, but nft cannot load a keyword. This test does not need flowtables.
func TestNamesAreNotKeywords(t *testing.T) {
	l, _ := host{}.layout(network{})
	names := slices.AppendSeq([]string{flowtableName}, maps.Keys(l.table.Chains))
	h := rig.NewHost(t)
	for _, name := range slices.AppendSeq(names, maps.Keys(l.table.Sets)) {
		h.Exec("", "nft", "--check", "add table inet "+name)
	}
}

func (n *node) awaitPods(t *testing.T, want Status) {
	t.Helper()
	rig.Await(t, fmt.Sprintf("the status is %+v", want), func() bool { return n.Status() == want })
	rig.Settle(t, n.engine)
}

// A cluster has two pods on a bridge, and two routed pods on another node.
type cluster struct {
	a, b                     *node
	client, neighbor, server *rig.Host
	sibling                  *rig.Host // of the server
}

func newCluster(t *testing.T, paths overlay.Policy) (s cluster) {
	testenv.InGuest(t)
	s.a, s.b = newNodes(t, paths)
	s.client, s.neighbor, s.server, s.sibling = s.a.addPod(t, 2), s.a.addPod(t, 3), s.b.addPod(t, 2), s.b.addPod(t, 3)
	s.a.awaitPods(t, Status{Pods: 2})
	s.b.awaitPods(t, Status{Pods: 2})
	return s
}

// offloaded returns a connection between the nodes that both have offloaded.
func (s cluster) offloaded(t *testing.T, protocol string, family int) *connection {
	t.Helper()
	c := dial(t, protocol, s.client, s.server, s.server.Addrs[family])
	c.awaitOffload(t, s.a, s.b)
	return c
}

func TestGuestConnections(t *testing.T) {
	s := newCluster(t, overlay.Policy{})
	t.Run("a stream survives the changes of path, and its counters are right", s.testStream)
	t.Run("both protocols and families are offloaded", func(t *testing.T) {
		for family := range 2 {
			s.offloaded(t, "tcp", family)
			s.offloaded(t, "udp", family)
		}
		dial(t, "tcp", s.sibling, s.server, s.server.Addrs[0]).awaitOffload(t, s.b)
	})
	t.Run("bridged connections and those that leave the cluster are not", func(t *testing.T) {
		dial(t, "tcp", s.client, s.neighbor, s.neighbor.Addrs[1]).requireOrdinary(t, s.a)
		dial(t, "tcp", s.client, s.b.Host, netip.MustParseAddr("192.0.2.2")).requireOrdinary(t, s.a)
	})
	t.Run("TCP with NAT is not", s.testNAT)
	t.Run("isolated pods are not", s.testIsolatedPods)
	t.Run("nothing is beside a second tunnel or another program's flowtable", s.testPauses)
	t.Run("another pod cannot join a connection", s.testForgery)
	t.Run("nothing is written while nothing differs", func(t *testing.T) {
		plan, err := s.a.engine.Plan(t.Context())
		rig.Must(t, err)
		require.NotContains(t, plan.String(), "cnikit_flowtable")
	})
	t.Run("a policy ends connections without the keeper", s.testPolicy)
	t.Run("Cleanup leaves nothing", s.testCleanup)
}

func (s cluster) testStream(t *testing.T) {
	c := s.offloaded(t, "tcp", 0)
	_, invalid := s.a.counted(t)
	for range 2 {
		for range 32 { // beyond the window that connection tracking has seen
			require.True(t, c.trip(16<<10, rig.Patience))
		}
		rig.Await(t, "the kernel ends the offload", func() bool { return !c.skips(t, s.a) })
		c.awaitOffload(t, s.a)
	}
	_, now := s.a.counted(t)
	require.Equal(t, invalid, now)

	_, packets := s.a.awaitEviction(t, c)
	require.GreaterOrEqual(t, packets, c.sent)
}

// awaitEviction waits until an idle stream is not offloaded, and returns values of its tracked connection.
func (n *node) awaitEviction(t *testing.T, c *connection) (timeout time.Duration, packets int) {
	port := c.client.LocalAddr().(*net.TCPAddr).Port
	entry := regexp.MustCompile(fmt.Sprintf(`(\d+) ESTABLISHED .* sport=%d \S+ packets=(\d+) .*ASSURED`, port))
	var fields []string
	rig.Await(t, "the idle stream is not offloaded", func() bool {
		n.In(func() error {
			table, err := os.ReadFile("/proc/thread-self/net/nf_conntrack")
			fields = entry.FindStringSubmatch(string(table))
			return err
		})
		return fields != nil
	})
	seconds, _ := strconv.Atoi(fields[1])
	packets, _ = strconv.Atoi(fields[2])
	return time.Duration(seconds) * time.Second, packets
}

// The last packet of each stream is a bare acknowledgement on the ordinary path. Connection tracking has missed the
// acknowledgement of the client's data in about every second stream.
func (s cluster) testIdleStreams(t *testing.T) {
	var streams []*connection
	for range 8 {
		streams = append(streams, s.offloaded(t, "tcp", 0))
	}
	mute := &netlink.Route{Dst: netlink.NewIPNet(s.client.Addrs[0].AsSlice()), Type: unix.RTN_BLACKHOLE}
	s.a.awaitEviction(t, streams[len(streams)-1])
	rig.Must(t, s.server.Conn.AddRoute(mute))
	defer func() { rig.Must(t, s.server.Conn.DelRoute(mute)) }()
	for _, c := range streams {
		raw, err := c.client.(*net.TCPConn).SyscallConn()
		rig.Must(t, err)
		rig.Must(t, raw.Control(func(fd uintptr) { // the end of this mode sends a probe of the window
			rig.Must(t, unix.SetsockoptInt(int(fd), unix.SOL_TCP, unix.TCP_REPAIR, 1),
				unix.SetsockoptInt(int(fd), unix.SOL_TCP, unix.TCP_REPAIR, 0))
		}))
	}
	for _, c := range streams {
		timeout, _ := s.a.awaitEviction(t, c)
		require.Greater(t, timeout, time.Hour)
	}
}

// The neighbor sends frames with the MAC address of the client, and datagrams with its address and port.
func (s cluster) testForgery(t *testing.T) {
	c := s.offloaded(t, "udp", 0)
	own, mac := s.neighbor.Link("eth0"), s.client.Link("eth0").Attrs().HardwareAddr
	probe := slices.Concat([]byte{255, 255, 255, 255, 255, 255}, mac, []byte{8, 6, 0, 1, 8, 0, 6, 4, 0, 1}, mac,
		make([]byte, 14)) // of ARP, which the guard admits
	var forged net.Conn
	var frames int
	s.neighbor.In(func() (err error) {
		dialer := net.Dialer{LocalAddr: c.client.LocalAddr(), Control: func(_, _ string, raw syscall.RawConn) error {
			return raw.Control(func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.SOL_IP, unix.IP_TRANSPARENT, 1) })
		}}
		if forged, err = dialer.Dial("udp", c.client.RemoteAddr().String()); err == nil {
			frames, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW, 0)
		}
		return err
	})
	defer func() { _, _ = forged.Close(), unix.Close(frames) }()
	dial(t, "tcp", s.neighbor, s.server, s.server.Addrs[0]) // so that the neighbor has found its gateway

	rig.Must(t, unix.Sendto(frames, probe, 0, &unix.SockaddrLinklayer{Ifindex: own.Attrs().Index}))
	pins := readPins(s.a.Conn, s.a.Link("cni0").Attrs().Index)
	require.True(t, pins.dumped[link{index: s.client.Port.Attrs().Index, mac: string(mac)}])
	for range 5 {
		c.awaitOffload(t, s.a)
		_, err := forged.Write([]byte("forged"))
		rig.Must(t, err)
		_, err = c.client.Write([]byte("honest"))
		rig.Must(t, err, c.server.SetReadDeadline(time.Now().Add(rig.Patience)))
		got := make([]byte, 100)
		for n := len(got); n == len(got); { // a late message of an earlier trip
			n, err = c.server.Read(got)
			rig.Must(t, err)
		}
		require.Equal(t, "honest", string(got[:6]))
	}
}

func (s cluster) testPolicy(t *testing.T) {
	s.a.stop()
	s.b.stop()
	sink, engine := s.enforce(t)
	sink.Policies.Replace([]policy.Policy{{Namespace: "n", Ingress: &policy.Isolation{Allow: []policy.Rule{{}}}}})
	rig.Settle(t, engine)
	stream, datagrams := s.offloaded(t, "tcp", 1), s.offloaded(t, "udp", 0)
	stream.awaitOffload(t, s.b)

	sink.Policies.Replace([]policy.Policy{{Namespace: "n", Ingress: &policy.Isolation{}}})
	rig.Settle(t, engine)
	rig.Await(t, "both connections end", func() bool { // busy all the time, so that the kernel cannot take them for idle
		return !slices.Contains([]bool{stream.trip(100, silence), datagrams.trip(100, silence)}, true)
	})
}

func (s cluster) testCleanup(t *testing.T) {
	s.a.stop()
	c := dial(t, "tcp", s.client, s.sibling, s.sibling.Addrs[0])
	c.awaitOffload(t, s.a)
	rig.Must(t, s.a.Conn.SetFlooding(s.client.Port, false)) // as the agent does
	rig.Must(t, Cleanup(t.Context(), s.a.config))
	c.requireOrdinary(t, s.a)
	objects, err := nft.Objects(s.a.NS)
	rig.Must(t, err)
	require.NotContains(t, fmt.Sprint(objects), "flowtable")
	for _, key := range timeoutSysctls() {
		value, err := s.a.Conn.Sysctl(key)
		rig.Must(t, err)
		require.Equal(t, "30", value)
	}
	entries, err := s.a.Conn.FDB(0)
	rig.Must(t, err)
	entries = slices.DeleteFunc(entries, func(e netlink.Neigh) bool { return !isSticky(e) })
	require.NotEmpty(t, entries, "a port without flooding needs its entry")
	for _, e := range entries {
		require.Equal(t, s.client.Port.Attrs().Index, e.LinkIndex)
	}
}

func TestGuestChanges(t *testing.T) {
	s := newCluster(t, overlay.Policy{})
	stream := s.offloaded(t, "tcp", 0)
	t.Run("a smaller MTU", func(t *testing.T) {
		c := dial(t, "udp", s.client, s.sibling, s.sibling.Addrs[0])
		c.awaitOffload(t, s.a, s.b)
		require.True(t, c.trip(1400, rig.Patience))
		route := hostRoute(s.sibling.Port, s.sibling.Addrs[0])
		route.MTU = 1300
		rig.Must(t, s.b.Conn.DelRoute(hostRoute(s.sibling.Port, s.sibling.Addrs[0])), s.b.Conn.AddRoute(route))
		raw, err := c.client.(*net.UDPConn).SyscallConn()
		rig.Must(t, err)
		rig.Await(t, "the client learns the MTU", func() (learned bool) {
			c.trip(1400, silence)
			rig.Must(t, raw.Control(func(fd uintptr) {
				mtu, _ := unix.GetsockoptInt(int(fd), unix.SOL_IP, unix.IP_MTU)
				learned = mtu == 1300
			}))
			return learned
		})
	})
	t.Run("an idle stream keeps its tracked connection", s.testIdleStreams)
	t.Run("a removed endpoint of a Service", s.testEndpoint)
	t.Run("a moved peer", func(t *testing.T) {
		old, _ := netlink.ParseAddr("192.0.2.2/24")
		rig.Must(t, s.b.Conn.DelAddr(s.b.Up("eth0"), old))
		s.b.Up("eth0", "192.0.2.9/24")
		s.b.publish(t, "192.0.2.9")
		stream.awaitOffload(t, s.a, s.b)
	})
	t.Run("a re-created tunnel", func(t *testing.T) {
		rig.Must(t, s.a.Conn.DelLink(s.a.Up(s.a.config.Backend.Device)))
		stream.awaitOffload(t, s.a, s.b)
	})
	t.Run("a removed table and changed sysctls", func(t *testing.T) {
		rig.Must(t, s.a.probe.Beside(unix.NFPROTO_INET, s.a.config.table()).Remove())
		stream.awaitOffload(t, s.a)
		s.a.Sysctl(timeoutSysctls()[0], "30")
		rig.Await(t, "the sysctl is repaired", func() bool { return expiresAtOnce(s.a.Conn) })
	})
	t.Run("pods that come and go", func(t *testing.T) {
		before, err := s.a.probe.Beside(unix.NFPROTO_INET, s.a.config.table()).Header()
		rig.Must(t, err)
		for range 3 { // with the same name and address
			p := s.a.addPod(t, 9)
			dial(t, "tcp", p, s.server, s.server.Addrs[0]).awaitOffload(t, s.a)
			rig.Must(t, s.a.Conn.DelLink(p.Port))
			stream.awaitOffload(t, s.a)
		}
		s.a.awaitPods(t, Status{Pods: 2})
		after, err := s.a.probe.Beside(unix.NFPROTO_INET, s.a.config.table()).Header()
		rig.Must(t, err)
		require.Equal(t, before.Handle, after.Handle, "the table is not replaced")
	})
	t.Run("more links than the kernel takes", func(t *testing.T) {
		far := rig.NewHost(t)
		for i := range maxLinks {
			name := fmt.Sprintf("many%011d", i)
			s.b.Veth(name, far, name)
			rig.Must(t, s.b.Conn.SetAlias(&netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: name}}, alias(name)))
		}
		far.Up("lo", "10.244.2.99/32")
		s.b.awaitPods(t, Status{Pods: maxLinks - 1, Omitted: 3})
		stream.awaitOffload(t, s.b)
		plan, err := s.b.engine.Plan(t.Context())
		rig.Must(t, err)
		require.NotContains(t, plan.String(), "cnikit_flowtable")
	})
}

// Like kube-proxy, the test changes the rule and deletes the tracked connection.
func (s cluster) testEndpoint(t *testing.T) {
	c := &connection{}
	s.client.In(func() (err error) {
		c.client, err = net.Dial("udp", service)
		return err
	})
	defer c.client.Close()
	for _, endpoint := range []*rig.Host{s.server, s.sibling} {
		s.a.proxy(t, endpoint)
		rig.Must(t, conntrack.Delete(s.a.NS, func(f conntrack.Flow) bool { return f.Orig.Dst.String() == service }))
		endpoint.In(func() (err error) {
			c.server, err = (&net.Dialer{LocalAddr: &net.UDPAddr{Port: 7001}}).Dial("udp", c.client.LocalAddr().String())
			return err
		})
		defer c.server.Close()
		c.awaitOffload(t, s.a, s.b)
	}
}

func TestGuestDirectRoutes(t *testing.T) {
	s := newCluster(t, overlay.Policy{AlwaysDirect: true})
	s.offloaded(t, "tcp", 0)
	c := s.offloaded(t, "udp", 0)
	dial(t, "tcp", s.client, s.b.Host, netip.MustParseAddr("192.0.2.2")).requireOrdinary(t, s.a)

	s.a.stop()
	blackhole := &netlink.Route{Dst: netlink.NewIPNet(s.server.Addrs[0].AsSlice()), Type: unix.RTN_BLACKHOLE}
	rig.Must(t, s.a.Conn.AddRoute(blackhole))
	c.awaitEnd(t)
}
