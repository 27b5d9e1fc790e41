package agent_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
)

func TestAgentWritesTheConflistWhenTheTunnelIsUp(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	h.start(t)
	r := h.awaitStatus(t, isReady)
	assert.Equal(t, 1450, r.MTU)
	assert.Empty(t, r.Problems)

	list, err := chain.LoadNetwork(h.path("net.d"), "cnikit")
	require.NoError(t, err)
	assert.Equal(t, "cnikit-bridge", list.Plugins[0].Type)
	h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24", "fd00:2::/64"}})
	assert.Contains(t, h.state(t).String(), overlay.TunnelMAC("uid-b").String())
}

func TestAgentStopsCleanlyAndLeavesItsState(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	before := h.state(t)
	h.startReady(t)

	h.stop(t)
	assert.NotEmpty(t, before.Diff(h.state(t)))
	assert.FileExists(t, h.conflist())
	assert.True(t, h.awaitStatus(t, isReady).Ready, "that the agent is not there does not make the node unready")
}

func TestTruncatedTopologyChangesNothing(t *testing.T) {
	long(t)
	h := newHost(t, nodeA(), nodeB())
	h.startReady(t)
	before := h.state(t)
	monitor, err := h.ns.Monitor()
	require.NoError(t, err)
	defer monitor.Close()

	require.NoError(t, os.WriteFile(h.path("topology.json"), []byte(`{"version":1,"nodes":[{"name":"a"`), 0o644))
	h.awaitLogAfter(t, 0, "the topology file has errors")
	changes, err := monitor.Changes()
	require.NoError(t, err)
	assert.Empty(t, changes)

	h.publish(t, nodeA())
	require.Eventually(t, func() bool { return len(before.Diff(h.state(t))) > 0 }, patience, 10*time.Millisecond,
		"the agent goes on with the next good file")
}

// The status names each invalid node, and the other nodes work.
func TestBadNodesAreNamed(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	duplicate := newNode("duplicate", "192.0.2.9", "10.244.2.0/24", "fd00:9::/64")
	duplicate.Created = duplicate.Created.Add(time.Hour)
	h.publish(t, nodeA(), nodeB(), duplicate,
		newNode("malformed", "192.0.2.7", "10.244.7.0/33", "fd00:7::/64"),
		overlay.Node{Name: "addressless", UID: "uid-h", PodCIDRs: []string{"10.244.8.0/24"}},
	)

	h.start(t)
	r := h.awaitStatus(t, isReady)
	named := map[string]string{}
	for _, p := range r.Problems {
		named[p.Node] = p.Message
	}
	assert.Len(t, named, 3)
	assert.Contains(t, named["malformed"], "10.244.7.0/33")
	assert.Contains(t, named["addressless"], "address")
	assert.Contains(t, named["duplicate"], "10.244.2.0/24")
	h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24"}})
	assert.Contains(t, h.state(t).String(), overlay.TunnelMAC("uid-b").String())
}

// A Pod CIDR of another node does not replace a route of the host.
func TestAPodCIDRCannotTakeOverARouteOfTheHost(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.do(t,
		"ip link add docker0 type bridge", "ip addr add 172.17.0.1/16 dev docker0", "ip link set docker0 up",
	)

	h.publish(t, nodeA(), nodeB(), newNode("c", "192.0.2.3", "172.17.3.0/24", "fd00:3::/64"))
	h.start(t, "-resync", "200ms")
	r := h.awaitStatus(t, isReady)
	require.Len(t, r.Problems, 1)
	assert.Equal(t, "c", r.Problems[0].Node)
	assert.Contains(t, r.Problems[0].Message, "172.17.0.0/16")
	h.awaitRoutes(t, routes{
		present: []string{"10.244.2.0/24", "fd00:3::/64"},
		absent:  []string{"172.17.3.0/24"},
	})

	h.do(t, "ip link del docker0")
	h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24", "fd00:3::/64", "172.17.3.0/24"}})
	assert.Empty(t, h.awaitStatus(t, func(r report) bool { return len(r.Problems) == 0 }).Problems)
}

func TestOneAgentOfANetworkRunsOnAHost(t *testing.T) {
	long(t)
	cnitest.NeedRoot(t) // other users cannot see the owner of the lock
	h := newHost(t, nodeA())
	h.startReady(t)
	require.Len(t, h.lockFiles(t), 1)
	pid := h.agent.Process.Pid

	second := h.prepare(t, append([]string{"run"}, h.fileFlags()...)...)
	require.Error(t, second.Run())
	assert.Contains(t, h.log(),
		fmt.Sprintf("cnikit-agent: an agent of network \"cnikit\" runs on this host (pid %d): ", pid))
	assert.Equal(t, 1, strings.Count(h.log(), "waiting for the other agent"), "logged once")

	before := h.state(t)
	out := h.uninstall(t, exitFailed)
	assert.Equal(t, fmt.Sprintf("cnikit-agent: nothing is removed: an agent of network \"cnikit\" runs on this host "+
		"(pid %d): stop it first\n", pid), out)
	assert.FileExists(t, h.conflist())
	assert.Empty(t, before.Diff(h.state(t)))

	h.uninstall(t, exitOK, "-network", "other", "-vni", "7", "-conflist", "other.conflist",
		"-bridge", "br7", "-status-file=")

	h.stop(t)
	assert.Empty(t, h.lockFiles(t))
}

// The new agent of an update does not need to wait for the old agent.
func TestANewAgentWaitsForTheOldOneToEnd(t *testing.T) {
	long(t)
	for name, end := range map[string]func(*host, testing.TB){"stopped": (*host).stop, "killed": (*host).kill} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA())
			h.startReady(t)

			old := h.agent
			h.startWithLongTimeouts(t)
			young := h.agent
			h.awaitLog(t, "waiting for the other agent", 1)

			h.agent = old
			end(h, t)
			h.awaitLog(t, "ready: pods can be attached", 2)

			h.agent = young
			h.startWithLongTimeouts(t)
			third := h.agent
			h.awaitLog(t, "waiting for the other agent", 2)
			h.agent = third
			h.stop(t) // while the new agent waits

			h.agent = young
			h.stop(t)
			h.uninstall(t, exitOK)
			assert.Empty(t, h.lockFiles(t))
		})
	}
}

// countWatchers counts the agent's instances of inotify.
func (h *host) countWatchers(t *testing.T) (count int) {
	t.Helper()
	dir := filepath.Join("/proc", strconv.Itoa(h.agent.Process.Pid), "fd")
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	for _, e := range entries {
		if to, _ := os.Readlink(filepath.Join(dir, e.Name())); strings.Contains(to, "inotify") {
			count++
		}
	}
	return count
}

// On ordinary nodes other programs may use all instances of inotify; the default limit is 128 for
// each user.
func TestAgentWorksWithoutInotify(t *testing.T) {
	long(t)
	if !cnitest.OwnUser(t) {
		return
	}
	granted := func(instances string) {
		require.NoError(t, os.WriteFile("/proc/sys/user/max_inotify_instances", []byte(instances), 0))
	}

	granted("0")
	h := newHost(t, nodeA())
	h.startReady(t, h.pluginFlags(t)...)
	assert.FileExists(t, h.conflist())
	assert.Zero(t, h.countWatchers(t))

	repaired := func() {
		require.NoError(t, os.Remove(h.conflist()))
		awaitFile(t, h.conflist())
	}
	repaired()

	h.publish(t, nodeA(), nodeB())
	h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24"}})
	assert.Equal(t, 1, strings.Count(h.log(), "max_user_instances"), "once")

	granted("1")
	require.Eventually(t, func() bool { return h.countWatchers(t) == 1 }, patience, step)
	repaired()
	h.publish(t, nodeA())
	h.awaitRoutes(t, routes{absent: []string{"10.244.2.0/24"}})

	h.replaceExecutable(t, "cnikit-ipam", "", 0o755)
	awaitText(t, step, contentOf(h.path("bin", "cnikit-ipam")), func(s string) bool { return s != "" })
	h.stop(t)
}

// Two nodes have a pod each. The pods reach each other when the source loses data or the host gets
// routes, and the agent reports the fault.
func TestWorkingStateStays(t *testing.T) {
	long(t)
	addressless := nodeB()
	addressless.Addresses = nil
	for name, c := range map[string]struct {
		restart bool           // the change happens while the agent is down
		nodes   []overlay.Node // remaining nodes; nil: all
		run     []string
		end     string // reverts run
		want    string // part of a problem
	}{
		"a peer without an address": {
			nodes: []overlay.Node{nodeA(), addressless}, want: "the last known value, 192.0.2.2, stays",
		},
		"no nodes":                             {nodes: []overlay.Node{}, want: "is no longer in the node list"},
		"no nodes when the agent starts again": {restart: true, nodes: []overlay.Node{}, want: "no longer in the node list"},
		"a route to a VPN":                     {run: []string{"ip route add 10.0.0.0/8 via 192.0.2.254"}},
		"a route to a pod here":                {run: []string{"ip route add 10.244.1.77/32 dev eth0"}},
		"a network with the own pods": {run: []string{
			"ip link add docker0 type bridge", "ip link set docker0 up", "ip addr add 10.244.1.129/25 dev docker0",
		}},
		"a network with all own pods, when the agent starts again": {restart: true,
			run: []string{
				"ip link add docker0 type bridge", "ip link set docker0 up", "ip addr add 10.244.1.200/24 dev docker0 metric 9",
			},
			end: "ip link del docker0", want: "overlaps 10.244.1.0/24"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, b := newPair(t)
			var pods []*pod
			for _, h := range []*host{a, b} {
				h.publish(t, nodeA(), nodeB())
				h.startReady(t, h.pluginFlags(t, "-resync", "50ms")...)
				pods = append(pods, h.addPod(t, "pod"))
			}
			other := netip.MustParseAddr("10.244.2.2")
			pods[0].reach(t, other)

			if c.restart {
				a.stop(t)
			}
			a.do(t, c.run...)
			if c.nodes != nil {
				a.publish(t, c.nodes...)
			}
			if c.restart {
				a.start(t, a.pluginFlags(t, "-resync", "50ms")...)
			}

			r := a.awaitStatus(t, func(r report) bool { // a slow start first reports the stored topology as stale
				return c.want == "" || len(r.Problems) > 0 && strings.Contains(r.Problems[0].Message, c.want)
			})
			assert.True(t, r.Ready)
			pods[0].reach(t, other)

			a.publish(t, nodeA(), nodeB())
			if c.end != "" {
				a.do(t, c.end)
			}
			a.awaitStatus(t, func(r report) bool { return r.Ready && len(r.Problems) == 0 })
			pods[0].reach(t, other)
		})
	}
}
