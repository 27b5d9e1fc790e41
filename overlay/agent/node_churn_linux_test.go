package agent_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
)

// churn is a cluster whose node a watches an API server with many Nodes.
type churn struct {
	*cluster
	api   *apiServer
	pause time.Duration // before node c leaves, and before each burst
}

// writesPerNode is the number of entries of a dual-stack peer: two routes, two neighbors, a
// forwarding entry, and three elements of the filter.
const writesPerNode = 8

// measure makes changes in bursts. Node c leaves before each burst and returns after it, so its
// first echo shows that the agent has caught up.
func (c churn) measure(t *testing.T, name string, bursts, size int, change func(i int)) {
	a, proc := c.hosts[0], fmt.Sprint("/proc/", c.hosts[0].agent.Process.Pid)
	// The CPU time omits the requests for metrics after the last write: each copies all peers.
	cost := func() (cpu time.Duration, applied, deleted int) {
		for last := -1; last != applied+deleted; a.awaitStatus(t, isSettled) { // the echo comes before the deletes
			last = applied + deleted
			time.Sleep(20 * step)
			before, page := a.cpuTime(), a.awaitPage(t, "/metrics", "reconcile_applied_total")
			applied, deleted = sum(page, `reconcile_applied_total (\d+)`), sum(page, `reconcile_deleted_total (\d+)`)
			if last != applied+deleted {
				cpu = before
			}
		}
		return cpu, applied, deleted
	}

	_, applied0, deleted0 := cost()
	cpu0 := a.cpuTime()
	var delays []time.Duration
	for burst := range bursts {
		time.Sleep(c.pause)
		c.api.Delete("nodes", "c")
		a.awaitOutput(t, "ip -6 route show fd00:3::/64", "via", 0)
		time.Sleep(c.pause)
		began := time.Now()
		for i := range size {
			change(burst*size + i)
		}
		c.api.put(c.nodes[2])
		c.pods[0].awaitReply(t, c.pods[2].ips[1])
		delays = append(delays, time.Since(began).Round(time.Millisecond))
	}

	cpu, applied, deleted := cost()
	changes := bursts * (size + 2)
	slices.Sort(delays)
	t.Logf("%-20s %5d changes, each %6v CPU, %.1f writes, %.1f deletes; first echo p50 %v, p99 %v; peak RSS %d MiB",
		name, changes, ((cpu - cpu0) / time.Duration(changes)).Round(10*time.Microsecond),
		float64(applied-applied0)/float64(changes),
		float64(deleted-deleted0)/float64(changes), delays[bursts/2], delays[bursts*99/100],
		sumInFiles(proc+"/status", `VmHWM:\s+(\d+)`)>>10)

	require.Greater(t, applied, applied0, name)
	require.LessOrEqual(t, max(applied-applied0, deleted-deleted0), writesPerNode*changes, name)
}

func TestChurnCostsABoundedNumberOfWrites(t *testing.T) {
	if !cnitest.Everything(t) { // and not parallel, because it prints times
		return
	}
	const bursts = 10
	sizes := []int{100, cnitest.Scale(t, 500)}
	if sizes[1] >= 10_000 {
		sizes = []int{100, 1000, 5000, 10_000}
	}
	for _, size := range sizes {
		t.Run(fmt.Sprint("nodes=", size), func(t *testing.T) {
			c := churn{cluster: newCluster(t, 3)}
			a, nodes := c.hosts[0], absentNodes(size)
			c.api = newAPIServer(t, a, slices.Concat(c.nodes, nodes)...)
			a.startOn(t, c.api)
			c.start(t)

			requireNoLoss(t, c.pods[0], c.pods[1], func() { c.scenarios(t, nodes, bursts) })
			a.awaitOutput(t, "ip route show proto 155", "via", size+2)
			a.awaitOutput(t, "bridge fdb show dev cnikit.5000", "dst 172.17.", size)
			a.awaitOutput(t, "bridge fdb show dev cnikit.5000", "dst", size+2)
		})
	}
}

func (c churn) scenarios(t *testing.T, nodes []overlay.Node, bursts int) {
	size := len(nodes)
	c.measure(t, "one node", bursts*bursts, 0, nil)
	rare := c
	rare.pause = 250 * time.Millisecond // the stored topology is synced for each change
	rare.measure(t, "one node, rarely", 2*bursts, 0, nil)
	c.measure(t, "a tenth replaced", bursts, size/10/bursts, func(i int) {
		c.api.Delete("nodes", nodes[i].Name)
		nodes[i] = absentNode(size + i)
		c.api.put(nodes[i])
	})
	withPodsOf := func(other int) {
		n := nodes[size-1]
		n.PodCIDRs = absentNode(other).PodCIDRs
		c.api.put(n)
	}
	c.measure(t, "flapping Pod CIDR", bursts, 1, func(i int) { withPodsOf(2*size + i%2) })
	c.measure(t, "duplicate Pod CIDR", bursts, 1, func(i int) { withPodsOf(size - 2 - i) })
	c.hosts[0].awaitStatus(t, func(r report) bool { return len(r.Problems) == 2 })
	c.measure(t, "all nodes recreated", 1, size, func(i int) {
		nodes[i].UID, nodes[i].Addresses = nodes[i].UID+"-new", []string{fmt.Sprintf("172.17.%d.%d", i>>8, i&255)}
		c.api.put(nodes[i])
	})
}
