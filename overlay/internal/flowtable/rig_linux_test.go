package flowtable

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/policy/guard"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

const silence = 300 * time.Millisecond // for denied packets

func hostRoute(l netlink.Link, a netip.Addr) *netlink.Route {
	return &netlink.Route{LinkIndex: l.Attrs().Index, Dst: netlink.NewIPNet(a.AsSlice()), Scope: netlink.SCOPE_LINK}
}

// The tests do not run other programs, so they work in guests.
//
// A node has the VXLAN backend, the filter and a keeper. Node 1 has a bridge, and node 2 routes to each pod.
type node struct {
	*rig.Host
	*Keeper
	number   int
	topology string
	probe    *nft.Conn
	engine   *reconcile.Engine
	stop     func()
}

func newNodes(t *testing.T, paths overlay.Policy) (a, b *node) {
	topology := filepath.Join(t.TempDir(), "nodes.json")
	a, b = &node{Host: rig.NewHost(t), number: 1}, &node{Host: rig.NewHost(t), number: 2}
	a.Veth("eth0", b.Host, "eth0")
	a.Bridge("cni0", "10.244.1.1/24", "fd00:1::1/64")
	a.topology, b.topology = topology, topology
	a.publish(t, "192.0.2.2")
	for _, n := range []*node{a, b} {
		n.Up("eth0", fmt.Sprintf("192.0.2.%d/24", n.number), fmt.Sprintf("2001:db8::%d/64", n.number))
		n.addProbe(t)
		n.start(t, paths)
	}
	return a, b
}

func (n *node) publish(t *testing.T, second string) {
	rig.Must(t, file.Write(n.topology, []overlay.Node{
		{Name: "1", UID: "1", PodCIDRs: []string{"10.244.1.0/24", "fd00:1::/64"}, Addresses: []string{"192.0.2.1"}},
		{Name: "2", UID: "2", PodCIDRs: []string{"10.244.2.0/24", "fd00:2::/64"}, Addresses: []string{second}},
	}))
}

// addProbe counts forwarded TCP and UDP, and drops invalid packets as kube-proxy does.
func (n *node) addProbe(t *testing.T) {
	const stateInvalid = 1
	var err error
	n.probe, err = nft.Open(n.NS, unix.NFPROTO_INET, "probe")
	rig.Must(t, err)
	t.Cleanup(n.probe.Close)
	rig.Must(t, n.probe.Update(nft.Table{}, nft.Table{Active: true, Chains: map[string]nft.Chain{
		"forward": {Hook: nft.Filter(nft.Forward, -1), Rules: []nft.Rule{
			nft.NewRule("TCP", nft.Is(nft.Protocol, unix.IPPROTO_TCP), nft.Counter()),
			nft.NewRule("UDP", nft.Is(nft.Protocol, unix.IPPROTO_UDP), nft.Counter()),
			nft.NewRule("invalid", nft.Is(nft.Protocol, unix.IPPROTO_TCP), nft.Has(nft.State, stateInvalid),
				nft.Drop()),
		}},
	}}))
	n.Sysctl("net/netfilter/nf_conntrack_acct", "1")
}

// counted returns the packets that have passed the forward hook, and the invalid ones.
func (n *node) counted(t *testing.T) (forwarded, invalid uint64) {
	rules, err := n.probe.Rules("forward")
	rig.Must(t, err)
	return rules[0].Packets() + rules[1].Packets(), rules[2].Packets()
}

func (n *node) start(t *testing.T, paths overlay.Policy) {
	log := slog.New(slog.NewTextHandler(t.Output(), nil))
	tunnel, err := vxlan.New(vxlan.Config{NetNS: n.NS.Path()})
	rig.Must(t, err)
	backend, err := filter.New(tunnel, filter.Config{Network: "cnikit", NetNS: n.NS.Path(), Inside: []string{"cni0"}})
	rig.Must(t, err)
	n.Keeper, err = New(Config{Backend: backend.Describe(), NetNS: n.NS.Path(), Log: log})
	rig.Must(t, err)
	agent, err := overlay.NewAgent(file.New(n.topology, file.Options{}), backend, overlay.RunOptions{
		Engine: reconcile.Options{Targets: []reconcile.Target{n.Target()}, Resync: -1},
		Tracker: overlay.TrackerOptions{
			Local: overlay.Local{NodeName: fmt.Sprint(n.number)}, Policy: paths,
			OnTopology: func(t overlay.Topology) { _ = n.SetTopology(t) },
		},
	})
	rig.Must(t, err)
	n.engine = agent.Engine
	n.stop = rig.Background(t, agent.Run, func(ctx context.Context) error { return n.Watch(ctx, agent.Engine.Trigger) })
	t.Cleanup(func() { n.stop(); _ = tunnel.Close() })
	rig.Settle(t, n.engine)
}

func alias(name string) string {
	return netif.Owner{Plugin: "test", Network: "cnikit", ContainerID: name, IfName: "eth0"}.Alias()
}

// addPod attaches a pod with a guard for its addresses.
func (n *node) addPod(t *testing.T, host int) *rig.Host {
	name, bridge := fmt.Sprint("pod", host), map[int]string{1: "cni0"}[n.number]
	p := n.Pod(name, bridge, fmt.Sprintf("10.244.%d.%d/24", n.number, host), fmt.Sprintf("fd00:%d::%d/64", n.number, host))
	n.In(func() error {
		return (&guard.Guard{}).Restrict(guard.Link{Name: name, Bridged: bridge != "", Addresses: p.Addrs})
	})
	rig.Must(t, p.Conn.SetMTU(p.Link("eth0"), 1450), n.Conn.SetAlias(p.Port, alias(name)))
	return p
}

// A connection is a connection whose two ends the test holds.
type connection struct {
	client, server net.Conn
	sent           int
}

func dial(t *testing.T, protocol string, from, to *rig.Host, at netip.Addr) *connection {
	t.Helper()
	c := &connection{}
	var listener net.Listener
	var address net.Addr
	to.In(func() (err error) {
		if protocol == "tcp" {
			listener, err = net.ListenTCP(protocol, &net.TCPAddr{IP: at.AsSlice()})
			address = listener.Addr()
			return err
		}
		address = &net.UDPAddr{IP: at.AsSlice(), Port: 7000}
		return nil
	})
	from.In(func() (err error) {
		c.client, err = (&net.Dialer{Timeout: rig.Patience, KeepAlive: -1}).Dial(protocol, address.String())
		return err
	})
	to.In(func() (err error) {
		if protocol == "tcp" {
			c.server, err = listener.Accept()
			return errors.Join(err, listener.Close())
		}
		c.server, err = (&net.Dialer{LocalAddr: address}).Dial(protocol, c.client.LocalAddr().String())
		return err
	})
	t.Cleanup(func() { _, _ = c.client.Close(), c.server.Close() })
	return c
}

// trip reports whether a message passes in both directions in time.
func (c *connection) trip(size int, limit time.Duration) bool {
	message := make([]byte, size)
	pass := func(from, to net.Conn) bool {
		_ = to.SetReadDeadline(time.Now().Add(limit))
		if _, err := from.Write(message); err != nil {
			return false
		}
		_, err := io.ReadFull(to, message)
		return err == nil
	}
	c.sent++
	return pass(c.client, c.server) && pass(c.server, c.client)
}

// skips reports whether a few round trips pass without the forward hooks of the nodes.
func (c *connection) skips(t *testing.T, nodes ...*node) bool {
	sum := func() (n uint64) {
		for _, node := range nodes {
			forwarded, _ := node.counted(t)
			n += forwarded
		}
		return n
	}
	before, limit := sum(), rig.Patience
	if _, lossy := c.client.(*net.UDPConn); lossy {
		limit = time.Second
	}
	for range 8 {
		if !c.trip(100, limit) {
			require.Equal(t, time.Second, limit, "the stream has ended")
			return false
		}
	}
	return sum() == before
}

func (c *connection) awaitOffload(t *testing.T, nodes ...*node) {
	t.Helper()
	rig.Await(t, "the connection is offloaded", func() bool { return c.skips(t, nodes...) })
}

// requireOrdinary requires that each packet passes the forward hook. An eligible connection would be offloaded in
// all but one of 400,000 runs.
func (c *connection) requireOrdinary(t *testing.T, n *node) {
	t.Helper()
	const trips = 100
	before, _ := n.counted(t)
	for range trips {
		require.True(t, c.trip(100, rig.Patience))
	}
	after, _ := n.counted(t)
	require.GreaterOrEqual(t, after-before, uint64(2*trips))
}

// awaitEnd keeps the connection busy until its packets do not arrive.
func (c *connection) awaitEnd(t *testing.T) {
	t.Helper()
	rig.Await(t, "the connection ends", func() bool { return !c.trip(100, time.Second) })
}
