package agent_test

import (
	"context"
	"fmt"
	"os"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

// cluster is the dual-stack hosts a, b and so on, on one link.
type cluster struct {
	underlay *cnitest.Underlay
	hosts    []*host
	nodes    []overlay.Node
	pods     []*pod // one on each host, after start
}

func newCluster(t *testing.T, size int) *cluster {
	c := &cluster{underlay: newUnderlay(t, 1500)}
	for i := 1; i <= size; i++ {
		n := newNode(string(rune('a'+i-1)), fmt.Sprint("192.0.2.", i), fmt.Sprintf("10.244.%d.0/24", i),
			fmt.Sprintf("fd00:%d::/64", i))
		n.Addresses = append(n.Addresses, fmt.Sprint("2001:db8::", i))
		linkLocal := fmt.Sprintf("fe80::%d/64", i) // the source of solicitations for forwarded packets
		h := joinHost(t, c.underlay, n.Name, n.Addresses[0]+"/24", n.Addresses[1]+"/64", linkLocal)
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

// start runs an agent on each host that has none, adds a pod to each, and waits until the pods reach each other.
func (c *cluster) start(t *testing.T, flags ...string) *cluster {
	c.publish(t)
	for _, h := range c.hosts {
		if h.agent == nil {
			h.start(t, flags...)
		}
	}
	for _, h := range c.hosts {
		h.awaitStatus(t, isSettled)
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

// long declares a parallel test that only complete runs include.
func long(t *testing.T) {
	cnitest.Need(t)
	testenv.Long(t)
	t.Parallel()
}
