package vxlan_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// The benchmarks report the CPU time of the process, including the kernel's part and the garbage collector.
// docs/reference/benchmarks.md has results.

const large = 10000

// costs has the CPU times of interleaved rounds, by contestant.
type costs map[string][]time.Duration

func (c costs) measure(b *testing.B, name string, do func()) {
	runtime.GC()
	before := cpuTime(b)
	do()
	c[name] = append(c[name], cpuTime(b)-before)
}

// report reports the medians, and ratios such as "a/b".
func (c costs) report(b *testing.B, ratios ...string) {
	b.ReportMetric(0, "ns/op")
	for name, times := range c {
		b.ReportMetric(percentile(times, 50).Seconds()*1000, "ms-"+name)
	}
	for _, ratio := range ratios {
		x, y, _ := strings.Cut(ratio, "/")
		b.ReportMetric(float64(percentile(c[x], 50))/float64(percentile(c[y], 50)), ratio)
	}
}

// lonely returns a node with a device and without peers, whose engine has stopped.
func lonely(b *testing.B, options ...func(*node)) *node {
	f := newFabric(b, 1, options...)
	f.start(vxlan.Config{})
	f.nodes[0].stop()
	return f.nodes[0]
}

// converge starts a backend, and waits for the rounds that its own events may cause, too.
func (n *node) converge(peers []overlay.Peer) {
	n.start(vxlan.Config{})
	require.NoError(n.T, n.whole.SetTopology(overlay.Topology{Self: &n.peer, Peers: peers}))
	n.idle()
}

// idle waits until the process uses less than 2 % of a processor. It never uses none, because the filter polls.
func (n *node) idle() {
	require.NoError(n.T, n.engine.Wait(n.T.Context()))
	for last := time.Duration(0); cpuTime(n.T)-last > 10*time.Millisecond; time.Sleep(500 * time.Millisecond) {
		last = cpuTime(n.T)
	}
}

// bare has the entries of peers ready for plain netlink calls: by vishvananda/netlink, and raw, which is the cost
// of the kernel.
type bare struct {
	t         testing.TB
	link      int
	library   *netlink.Handle
	raw       *nl.Bulk
	routes    []nl.Route
	neighbors []nl.Neighbor
}

func newBare(n *node, peers []overlay.Peer) *bare {
	e := &bare{t: n.T, link: n.index()}
	ns, err := netns.Open(n.Path())
	require.NoError(n.T, err)
	defer ns.Close()
	require.NoError(n.T, ns.Do(func() (err error) { e.library, err = netlink.NewHandle(unix.NETLINK_ROUTE); return err }))
	e.raw, err = nl.OpenBulk(ns)
	require.NoError(n.T, err)
	for _, p := range peers {
		e.neighbors = append(e.neighbors,
			nl.Neighbor{Link: e.link, IP: p.Underlay, MAC: p.MAC, State: unix.NUD_PERMANENT, Forwarding: true})
		for i, cidr := range p.PodCIDRs {
			e.neighbors = append(e.neighbors, nl.Neighbor{Link: e.link, IP: cidr.Addr(), MAC: p.MAC, State: unix.NUD_PERMANENT})
			e.routes = append(e.routes, nl.Route{
				Dst: cidr, Gateway: cidr.Addr(), Src: n.peer.PodCIDRs[i].Addr(), Link: e.link, OnLink: true,
				Metric: vxlan.Metric(cidr), Protocol: 155,
			})
		}
	}
	n.T.Cleanup(func() { e.library.Close(); e.raw.Close() })
	return e
}

func (e *bare) must(errs ...error) {
	if err := errors.Join(errs...); err != nil {
		e.t.Fatal(err)
	}
}

func (e *bare) writeRaw() {
	e.must(e.raw.WriteNeighbors(nl.Set, e.neighbors)...)
	e.must(e.raw.WriteRoutes(nl.Add, e.routes)...)
}

func (e *bare) writeByLibrary() {
	for _, n := range e.neighbors {
		entry := netlink.Neigh{LinkIndex: n.Link, IP: n.IP.AsSlice(), HardwareAddr: n.MAC[:], State: int(n.State)}
		if n.Forwarding {
			entry.Family, entry.Flags = unix.AF_BRIDGE, unix.NTF_SELF
		}
		e.must(e.library.NeighSet(&entry))
	}
	for _, r := range e.routes {
		e.must(e.library.RouteReplace(&netlink.Route{
			Dst: &net.IPNet{IP: r.Dst.Addr().AsSlice(), Mask: net.CIDRMask(r.Dst.Bits(), r.Src.BitLen())},
			Gw:  r.Gateway.AsSlice(), Src: r.Src.AsSlice(),
			LinkIndex: r.Link, Flags: unix.RTNH_F_ONLINK, Priority: r.Metric, Protocol: 155,
		}))
	}
}

func (e *bare) dumpRaw() {
	e.must(e.raw.EachNeighbor(unix.AF_UNSPEC, e.link, func(*nl.Neighbor) {}),
		e.raw.EachNeighbor(unix.AF_BRIDGE, e.link, func(*nl.Neighbor) {}),
		e.raw.EachRoute(unix.AF_INET, unix.RT_TABLE_MAIN, func(*nl.Route) {}),
		e.raw.EachRoute(unix.AF_INET6, unix.RT_TABLE_MAIN, func(*nl.Route) {}))
}

func (e *bare) dumpByLibrary() []netlink.Route {
	for _, family := range []int{unix.AF_UNSPEC, unix.AF_BRIDGE} {
		_, err := e.library.NeighList(e.link, family)
		e.must(err)
	}
	routes, err := e.library.RouteList(nil, netlink.FAMILY_ALL)
	e.must(err)
	return routes
}

func BenchmarkFromNothing(b *testing.B) {
	c, peers, n := costs{}, manyPeers(large), lonely(b)
	empty := func() {
		n.stop()
		require.NoError(b, n.whole.Cleanup(b.Context()))
		n.filtered = false
	}
	for b.Loop() {
		for name, write := range map[string]func(*bare){"library": (*bare).writeByLibrary, "raw": (*bare).writeRaw} {
			n.restart(vxlan.Config{}, topology(n))
			n.stop()
			e := newBare(n, peers)
			c.measure(b, name, func() { write(e) })
			e.routes, e.neighbors = nil, nil
			empty()
		}
		c.measure(b, "backend", func() { n.converge(peers) })
		empty()
		n.filtered = true
		n.prepare(vxlan.Config{})
		tracker, nodes := n.track(peers)
		c.measure(b, "all", func() { n.launch(); tracker.Replace(nodes); n.idle() })
		empty()
	}
	c.report(b, "backend/library", "backend/raw")
}

// rounds makes the next engine of the node report its rounds, and returns a function that waits for one that matches.
func (n *node) rounds() (await func(do func(), match func(reconcile.Round) bool)) {
	ended := make(chan reconcile.Round, 1<<10)
	n.options.OnRound = func(r reconcile.Round) { ended <- r }
	return func(do func(), match func(reconcile.Round) bool) {
		since := time.Now()
		do()
		for r := range ended {
			if r.Started.After(since) && match(r) {
				return
			}
		}
	}
}

func BenchmarkResync(b *testing.B) {
	c, resyncs := costs{}, map[string]func(){}
	for name, n := range map[string]*node{"backend": lonely(b), "all": lonely(b, filtered)} {
		await := n.rounds()
		n.converge(manyPeers(large))
		writes := n.backend.Writes()
		resyncs[name] = func() {
			looks := 0
			await(func() { n.engine.Trigger() }, func(r reconcile.Round) bool {
				looks += r.Looks
				return looks >= len(n.whole.Targets())
			})
			require.Equal(b, writes, n.backend.Writes())
		}
		if !n.filtered {
			e := newBare(n, nil)
			resyncs["raw"], resyncs["library"] = e.dumpRaw, func() { e.dumpByLibrary() }
		}
	}
	for b.Loop() {
		for name, resync := range resyncs {
			c.measure(b, name, resync)
		}
	}
	c.report(b, "backend/library", "backend/raw")
}

// BenchmarkOneNode measures from the event of a source to the end of the last write.
func BenchmarkOneNode(b *testing.B) {
	b.Run("backend", func(b *testing.B) { oneNode(b) })
	b.Run("all", func(b *testing.B) { oneNode(b, filtered) })
}

func oneNode(b *testing.B, options ...func(*node)) {
	c, peers := costs{}, manyPeers(large+2)
	added, changed := nodeOf(peers[large]), nodeOf(peers[large])
	changed.Addresses = nodeOf(peers[large+1]).Addresses
	var cycles []func()
	for _, size := range []int{100, large} {
		n := lonely(b, options...)
		await := n.rounds()
		n.start(vxlan.Config{})
		tracker, nodes := n.track(peers[:size])
		tracker.Replace(nodes)
		n.idle()
		event := func(name string, do func()) {
			name, before := fmt.Sprint(name, size), cpuTime(b)
			await(do, func(r reconcile.Round) bool { return r.Applied+r.Deleted > 0 })
			time.Sleep(20 * time.Millisecond) // for any round that follows
			c[name] = append(c[name], cpuTime(b)-before)
		}
		cycles = append(cycles, func() {
			event("add", func() { tracker.Upsert(added) })
			event("change", func() { tracker.Upsert(changed) })
			event("remove", func() { tracker.Delete(added.Name) })
		})
	}
	for b.Loop() {
		for i := range 10 {
			cycles[i%2]()
		}
	}
	c.report(b, "add10000/add100", "change10000/change100", "remove10000/remove100")
}

// BenchmarkThroughput sends TCP between pods over the backend and over a tunnel made with ip(8).
// A second tunnel by hand shows the noise.
func BenchmarkThroughput(b *testing.B) {
	fabrics := map[string]*fabric{
		"backend": newFabric(b, 2), "all": newFabric(b, 2, filtered), "hand": byHand(b),
		"hand2": byHand(b), "handNAT": byHand(b),
	}
	for _, n := range fabrics["handNAT"].nodes {
		n.Run("nft add table nat; nft add chain nat post { type nat hook postrouting priority 100;}; " +
			"nft add rule nat post ip saddr 10.244.0.0/16 ip daddr != 10.244.0.0/16 masquerade")
	}
	fabrics["backend"].start(vxlan.Config{})
	fabrics["all"].start(vxlan.Config{})
	const size = 100 << 20
	c, rates := costs{}, map[string][]float64{}
	for b.Loop() {
		for range 4 {
			for name, f := range fabrics {
				c.measure(b, name, func() { rates[name] = append(rates[name], 8*size/1e9/f.stream(size).Seconds()) })
			}
		}
	}
	c.report(b, "backend/hand", "all/handNAT", "hand2/hand")
	for name, all := range rates {
		b.ReportMetric(percentile(all, 50), "Gbit/s-"+name)
	}
}

func byHand(b *testing.B) *fabric {
	f := newFabric(b, 2)
	for i, n := range f.nodes {
		own, other := i+1, 2-i
		n.Run(fmt.Sprintf("sysctl net/ipv4/ip_forward=1; "+
			"ip link add vx up type vxlan id 5000 dstport 4789 dev eth0 local 192.0.2.%[1]d remote 192.0.2.%[2]d; "+
			"ip address add 10.244.%[1]d.0/32 dev vx; ip route add 10.244.%[2]d.0/24 via 10.244.%[2]d.0 dev vx onlink",
			own, other))
	}
	return f
}

// stream sends bytes from the first pod to the second.
func (f *fabric) stream(size int) time.Duration {
	var listener net.Listener
	var client net.Conn
	require.NoError(f.t, f.nodes[1].pod.Do(func() (err error) {
		listener, err = net.Listen("tcp", "10.244.2.2:0")
		return err
	}))
	defer listener.Close()
	require.NoError(f.t, f.nodes[0].pod.Do(func() (err error) {
		client, err = net.Dial("tcp", listener.Addr().String())
		return err
	}))
	server, err := listener.Accept()
	require.NoError(f.t, err)
	defer server.Close()
	started, in, out := time.Now(), make([]byte, 1<<18), make([]byte, 1<<18)
	go func() {
		defer client.Close()
		for range size / len(out) {
			_, _ = client.Write(out) // the reader notices an error
		}
	}()
	for range size / len(in) {
		_, err := io.ReadFull(server, in)
		require.NoError(f.t, err)
	}
	return time.Since(started)
}

// BenchmarkDrift deletes routes at even intervals while the kernel announces 1,000 unrelated changes a second,
// and measures the time until each route is back. Each poll runs for one real period.
func BenchmarkDrift(b *testing.B) {
	for name, k := range map[string]struct {
		period time.Duration
		poll   func(*bare)
	}{
		"events": {30 * time.Second, nil}, "replace30s": {30 * time.Second, (*bare).writeByLibrary},
		"diff90s": {90 * time.Second, (*bare).dumpAndDiff},
	} {
		b.Run(name, func(b *testing.B) {
			n, peers := lonely(b), manyPeers(large)
			e := newBare(n, peers)
			alone := noise(b, n, 5*time.Second)
			n.converge(peers)
			for b.Loop() {
				c, repaired := costs{}, e.drift(n, k.period)
				if k.poll == nil {
					b.ReportMetric(noise(b, n, k.period)-alone, "%CPU-repairing")
					b.ReportMetric(noise(b, n, 5*time.Second)-alone, "%CPU")
				} else {
					n.stop()
					noise(b, n, k.period)
					c.measure(b, name, func() { k.poll(e) })
					b.ReportMetric(100*c[name][0].Seconds()/k.period.Seconds(), "%CPU")
				}
				delays := repaired()
				b.ReportMetric(percentile(delays, 50).Seconds(), "s-p50")
				b.ReportMetric(percentile(delays, 99).Seconds(), "s-p99")
			}
		})
	}
}

func (e *bare) dumpAndDiff() {
	there := map[netip.Addr]bool{}
	for _, r := range e.dumpByLibrary() {
		gateway, _ := netip.AddrFromSlice(r.Gw)
		there[gateway] = true
	}
	e.must(e.raw.WriteRoutes(nl.Add,
		slices.DeleteFunc(slices.Clone(e.routes), func(r nl.Route) bool { return there[r.Gateway] }))...)
}

// noise changes a route and a neighbor on the underlay, and returns the CPU share of the process in percent.
func noise(b *testing.B, n *node, period time.Duration) float64 {
	e, before := newBare(n, nil), cpuTime(b)
	underlay, err := e.library.LinkByName("eth0")
	require.NoError(b, err)
	link, started := underlay.Attrs().Index, time.Now()
	for i := range period / time.Millisecond {
		time.Sleep(time.Until(started.Add(i * time.Millisecond)))
		if i%2 == 0 {
			e.must(e.raw.WriteRoutes([]nl.Op{nl.Set, nl.Delete}[i/2%2],
				[]nl.Route{{Dst: netip.MustParsePrefix("203.0.113.0/24"), Link: link, Protocol: 4}})...)
		} else {
			e.must(e.raw.WriteNeighbors(nl.Set, []nl.Neighbor{{
				IP: netip.MustParseAddr("192.0.2.99"), MAC: [6]byte{2, byte(i)}, Link: link, State: unix.NUD_PERMANENT,
			}})...)
		}
	}
	return 100 * (cpuTime(b) - before).Seconds() / period.Seconds()
}

// drift deletes 101 routes within a period. The returned function waits until they are back, and returns the delays.
func (e *bare) drift(n *node, period time.Duration) (repaired func() []time.Duration) {
	const count = 101
	var events *nl.Subscription
	e.must(n.Do(func() (err error) { events, err = nl.Subscribe(nil, nl.RouteEvent); return err }))
	var deleted sync.Map
	var delays []time.Duration
	var parts sync.WaitGroup
	parts.Go(func() {
		started := time.Now()
		for i, r := range e.routes[:count] {
			time.Sleep(time.Until(started.Add(period * time.Duration(i+1) / (count + 1))))
			deleted.Store(r.Dst, time.Now())
			assert.NoError(e.t, e.raw.WriteRoutes(nl.Delete, []nl.Route{r})[0])
		}
	})
	parts.Go(func() {
		defer events.Close()
		for len(delays) < count && !e.t.Failed() {
			batch, err := events.Receive(e.t.Context())
			assert.NoError(e.t, err)
			for _, event := range batch {
				if at, ok := deleted.Load(event.Dst); ok && !event.Gone {
					delays = append(delays, time.Since(at.(time.Time)))
				}
			}
		}
	})
	return func() []time.Duration { parts.Wait(); return delays }
}
