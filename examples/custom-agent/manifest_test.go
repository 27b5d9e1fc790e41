package main

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// agentContainer returns the agent's container in the manifest.
func agentContainer(t *testing.T) corev1.Container {
	t.Helper()
	manifest, err := os.ReadFile(name + ".yaml")
	require.NoError(t, err)
	for object := range strings.SplitSeq(string(manifest), "\n---\n") {
		if strings.Contains(object, "\nkind: DaemonSet\n") {
			var agents appsv1.DaemonSet
			require.NoError(t, yaml.UnmarshalStrict([]byte(object), &agents))
			return agents.Spec.Template.Spec.Containers[0]
		}
	}
	require.FailNow(t, "the manifest has no DaemonSet")
	return corev1.Container{}
}

// With -help the agent only parses the flags. The tests that need root run it with their values.
func TestTheAgentKnowsTheFlagsOfTheManifest(t *testing.T) {
	args := append(agentContainer(t).Args, "-help")
	out, err := exec.CommandContext(t.Context(), cnitest.Build(t, "."), args...).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

func TestTheProbesAskTheAgent(t *testing.T) {
	c := agentContainer(t)
	for _, probe := range []*corev1.Probe{c.ReadinessProbe, c.LivenessProbe} {
		require.Contains(t, c.Args, fmt.Sprintf("-http=%s:%d", probe.HTTPGet.Host, probe.HTTPGet.Port.IntVal))
	}
}
