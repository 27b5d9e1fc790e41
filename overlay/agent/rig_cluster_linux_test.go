package agent_test

import (
	"context"
	"fmt"
	"os"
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

func newNode(name, addr, cidr4, cidr6 string) overlay.Node {
	return overlay.Node{
		Name: name, UID: "uid-" + name, Created: time.Date(2025, 1, 1, 0, 0, 0, 0, time.UTC),
		PodCIDRs: []string{cidr4, cidr6}, Addresses: []string{addr},
	}
}

func nodeA() overlay.Node { return newNode("a", "192.0.2.1", "10.244.1.0/24", "fd00:1::/64") }

func nodeB() overlay.Node { return newNode("b", "192.0.2.2", "10.244.2.0/24", "fd00:2::/64") }

// recreatedNodeA returns node a after it was deleted and created again, with another identity and other
// Pod CIDRs.
func recreatedNodeA() overlay.Node {
	n := newNode("a", "192.0.2.1", "10.244.7.0/24", "fd00:7::/64")
	n.UID, n.Created = "uid-a-again", n.Created.Add(time.Hour)
	return n
}

// absentNode returns a Node without a host.
func absentNode(i int) overlay.Node {
	return newNode(fmt.Sprint("n", i), fmt.Sprintf("172.16.%d.%d", i>>8, i&255), fmt.Sprintf("10.%d.%d.0/24", i>>8, i&255),
		fmt.Sprintf("fd01:%x::/64", i))
}

func absentNodes(count int) (nodes []overlay.Node) {
	for i := range count {
		nodes = append(nodes, absentNode(i))
	}
	return nodes
}

// requireMTU waits until packets of the size pass between all pods, and larger ones fail with an error.
func requireMTU(t *testing.T, mtu int, pods ...*pod) {
	t.Helper()
	for _, p := range pods {
		p.inside().awaitOutput(t, "ip link show eth0", fmt.Sprintf("mtu %d ", mtu), 1)
		p.host.awaitStatus(t, func(r report) bool { return isSettled(r) && r.MTU == mtu })
	}

	for i, from := range pods {
		for _, ip := range pods[(i+1)%len(pods)].ips {
			from.reach(t, ip) // a single packet is lost if the first neighbor solicitations are
			_, err := from.ns.Ping(t.Context(), cnitest.Ping{To: ip, Size: mtu, DontFragment: true, Timeout: patience})
			require.NoError(t, err)
			_, err = from.ns.Ping(t.Context(), cnitest.Ping{To: ip, Size: mtu + 1, DontFragment: true})
			require.Error(t, err)
			require.NotErrorIs(t, err, cnitest.ErrNoReply, "the packet has vanished")
		}
	}
}
