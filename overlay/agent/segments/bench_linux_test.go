package segments

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
)

// A cost sums the time and the CPU time of this process and its children.
type cost struct{ wall, cpu time.Duration }

func cpuTime() (sum time.Duration) {
	for _, who := range []int{unix.RUSAGE_SELF, unix.RUSAGE_CHILDREN} {
		var usage unix.Rusage
		_ = unix.Getrusage(who, &usage) // It cannot fail with these arguments.
		sum += time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
	}
	return sum
}

// measure adds the cost of work. The CPU time includes what follows from it, until after has returned.
func (c *cost) measure(work, after func()) {
	began, cpu := time.Now(), cpuTime()
	work()
	c.wall += time.Since(began)
	after()
	c.cpu += cpuTime() - cpu
}

func (c cost) report(b *testing.B, name string) {
	b.ReportMetric(c.wall.Seconds()*1000/float64(b.N), name+"-ms")
	b.ReportMetric(c.cpu.Seconds()*1000/float64(b.N), name+"-cpu-ms")
}

// benchNode returns a running node with 99 peers and some segments.
func benchNode(b *testing.B, segments declared) *node {
	n := newSite(b, 1, "192.0.2.").nodes[0]
	n.peers, n.holdFor = imaginary(99), 1
	n.start()
	n.replace(segments)
	n.idle()
	return n
}

// byHand returns the input of ip and of bridge that creates segments. It is as short as possible, and omits the
// settings that make them silent.
func byHand(count int) (ip, bridge string) {
	var links, entries strings.Builder
	for i := range count {
		fmt.Fprintf(&links, "link add b%d up type bridge\n", i)
		fmt.Fprintf(&links, "link add v%d master b%[1]d up type vxlan id %d dstport 4799 local 192.0.2.1\n", i, 1000+i)
		for _, p := range imaginary(99) {
			fmt.Fprintf(&entries, "fdb append 00:00:00:00:00:00 dev v%d dst %v\n", i, p.Underlay)
		}
	}
	return links.String(), entries.String()
}

// BenchmarkBesideIP creates 500 segments on 100 nodes and deletes 100 of them, and does the same with ip -batch and
// bridge -batch. Their links have no IPv6, whose multicast would keep the machine busy.
func BenchmarkBesideIP(b *testing.B) {
	var ourCreate, ourDelete, theirCreate, theirDelete cost
	for b.Loop() {
		n := benchNode(b, nil)
		ourCreate.measure(func() {
			n.set.Amend(many(500), nil)
			rig.Settle(b, n.engine)
		}, n.idle)
		require.Len(b, n.floods("s499"), 99)
		ourDelete.measure(func() {
			n.set.Amend(nil, slices.Collect(maps.Keys(many(100))))
			rig.Settle(b, n.engine)
		}, n.idle)
		require.Zero(b, n.device("s99").Index)
		n.stop()
		n.In(func() error { return removeAll(network) })

		h := newSite(b, 1, "192.0.2.").nodes[0].Host
		h.Sysctl("net/ipv6/conf/default/disable_ipv6", "1")
		h.Sysctl("net/ipv4/igmp_link_local_mcast_reports", "0")
		var deletes []string
		for i := range 100 {
			deletes = append(deletes, fmt.Sprint("link del v", i), fmt.Sprint("link del b", i))
		}
		links, entries := byHand(500)
		theirCreate.measure(func() {
			h.Exec(links, "ip", "-batch", "-")
			h.Exec(entries, "bridge", "-batch", "-")
		}, func() {})
		theirDelete.measure(func() { h.IP(deletes...) }, func() {})

		var rest []string
		for i := 100; i < 500; i++ {
			rest = append(rest, fmt.Sprintf("link set v%d group 7", i), fmt.Sprintf("link set b%d group 7", i))
		}
		h.IP(append(rest, "link del group 7")...)
	}

	ourCreate.report(b, "ours-create")
	theirCreate.report(b, "ip-create")
	ourDelete.report(b, "ours-delete")
	theirDelete.report(b, "ip-delete")
}

// BenchmarkOneChange adds a segment, changes its nodes and deletes it beside others, on 100 nodes. It also lets a node
// join.
func BenchmarkOneChange(b *testing.B) {
	for _, beside := range []int{10, 1000} {
		b.Run(fmt.Sprint(beside), func(b *testing.B) {
			n := benchNode(b, many(beside))
			amend := func(changed declared, deleted ...string) {
				n.set.Amend(changed, deleted)
				rig.Settle(b, n.engine)
			}

			var changes cost
			requests := n.requests()
			for b.Loop() {
				changes.measure(func() {
					amend(declared{"one": {VNI: 1}})
					amend(declared{"one": {VNI: 1, Nodes: []string{"a", "node1"}}})
					amend(nil, "one")
				}, n.idle)
			}
			changes.report(b, "changes")
			b.ReportMetric(float64(n.requests()-requests)/float64(b.N), "requests")

			writes := n.writes()
			n.change(overlay.Change{Added: imaginary(100)[99:]})
			n.idle()
			b.ReportMetric(float64(n.writes()-writes)/float64(beside), "join-writes/segment")
			n.stop()
			n.In(func() error { return removeAll(network) })
		})
	}
}
