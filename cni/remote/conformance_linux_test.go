package remote_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// programs returns a directory with the plugins of the examples and the agent for tests.
func programs(t testing.TB) string {
	dir, plugins := t.TempDir(), testenv.Build(t, "../../examples/bridge-vxlan/cnikit-bridge")
	for name, program := range map[string]string{
		"cnikit-bridge": plugins, "cnikit-ipam": plugins, "cnikit-notices": plugins,
		"thick-plugin": testenv.Build(t, "../../examples/thick-plugin"),
		"testagent":    testenv.Build(t, "./internal/testagent"),
	} {
		require.NoError(t, os.Symlink(program, filepath.Join(dir, name)))
	}
	return dir
}

// TestConformance runs the kit on each use, with an agent on each node of the kit.
func TestConformance(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	const (
		socket = "{{dir}}-agent/agent.sock"
		// The case delegation/environment needs these variables in the allow-list.
		agent  = `"agent":{"socket":"` + socket + `","wait":"1m","env":["PATH","CNITEST_OTHER"]}`
		ranges = `"type":"cnikit-ipam","dataDir":"{{dir}}","ranges":[[{"subnet":"10.1.0.0/24"}]]`
	)
	dir := programs(t)
	options := cnitest.Options{Parallel: true, Strict: true, Kills: testenv.Scale(t, 4)}
	if !testenv.Everything(t) {
		options.Run = "^del/leaves-nothing$"
	}
	for name, target := range map[string]cnitest.Target{
		"everything": {
			Profile: cnitest.ProfileInterface,
			Config:  []byte(`{"type":"thick-plugin","isDefaultGateway":true,` + agent + `,"ipam":{` + ranges + `}}`),
		},
		"ipam": {
			Profile: cnitest.ProfileIPAM,
			Config:  []byte(`{"type":"cnikit-ipam",` + agent + `,"ipam":{"remote":true,` + ranges + `}}`),
		},
		"notices": {
			Profile: cnitest.ProfileChained, Config: []byte(`{"type":"notices",` + agent + `}`),
			Handler: remote.Client{}.Notices(),
		},
		"guard": {Profile: cnitest.ProfileChained, Config: []byte(`{"type":"cnikit-notices",` + agent + `}`)},
		"bridge": {Profile: cnitest.ProfileInterface,
			Config: []byte(`{"type":"cnikit-bridge","isDefaultGateway":true,"notify":"cnikit-notices",` + agent +
				`,"ipam":{"remote":true,` + ranges + `}}`)},
	} {
		t.Run(name, func(t *testing.T) {
			target.Path = []string{dir}
			program, options := filepath.Join(dir, "testagent"), options
			if name == "everything" {
				options.Skip = "^delegation/standard-error$" // delegates write to the agent's standard error
			} else { // the other uses do not need capabilities
				program = testenv.Tool(t, "setpriv") + " --inh-caps=-all --bounding-set=-all " + program
			}
			target.Setup = fmt.Sprintf("%s %s {{dir}} >/dev/null 2>&1 & until [ -S %[2]s ]; "+
				"do kill -0 $! || exit; sleep 0.01; done", program, socket)
			cnitest.Run(t, target, options)
		})
	}
}
