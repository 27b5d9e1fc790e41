package cnitest_test

import (
	"testing"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// A test that runs the conformance suite, here on cnikit-ipam. Run it as root, or with "unshare -rnm go test".
// To test an executable, which adds the cases that kill the plugin, set Path instead of Handler.
func ExampleRun() {
	_ = func(t *testing.T) {
		// {{dir}} becomes a fresh directory in each case.
		const config = `{
			"name": "test",
			"type": "cnikit-ipam",
			"ipam": {"type": "cnikit-ipam", "subnet": "10.1.0.0/24", "dataDir": "{{dir}}"}
		}`
		cnitest.Run(t, cnitest.Target{
			Handler: plugin.Plugin().Handler(),
			Config:  []byte(config),
			Profile: cnitest.ProfileIPAM,
		}, cnitest.Options{Strict: true})
	}
}
