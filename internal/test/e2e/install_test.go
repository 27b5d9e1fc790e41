package e2e

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
)

// bridgePlugin is the first plugin of the default conflist.
const bridgePlugin = "cnikit-portmap-bridge"

// testInstall checks that a node without a network reports this and becomes Ready through the
// plugin's STATUS, if its runtime uses STATUS.
func (s *suite) testInstall(t *testing.T) {
	for _, n := range s.nodes {
		await(t, n.Name()+" reports that there is no network", func() string {
			c := s.ready(t, n.Name())
			if c.Status == core.ConditionFalse && strings.Contains(c.Message, "cni plugin not initialized") {
				return ""
			}
			return fmt.Sprintf("%s: %s", c.Status, c.Message)
		})
	}
	began := time.Now()
	s.installed(t)
	t.Logf("all nodes Ready %v after the deployment", time.Since(began).Round(10*time.Millisecond))
	for _, n := range s.nodes {
		status := s.calls(t, n, bridgePlugin, "STATUS")
		if n.Containerd() == cluster.Containerd16 {
			assert.Empty(t, status, "%s: CNI 1.0.0 has no STATUS", n.Name())
			continue
		}
		require.NotEmpty(t, status, n.Name())
		good := slices.IndexFunc(status, func(c cluster.Call) bool { return c.ExitCode == 0 })
		require.GreaterOrEqual(t, good, 0, "%s: no STATUS was good", n.Name())
		assert.Equal(t, "1.1.0", config(t, status[good])["cniVersion"])
	}
}

// calls returns the recorded calls of a plugin; an empty command is any.
func (s *suite) calls(t *testing.T, n *cluster.Node, plugin, command string) []cluster.Call {
	t.Helper()
	all, err := n.Calls(t.Context())
	require.NoError(t, err)
	return slices.DeleteFunc(all, func(c cluster.Call) bool {
		return c.Plugin != plugin || command != "" && c.Command != command
	})
}

func config(t *testing.T, c cluster.Call) map[string]any {
	t.Helper()
	var m map[string]any
	require.NoError(t, json.Unmarshal(c.Config, &m))
	return m
}

// testReferenceBridge checks that a cluster can use another bridge plugin with this project's
// overlay.
func (s *suite) testReferenceBridge(t *testing.T) {
	s.installed(t)
	s.warm(t) // so that the bridge has the plugin's mark, and uninstall removes it
	o := s.newOperator(t, root)
	o.run(t, "reference bridge")
	s.settled(t)
	pods := s.runPods(t, "reference", s.nodes...)
	requireAllPairs(t, pods...)
	for _, n := range s.nodes {
		for _, plugin := range []string{"bridge", "host-local"} {
			assert.NotEmpty(t, s.calls(t, n, plugin, "ADD"), "%s: %s attached no pod", n.Name(), plugin)
		}
	}
	for _, p := range pods {
		s.deletePods(t, p.name) // with the plugins that attached it
	}
	s.remove(t, manifest(t, "reference-bridge.yaml")...)
	s.restartAgents(t)
}

// restartAgents restarts the agents, so that they read their mounted files.
func (s *suite) restartAgents(t *testing.T) {
	t.Helper()
	patch, err := json.Marshal(map[string]any{"spec": map[string]any{"template": map[string]any{"metadata": map[string]any{
		"annotations": map[string]string{"cnikit.invalid/restarted": time.Now().Format(time.RFC3339Nano)},
	}}}})
	require.NoError(t, err)
	_, err = s.apps.DaemonSets(namespace).Patch(t.Context(), daemonSet, types.StrategicMergePatchType,
		patch, metav1.PatchOptions{})
	require.NoError(t, err)
	s.settled(t)
}

// testUninstall checks that a node has its original state after the deployment is deleted and
// its uninstaller has run.
func (s *suite) testUninstall(t *testing.T) {
	s.installed(t)
	s.warm(t)
	for _, n := range s.nodes {
		there := s.bare[n].Diff(ground(t, n))
		for _, thing := range []string{"/10-cnikit.conflist ", "/" + bridgePlugin + " ", readyFile + " ", device, "cni0"} {
			require.Contains(t, there, thing, n.Name())
		}
	}
	uninstaller := manifest(t, "uninstall.yaml")
	s.remove(t, s.agent(t)...)
	s.apply(t, uninstaller...)
	await(t, "the uninstaller has run on every node", func() string {
		ds, err := s.apps.DaemonSets(namespace).Get(t.Context(), "cnikit-uninstall", metav1.GetOptions{})
		if err != nil {
			return err.Error()
		}
		if ds.Status.NumberReady != int32(len(s.nodes)) {
			return fmt.Sprintf("on %d", ds.Status.NumberReady)
		}
		return ""
	})
	s.remove(t, uninstaller...)
	for _, n := range s.nodes {
		await(t, n.Name()+" is as it was", func() string { return s.bare[n].Diff(ground(t, n)) })
		s.awaitNotReady(t, n.Name(), "cni plugin not initialized")
	}
}

// ground returns the state that an installation extends: the network of a node, and the
// directories of plugins and conflists. Leases and results belong to the pods.
func ground(t *testing.T, n *cluster.Node) cnitest.State {
	t.Helper()
	state, err := n.Namespace().State(n.Path("/etc/cni"), n.Path("/opt/cni"), n.Path("/run/cnikit"))
	require.NoError(t, err)
	for i, line := range state { // the path contains a process, which a reboot changes
		state[i] = strings.ReplaceAll(line, n.Path("/"), "/")
	}
	return state
}
