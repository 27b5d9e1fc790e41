package main

import (
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay/overlaytest/kube"
)

// These tests need neither root nor Linux.

func TestTheManifestHasTheNamesThatTheMakefileUses(t *testing.T) {
	agents := kube.DaemonSet(t, name+".yaml")
	assert.Equal(t, "kube-system/"+name, agents.Namespace+"/"+agents.Name)
	assert.Equal(t, name, agents.Labels["app.kubernetes.io/name"])
	assert.Equal(t, name, agents.Spec.Template.Labels["app.kubernetes.io/name"])
	assert.Equal(t, "localhost/"+name+":dev", agents.Spec.Template.Spec.Containers[0].Image)
}

func TestTheAdmissionPolicyAllowsTheConditionOfTheAgent(t *testing.T) {
	manifest, err := os.ReadFile(name + ".yaml")
	require.NoError(t, err)
	assert.Contains(t, string(manifest), "'"+prefix+"/Addresses'")
}

func TestTheAgentKnowsItsFlagsAndItsLabel(t *testing.T) {
	help := func(args ...string) string {
		out, err := exec.CommandContext(t.Context(), cnitest.Build(t, "."), append(args, "-help")...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	help(kube.DaemonSet(t, name+".yaml").Spec.Template.Spec.Containers[0].Args...)
	assert.Contains(t, help("cleanup"), `"app.kubernetes.io/name=`+name+`"`)
}
