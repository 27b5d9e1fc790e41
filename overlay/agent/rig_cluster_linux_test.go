package agent_test

import (
	"context"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
)

// cluster is the dual-stack hosts a, b and so on, on one link.
type cluster struct {
	underlay *cnitest.Underlay
	hosts    []*host
	nodes    []overlay.Node
	pods     []*pod // one on each host, after up
}

func newCluster(t *testing.T, size int) *cluster {
	c := &cluster{underlay: newUnderlay(t, 1500)}
	for i := 1; i <= size; i++ {
		n := member(string(rune('a'+i-1)), fmt.Sprint("192.0.2.", i), fmt.Sprintf("10.244.%d.0/24", i),
			fmt.Sprintf("fd00:%d::/64", i))
		n.Addresses = append(n.Addresses, fmt.Sprint("2001:db8::", i))
		h := joinHost(t, c.underlay, n.Name, n.Addresses[0]+"/24")
		h.do(t, "ip addr add "+n.Addresses[1]+"/64 dev eth0 nodad")
		h.do(t, fmt.Sprintf("ip addr add fe80::%d/64 dev eth0 nodad", i)) // the source of solicitations for forwarded packets
		require.NoError(t, os.Symlink(imageDir(t), h.path("bin")))
		c.hosts, c.nodes = append(c.hosts, h), append(c.nodes, n)
	}
	return c
}

func (c *cluster) publish(t *testing.T) {
	for _, h := range c.hosts {
		h.publish(t, c.nodes...)
	}
}

// up starts the missing agents on files, and attaches pods.
func (c *cluster) up(t *testing.T, flags ...string) *cluster {
	c.publish(t)
	for _, h := range c.hosts {
		if h.agent == nil {
			h.start(t, flags...)
		}
	}
	for _, h := range c.hosts {
		h.status(t, isCalm)
		c.pods = append(c.pods, h.runPod(t, "first"))
	}
	c.requireMesh(t)
	return c
}

func (c *cluster) requireMesh(t *testing.T) {
	t.Helper()
	for i, from := range c.pods {
		for _, to := range c.pods[:i] {
			for _, ip := range to.ips {
				from.reach(t, ip)
			}
		}
	}
}

// runPod attaches a pod with a process, by which the agent finds its namespace.
func (h *host) runPod(t *testing.T, name string) *pod {
	p := h.newPod(t, name)
	process := p.ns.Command(t.Context(), cnitest.Tool(t, "sleep"), "3600")
	require.NoError(t, process.Start())
	t.Cleanup(func() { _ = process.Wait() })
	require.NoError(t, p.add(t))
	return p
}

// isCalm reports whether the agent has nothing left to do.
func isCalm(r report) bool {
	return r.Ready && !r.Stale && !slices.ContainsFunc(slices.Collect(maps.Values(r.Targets)), func(t targetReport) bool {
		return !t.Converged || len(t.Held) > 0
	})
}

// shows waits until the output of a command contains a text a number of times.
func (h *host) shows(t *testing.T, command, text string, times int) {
	t.Helper()
	for began := time.Now(); ; time.Sleep(10 * step) {
		out := h.do(t, command)
		if strings.Count(out, text) == times {
			return
		}
		require.Less(t, time.Since(began), patience, "%s: want %q %d times in\n%s", command, text, times, out)
	}
}

// requireNoLoss sends UDP between two pods, in both families, before, during and after an event.
func requireNoLoss(t *testing.T, from, to *pod, event func()) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	var flows []*cnitest.Flow
	for _, ip := range to.ips {
		flow, err := cnitest.OpenUDP(ctx, from.ns, to.ns, ip, step)
		require.NoError(t, err)
		flows = append(flows, flow)
		running.Go(func() {
			r := flow.Run(ctx)
			assert.Zero(t, r.Lost(), "to %v: %v", ip, r)
		})
	}
	answers := func() {
		for _, flow := range flows {
			until := flow.Report().Back + 3
			require.Eventually(t, func() bool { return flow.Report().Back >= until }, patience, step)
		}
	}
	answers()
	event()
	answers()
}

// firstOrAll returns the first case, or all cases in a complete run.
func firstOrAll[T any](t *testing.T, cases []T) []T {
	if cnitest.Everything(t) {
		return cases
	}
	return cases[:1]
}

// long reports whether a test that only complete runs include is to run, and makes it parallel.
// Such a test is in the kernel tier, so -short skips it before it builds programs.
func long(t *testing.T) bool {
	cnitest.Need(t)
	t.Parallel()
	return cnitest.Everything(t)
}
