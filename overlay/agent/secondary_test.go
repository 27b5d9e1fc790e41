package agent_test

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/loopback"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/flowtables"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// executeAsSecondary runs a command in this process. It must end before it looks at the host.
func executeAsSecondary(t *testing.T, c agent.Config, args ...string) (code int, output string) {
	var out strings.Builder
	c.Program, c.Secondary = "tenants", true
	code = agent.Execute(t.Context(), c, args, &out, &out)
	return code, out.String()
}

func TestASecondaryAgentRefusesTheSettingsOfThePodNetwork(t *testing.T) {
	backend, err := vxlan.New(vxlan.Config{})
	require.NoError(t, err)
	handler := loopback.Plugin().Handler()
	cluster := &kube.Cluster{}
	promote := func(c *agent.Config) error {
		c.Secondary = false
		return nil
	}

	for want, c := range map[string]agent.Config{
		`Config.Network="cnikit"`:        {Network: "cnikit"},
		`Config.Network="../x"`:          {Network: "../x"},
		`Config.Plugins="loopback"`:      {Plugins: cni.Builtin{"loopback": handler}},
		`Config.Plugins="cnikit-bridge"`: {Plugins: cni.Builtin{"cnikit-bridge": handler}},
		"Config.Conflist":                {Conflist: agent.Conflist{Bridge: "br0"}},
		"Config.Serve":                   {Serve: agent.Services{Notices: true}},
		"Config.Filter":                  {Filter: filter.Config{KeepSource: []netip.Prefix{{}}}},
		"backend vxlan":                  {Backend: backend},
		"-flowtable":                     {Features: []agent.Feature{flowtables.Feature(flowtables.Options{})}},
		"feature policies":               {Features: []agent.Feature{policies.Feature(cluster, policies.Options{})}},
		"feature late: Config.Secondary": {Features: []agent.Feature{{Name: "late", Configure: promote}}},
	} {
		for _, command := range []string{"run", "check"} {
			code, out := executeAsSecondary(t, c, command, "-node=") // Without the refusal, it fails for the name.
			assert.Equal(t, 1, code)
			assert.Contains(t, out, want)
		}
	}

	// These two need no node, and would change the files of cnikit-agent.
	dir := t.TempDir()
	taken := agent.Config{Network: "cnikit", Plugins: cni.Builtin{"tenants": handler}}
	for _, args := range [][]string{{"install"}, {"uninstall", "-status-file=/not/below/run"}} {
		_, out := executeAsSecondary(t, taken, append(args, "-bin-dir", dir)...)
		assert.Contains(t, out, "Config.Network")
	}
}

func TestTheHelpOfASecondaryAgentOmitsThePodNetwork(t *testing.T) {
	c := agent.Config{Features: []agent.Feature{(&kube.Cluster{}).Feature()}}
	for _, command := range []string{"help", "run", "install", "uninstall", "status", "plan", "check", "gc", "ready"} {
		code, out := executeAsSecondary(t, c, "help", command)
		require.Zero(t, code, out)
		assert.NotRegexp(t, `(?i)conflist|conf-dir|bridge|masquerad|flannel|loopback|pod.cidr|lease|source-filter|9655|node is ready`, out)
	}

	_, out := executeAsSecondary(t, c, "help", "run")
	assert.Contains(t, out, `"127.0.0.1:9656"`)
	assert.Contains(t, out, "/run/tenants/status.json")

	code, out := executeAsSecondary(t, c, "run", "-masquerade")
	assert.Equal(t, 1, code)
	assert.Contains(t, out, "not defined: -masquerade")
}
