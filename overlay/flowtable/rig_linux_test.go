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
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/policy/guard"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	patience = 2 * time.Minute
	silence  = 300 * time.Millisecond // for denied packets
)

func must(t *testing.T, errs ...error) {
	t.Helper()
	require.NoError(t, errors.Join(errs...))
}

// await fails the test from its own goroutine, unlike require.Eventually.
func await(t *testing.T, what string, done func() bool) {
	t.Helper()
	for began := time.Now(); !done(); time.Sleep(10 * time.Millisecond) {
		require.Less(t, time.Since(began), patience, what)
	}
}

// A place is a network namespace. The tests do not run other programs, so they work in guests.
type place struct {
	*nl.Conn
	ns    *netns.NS
	addrs [2]netip.Addr // of a pod: IPv4 and IPv6
	port  netlink.Link  // of a pod: the node's end
}

func newPlace(t *testing.T) *place {
	ns, err := netns.New()
	must(t, err)
	t.Cleanup(func() { _ = ns.Close() })
	c, err := nl.OpenIn(ns)
	must(t, err)
	t.Cleanup(c.Close)
	p := &place{Conn: c, ns: ns}
	p.set(t, "net/ipv6/conf/default/accept_dad", "0")
	return p
}

func (p *place) set(t *testing.T, key, value string) {
	_, err := p.SetSysctl(key, value)
	must(t, err)
}

// up sets a link up, with addresses.
func (p *place) up(t *testing.T, name string, addrs ...string) netlink.Link {
	l, err := p.Link(name)
	must(t, err)
	for _, text := range addrs {
		a, err := netlink.ParseAddr(text)
		must(t, err, p.AddAddr(l, a))
	}
	must(t, p.SetUp(l))
	return l
}

func (p *place) pair(t *testing.T, name string, to *place, peer string) {
	must(t, p.AddLink(&netlink.Veth{
		LinkAttrs: netlink.LinkAttrs{Name: name, TxQLen: -1}, PeerName: peer, PeerNamespace: netlink.NsFd(to.ns.Fd()),
	}))
}

func hostRoute(l netlink.Link, a netip.Addr) *netlink.Route {
	return &netlink.Route{LinkIndex: l.Attrs().Index, Dst: netlink.NewIPNet(a.AsSlice()), Scope: netlink.SCOPE_LINK}
}

// A node has the VXLAN backend, the filter and a keeper. Node 1 has a bridge, and node 2 routes to each pod.
type node struct {
	*place
	*Keeper
	number   int
	topology string
	probe    *nft.Conn
	engine   *reconcile.Engine
	stop     func()
}

func newNodes(t *testing.T, paths overlay.Policy) (a, b *node) {
	topology := filepath.Join(t.TempDir(), "nodes.json")
	a, b = &node{place: newPlace(t), number: 1}, &node{place: newPlace(t), number: 2}
	a.pair(t, "eth0", b.place, "eth0")
	must(t, a.AddLink(&netlink.Bridge{LinkAttrs: netlink.LinkAttrs{
		Name: "cni0", TxQLen: -1, HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 1},
	}}))
	a.up(t, "cni0", "10.244.1.1/24", "fd00:1::1/64")
	a.topology, b.topology = topology, topology
	a.publish(t, "192.0.2.2")
	for _, n := range []*node{a, b} {
		n.up(t, "eth0", fmt.Sprintf("192.0.2.%d/24", n.number), fmt.Sprintf("2001:db8::%d/64", n.number))
		n.addProbe(t)
		n.start(t, paths)
	}
	return a, b
}

func (n *node) publish(t *testing.T, second string) {
	must(t, file.Write(n.topology, []overlay.Node{
		{Name: "1", UID: "1", PodCIDRs: []string{"10.244.1.0/24", "fd00:1::/64"}, Addresses: []string{"192.0.2.1"}},
		{Name: "2", UID: "2", PodCIDRs: []string{"10.244.2.0/24", "fd00:2::/64"}, Addresses: []string{second}},
	}))
}

// addProbe counts forwarded TCP and UDP, and drops invalid packets as kube-proxy does.
func (n *node) addProbe(t *testing.T) {
	const stateInvalid = 1
	var err error
	n.probe, err = nft.Open(n.ns, unix.NFPROTO_INET, "probe")
	must(t, err)
	t.Cleanup(n.probe.Close)
	must(t, n.probe.Update(nft.Table{}, nft.Table{Active: true, Chains: map[string]nft.Chain{
		"forward": {Hook: nft.Filter(nft.Forward, -1), Rules: []nft.Rule{
			nft.NewRule("TCP", nft.Is(nft.Protocol, unix.IPPROTO_TCP), nft.Counter()),
			nft.NewRule("UDP", nft.Is(nft.Protocol, unix.IPPROTO_UDP), nft.Counter()),
			nft.NewRule("invalid", nft.Is(nft.Protocol, unix.IPPROTO_TCP), nft.Has(nft.State, stateInvalid),
				nft.Counter(), nft.Drop()),
		}},
	}}))
	n.set(t, "net/netfilter/nf_conntrack_acct", "1")
}

// counted returns the packets that have passed the forward hook, and the invalid ones.
func (n *node) counted(t *testing.T) (forwarded, invalid uint64) {
	rules, err := n.probe.Rules("forward")
	must(t, err)
	return rules[0].Packets() + rules[1].Packets(), rules[2].Packets()
}

func (n *node) start(t *testing.T, paths overlay.Policy) {
	log := slog.New(slog.NewTextHandler(t.Output(), nil))
	tunnel, err := vxlan.New(vxlan.Config{NetNS: n.ns.Path()})
	must(t, err)
	backend, err := filter.New(tunnel, filter.Config{Network: "cnikit", NetNS: n.ns.Path(), Inside: []string{"cni0"}})
	must(t, err)
	n.Keeper, err = New(Config{Backend: backend.Describe(), NetNS: n.ns.Path(), Log: log})
	must(t, err)
	agent, err := overlay.NewAgent(file.New(n.topology, file.Options{}), backend, overlay.RunOptions{
		Engine: reconcile.Options{Targets: []reconcile.Target{n.Target()}, Resync: -1},
		Tracker: overlay.TrackerOptions{
			Local: overlay.Local{NodeName: fmt.Sprint(n.number)}, Policy: paths,
			OnTopology: func(t overlay.Topology) { _ = n.SetTopology(t) },
		},
	})
	must(t, err)
	n.engine = agent.Engine
	n.stop = background(t, agent.Run, func(ctx context.Context) error { return n.Watch(ctx, agent.Engine.Trigger) })
	t.Cleanup(func() { n.stop(); _ = tunnel.Close() })
	settle(t, n.engine)
}

func background(t *testing.T, parts ...func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	errs := make([]error, len(parts))
	var running sync.WaitGroup
	for i, run := range parts {
		running.Go(func() { errs[i] = run(ctx) })
	}
	stop = sync.OnceFunc(func() {
		cancel()
		running.Wait()
		must(t, errs...)
	})
	t.Cleanup(stop)
	return stop
}

func settle(t *testing.T, e *reconcile.Engine) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	must(t, e.Wait(ctx))
}

func alias(name string) string {
	return netif.Owner{Plugin: "test", Network: "cnikit", ContainerID: name, IfName: "eth0"}.Alias()
}

// addPod attaches a pod with a guard for its addresses.
func (n *node) addPod(t *testing.T, host int) *place {
	p, name := newPlace(t), fmt.Sprint("pod", host)
	p.addrs[0] = netip.MustParseAddr(fmt.Sprintf("10.244.%d.%d", n.number, host))
	p.addrs[1] = netip.MustParseAddr(fmt.Sprintf("fd00:%d::%d", n.number, host))
	n.pair(t, name, p, "eth0")
	bridge, err := n.Link("cni0")
	bridged := err == nil
	p.port, err = n.Link(name)
	must(t, err, n.SetAlias(p.port, alias(name)), n.ns.Do(func() error {
		return (&guard.Guard{}).Restrict(guard.Link{Name: name, Bridged: bridged, Addresses: p.addrs[:]})
	}))
	gateways := []string{fmt.Sprintf("10.244.%d.1", n.number), fmt.Sprintf("fd00:%d::1", n.number)}
	var own netlink.Link
	if bridged {
		must(t, n.SetMaster(p.port, bridge), n.SetUp(p.port))
		own = p.up(t, "eth0", p.addrs[0].String()+"/24", p.addrs[1].String()+"/64")
	} else {
		n.up(t, name, gateways[0]+"/32", gateways[1]+"/128")
		own = p.up(t, "eth0", p.addrs[0].String()+"/32", p.addrs[1].String()+"/128")
		must(t, n.AddRoute(hostRoute(p.port, p.addrs[0])), n.AddRoute(hostRoute(p.port, p.addrs[1])))
	}
	must(t, p.SetMTU(own, 1450))
	for _, gateway := range gateways {
		must(t, p.AddRoute(&netlink.Route{
			LinkIndex: own.Attrs().Index, Gw: net.ParseIP(gateway), Flags: int(netlink.FLAG_ONLINK),
		}))
	}
	return p
}

// A talk is a connection whose two ends the test holds.
type talk struct {
	client, server net.Conn
	sent           int
}

func dial(t *testing.T, protocol string, from, to *place, at netip.Addr) *talk {
	t.Helper()
	c := &talk{}
	var listener net.Listener
	var address net.Addr
	must(t, to.ns.Do(func() (err error) {
		if protocol == "tcp" {
			listener, err = net.ListenTCP(protocol, &net.TCPAddr{IP: at.AsSlice()})
			address = listener.Addr()
			return err
		}
		address = &net.UDPAddr{IP: at.AsSlice(), Port: 7000}
		return nil
	}))
	must(t, from.ns.Do(func() (err error) {
		c.client, err = (&net.Dialer{Timeout: patience, KeepAlive: -1}).Dial(protocol, address.String())
		return err
	}))
	must(t, to.ns.Do(func() (err error) {
		if protocol == "tcp" {
			c.server, err = listener.Accept()
			return errors.Join(err, listener.Close())
		}
		c.server, err = (&net.Dialer{LocalAddr: address}).Dial(protocol, c.client.LocalAddr().String())
		return err
	}))
	t.Cleanup(func() { _, _ = c.client.Close(), c.server.Close() })
	return c
}

// trip reports whether a message passes in both directions in time.
func (c *talk) trip(size int, limit time.Duration) bool {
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
func (c *talk) skips(t *testing.T, nodes ...*node) bool {
	sum := func() (n uint64) {
		for _, node := range nodes {
			forwarded, _ := node.counted(t)
			n += forwarded
		}
		return n
	}
	before, limit := sum(), patience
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

func (c *talk) awaitOffload(t *testing.T, nodes ...*node) {
	t.Helper()
	await(t, "the connection is offloaded", func() bool { return c.skips(t, nodes...) })
}

// requireOrdinary requires that each packet passes the forward hook. An eligible connection would be offloaded in
// all but one of 400,000 runs.
func (c *talk) requireOrdinary(t *testing.T, n *node) {
	t.Helper()
	const trips = 100
	before, _ := n.counted(t)
	for range trips {
		require.True(t, c.trip(100, patience))
	}
	after, _ := n.counted(t)
	require.GreaterOrEqual(t, after-before, uint64(2*trips))
}

// awaitEnd keeps the connection busy until its packets do not arrive.
func (c *talk) awaitEnd(t *testing.T) {
	t.Helper()
	await(t, "the connection ends", func() bool { return !c.trip(100, time.Second) })
}
