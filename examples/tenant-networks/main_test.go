package main

import (
	"fmt"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/examples/tenant-networks/internal/plugin"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/segments"
	kubetest "github.com/cnikit/cnikit/overlay/overlaytest/kube"
)

// These tests need neither root nor Linux.

const name = plugin.Name

func TestOurDefinitionsBecomeSegments(t *testing.T) {
	const ours = `"type": "` + name + `"`
	for config, vni := range map[string]int{
		`{` + ours + `, "vni": 100}`: 100,
		`{"name": "lan", "plugins": [{` + ours + `, "vni": 100}, {"type": "tuning"}]}`:     100,
		`{"plugins": [{"type": "other", "vni": "x", "dns": 1}, {` + ours + `, "vni": 7}]}`: 7,

		// The set reports these.
		`{` + ours + `}`:                0,
		`{` + ours + `, "vni": "100"}`:  0,
		`{` + ours + `, "vni": -1}`:     -1,
		`{` + ours + `, "vni": 100,,,}`: 0,
	} {
		var d definition
		d.Spec.Config = config
		d.CreationTimestamp.Time = time.Unix(1000, 0)

		segment, err := segmentOf(&d)
		require.NoError(t, err, config)
		assert.Equal(t, segments.Segment{VNI: vni, Created: time.Unix(1000, 0)}, segment, config)
	}
}

func TestOtherDefinitionsAreSkipped(t *testing.T) {
	for _, config := range []string{
		``, `null`, `[]`, `{"type": "macvlan",`, `{"type": "macvlan", "vni": 100}`, `{"plugins": 5}`,
		`{"name": "` + name + `", "plugins": [{"type": "bridge", "vni": "x"}]}`,
		fmt.Sprintf(`{"type": "\u%04x%s", "vni": 100}`, name[0], name[1:]), // The admission policy would miss this one.
	} {
		var d definition
		d.Spec.Config = config
		_, err := segmentOf(&d)
		assert.ErrorIs(t, err, kube.ErrSkip, config)
	}
}

func TestARefusalSaysNothingAboutOtherTenants(t *testing.T) {
	tenants := segments.New(segments.Options{})
	for _, namespace := range []string{"red", "blu", ""} {
		q := plugin.Question{Namespace: namespace, VNI: 100}
		tenants.Replace(nil)
		_, free := bridgeFor(t.Context(), tenants, q)
		tenants.Replace(map[string]segments.Segment{"blue/lan": {VNI: 100}})
		_, taken := bridgeFor(t.Context(), tenants, q)

		require.ErrorContains(t, taken, "is not a network of the namespace")
		assert.Equal(t, cni.AsError(free), cni.AsError(taken))
	}
}

func TestTheManifestHasTheNamesThatTheMakefileUses(t *testing.T) {
	agents := kubetest.DaemonSet(t, name+".yaml")
	assert.Equal(t, "kube-system/"+name, agents.Namespace+"/"+agents.Name)
	assert.Equal(t, name, agents.Spec.Template.Labels["app.kubernetes.io/name"])
	assert.Equal(t, "localhost/"+name+":dev", agents.Spec.Template.Spec.Containers[0].Image)
}

func TestTheAdmissionPolicyLooksForThePluginsName(t *testing.T) {
	manifest, err := os.ReadFile(name + ".yaml")
	require.NoError(t, err)
	assert.Contains(t, string(manifest), `.contains('"`+name+`"')`)
}

func TestTheAgentKnowsItsFlags(t *testing.T) {
	args := kubetest.DaemonSet(t, name+".yaml").Spec.Template.Spec.Containers[0].Args
	out, err := exec.CommandContext(t.Context(), cnitest.Build(t, "."), append(args, "-help")...).CombinedOutput()
	require.NoError(t, err, "%s", out)
}
