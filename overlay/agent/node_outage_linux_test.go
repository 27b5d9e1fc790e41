package agent_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
)

// The file is older than the kernel after a kill between the two writes, or on a full disk.
func TestAnOlderStoredTopologyDoesNotChangeTheDataPath(t *testing.T) {
	t.Parallel()
	for _, tc := range firstOrAll(t, []struct {
		name   string
		node   int
		former func(*overlay.Node)
	}{
		{"address of a peer", 1, func(n *overlay.Node) { n.Addresses = []string{"192.0.2.99"} }},
		{"UID of a peer", 1, func(n *overlay.Node) { n.UID = "former" }},
		{"Pod CIDR of a peer", 1, func(n *overlay.Node) { n.PodCIDRs = []string{"10.244.2.128/25", "fd00:2::/64"} }},
		{"own UID", 0, func(n *overlay.Node) { n.UID = "former" }},
		{"own Pod CIDR", 0, func(n *overlay.Node) { n.PodCIDRs = []string{"10.244.9.0/24", "fd00:1::/64"} }},
	}) {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			nodes := []overlay.Node{nodeA(), nodeB(), absentNode(1)}
			former := slices.Clone(nodes)
			tc.former(&former[tc.node])
			h, earlier := newHost(t), newHost(t)
			for h, nodes := range map[*host][]overlay.Node{h: nodes, earlier: former} {
				h.publish(t, nodes...)
				h.start(t)
				h.awaitStatus(t, isSettled)
				h.stop(t)
			}

			before := h.state(t)
			require.NoError(t, os.Remove(h.path("topology.json")))
			if tc.node != 0 {
				h.do(t, "ip route del fd01:1::/64") // the other stored nodes are still programmed
			}
			h.start(t, "-cache-file", earlier.path("leases", ".cnikit-topology-cnikit"))
			if tc.node == 0 {
				h.awaitLog(t, "different settings for this node", 1)
			}
			h.awaitRoutes(t, routes{present: []string{"fd01:1::/64"}})
			h.awaitStatus(t, func(r report) bool { return r.Ready && len(r.Source) > 0 && r.Stale == (tc.node != 0) })
			require.Empty(t, before.Diff(h.state(t)))

			h.publish(t, nodes...)
			h.awaitStatus(t, func(r report) bool { return isSettled(r) && len(r.Source)+len(r.Warnings) == 0 })
			require.Empty(t, before.Diff(h.state(t)))
		})
	}
}

// Every third agent starts without its API server, from the file that a killed agent has left.
func TestKillsDuringChurnLoseNoPacket(t *testing.T) {
	t.Parallel()
	kills := 3
	if cnitest.Everything(t) {
		kills = cnitest.Scale(t, 10)
	}
	c, nodes := newCluster(t, 2), absentNodes(30)
	h := c.hosts[0]
	api := newAPIServer(t, h, slices.Concat(c.nodes, nodes)...)
	h.startOn(t, api)
	c.start(t)

	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		ctx, stop := context.WithCancel(t.Context())
		var churning sync.WaitGroup
		defer churning.Wait()
		defer stop()
		churning.Go(func() { api.churn(ctx, nodes) })

		for i := range kills {
			h.kill(t)
			if i%3 == 1 {
				api.hang()
			} else {
				api.resume()
			}
			logged := len(h.log())
			h.startOn(t, api)
			awaited := []string{"msg=round", "using the cached node list", ""}[i%3]
			h.awaitLogAfter(t, logged, awaited)
			time.Sleep(rand.N(80 * time.Millisecond))
		}

		stop()
		churning.Wait()
		h.kill(t)
		api.resume()
		h.startOn(t, api)
		h.awaitPeers(t, append(nodes, c.nodes[1]))
	})
}

// churn replaces, re-creates and moves nodes until ctx ends.
func (s *apiServer) churn(ctx context.Context, nodes []overlay.Node) {
	for i := len(nodes); ctx.Err() == nil; i++ {
		n, fresh := &nodes[rand.N(len(nodes))], absentNode(i)
		switch rand.N(3) {
		case 0:
			s.Delete("nodes", n.Name)
			*n = fresh
		case 1:
			n.UID = fresh.UID
		default:
			n.Addresses = fresh.Addresses
		}
		s.put(*n)
		time.Sleep(2 * step)
	}
}

// awaitPeers waits until the kernel has the entries of exactly these dual-stack nodes.
func (h *host) awaitPeers(t *testing.T, nodes []overlay.Node) {
	t.Helper()
	var want []string
	for _, n := range nodes {
		mac := overlay.TunnelMAC(n.UID)
		want = append(want, fmt.Sprintf("%v dst %s ", mac, n.Addresses[0]))
		for _, cidr := range n.PodCIDRs {
			cidr = netip.MustParsePrefix(cidr).String() // as ip prints it
			gateway, _, _ := strings.Cut(cidr, "/")
			want = append(want, cidr+" via "+gateway, fmt.Sprintf("%s lladdr %v", gateway, mac))
		}
	}

	for began := time.Now(); ; time.Sleep(10 * step) {
		has := h.do(t, "bridge fdb show dev cnikit.5000") + h.do(t, "ip neigh show dev cnikit.5000 nud permanent") +
			h.do(t, "ip route show table all proto 155")
		missing := slices.DeleteFunc(slices.Clone(want), func(entry string) bool { return strings.Contains(has, entry) })
		if len(missing) == 0 && strings.Count(has, "\n") == len(want) {
			return
		}
		require.Less(t, time.Since(began), patience, "want %d entries, lack %q in\n%s", len(want), missing, has)
	}
}
