package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/dynamic"
	appsv1 "k8s.io/client-go/kubernetes/typed/apps/v1"
	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/binaries"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	root   = "../../.." // of the SDK's module
	deploy = root + "/examples/bridge-vxlan/deploy"
)

// suite is the cluster that the scenarios share. Each scenario restores its state:
// nodes Ready, the agent on each, no pods of its own.
type suite struct {
	cluster  *cluster.Cluster
	programs cluster.Binaries
	nodes    []*cluster.Node
	core     corev1.CoreV1Interface
	apps     appsv1.AppsV1Interface
	dynamic  dynamic.Interface
	bare     map[*cluster.Node]cnitest.State // before the first installation
}

// The first node has the old runtime, whose newest CNI version is 1.0.0. The last one lacks a
// shared /run and the plugin loopback.
func nodes() []cluster.NodeOptions {
	return []cluster.NodeOptions{
		{Name: "node1", Containerd: cluster.Containerd16},
		{Name: "node2", Containerd: cluster.Containerd24},
		{Name: "node3", Containerd: cluster.Containerd24, Minimal: true},
	}
}

// requireMachine skips a test if this machine cannot run a cluster.
func requireMachine(t *testing.T) {
	t.Helper()
	testenv.Root(t)
	testenv.Kernel(t, testenv.Bridge, testenv.Veth, testenv.VXLAN)
	for _, tool := range []string{"ip", "mount", "nsenter", "runc", "setpriv", "unshare"} {
		testenv.Tool(t, tool)
	}
}

// start starts a cluster without the agent. It is removed with the test; after a
// failure the logs stay.
func start(t *testing.T, o cluster.Options) *suite {
	t.Helper()
	o.Images = append(o.Images, imageOf(t, root))
	return startWithoutImage(t, o)
}

// startWithoutImage is start for a network other than ours.
func startWithoutImage(t *testing.T, o cluster.Options) *suite {
	t.Helper()
	set, err := binaries.Ensure(t.Context(), binaries.Options{Log: t.Output()})
	require.NoError(t, err)
	o.Binaries, o.Log = set, t.Output()
	began := time.Now()
	c, err := cluster.Start(t.Context(), o)
	require.NoError(t, err)
	t.Logf("control plane and %d nodes: %v", len(c.Nodes()), time.Since(began).Round(time.Millisecond))
	t.Cleanup(func() { finish(t, c) })
	s := &suite{cluster: c, programs: set, nodes: c.Nodes()}
	s.bare = map[*cluster.Node]cnitest.State{}
	for _, n := range s.nodes {
		s.bare[n] = ground(t, n)
	}
	s.core, err = corev1.NewForConfig(c.Config())
	require.NoError(t, err)
	s.apps, err = appsv1.NewForConfig(c.Config())
	require.NoError(t, err)
	s.dynamic, err = dynamic.NewForConfig(c.Config())
	require.NoError(t, err)
	return s
}

func finish(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(t.Context()), patience)
	defer cancel()
	if t.Failed() {
		dir := filepath.Join(os.TempDir(), fmt.Sprintf("cnikit-e2e-logs-%d", os.Getpid()))
		t.Logf("logs are in %s: %v", dir, c.CollectLogs(ctx, dir))
	}
	require.NoError(t, c.Close(ctx))
}

// patience is the time limit for steps that take seconds on an idle machine, and a
// minute if the kubelet runs them once a minute.
const patience = 3 * time.Minute

// await polls until wrong returns an empty string.
func await(t *testing.T, what string, wrong func() string) {
	t.Helper()
	began := time.Now()
	for {
		last := wrong()
		if last == "" {
			t.Logf("%s: after %v", what, time.Since(began).Round(10*time.Millisecond))
			return
		}
		if time.Since(began) > patience {
			require.FailNow(t, "not in time", "%s: not within %v: %s", what, patience, last)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// TestKubernetes runs the deployment of examples/bridge-vxlan on real components. The
// scenarios share a cluster and run in this order; each but "runtime" can also be run alone:
//
//	go test -run TestKubernetes/reboot
func TestKubernetes(t *testing.T) {
	requireMachine(t)
	s := start(t, cluster.Options{Nodes: nodes()})
	for _, scenario := range []struct {
		name string
		run  func(*suite, *testing.T)
	}{
		{"nodes/NotReady without the agent and Ready with it", (*suite).testInstall},
		{"pods/every pair talks", (*suite).testPairs},
		{"pods/thirty come and go and leave nothing", (*suite).testThirty},
		{"status/an absent agent leaves the node Ready", (*suite).testAgentAbsent},
		{"status/a lost data path makes the node NotReady", (*suite).testDataPathLost},
		{"status/the reason of the agent reaches the node", (*suite).testAgentReason},
		{"disruption/agents deleted", (*suite).testAgentsDeleted},
		{"disruption/API server killed", (*suite).testAPIServerKilled},
		{"disruption/node NotReady and tainted", (*suite).testNotReady},
		{"disruption/Node deleted and re-created", (*suite).testNodeDeleted},
		{"disruption/node rebooted", (*suite).testReboot},
		{"runtime/calls as they really come", (*suite).testCalls},
		{"upgrade/a broken one stops at the first node", (*suite).testBrokenUpgrade},
		{"bandwidth/annotated pods are limited", (*suite).testBandwidth},
		{"template/reference bridge and host-local", (*suite).testReferenceBridge},
		{"tunnel/port, VNI and MTU change under traffic", (*suite).testTunnelChanged},
		{"kubectl/its test passes", (*suite).testKubectl},
		{"uninstall/nothing is left", (*suite).testUninstall},
	} {
		if !t.Run(scenario.name, func(t *testing.T) { scenario.run(s, t) }) {
			break // the next scenarios would fail for the same reason
		}
	}
}
