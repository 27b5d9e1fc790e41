package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

const conf = `{"name": "net", "type": "sidecar-redirect", "port": 15001}`

// target returns the plugin with a configuration, and a pod that is in the mesh.
func target(t *testing.T, config string) cnitest.Target {
	args, env := cnitest.FakePod(t, withProxy, inMesh)
	return cnitest.Target{
		Handler: plugin().Handler(), Config: []byte(config), Profile: cnitest.ProfileChained, Args: args, Env: env,
	}
}

// needNFT lets the plugin find nft, whose directory an ordinary user's PATH may lack.
func needNFT(t *testing.T) {
	t.Setenv("PATH", os.Getenv("PATH")+":"+filepath.Dir(cnitest.Tool(t, "nft")))
}

// The suite runs on the executable, which is also killed, and called with a broken environment.
func TestConformance(t *testing.T) {
	cnitest.Need(t) // skip before the build
	needNFT(t)
	dir := t.TempDir()
	require.NoError(t, os.Symlink(cnitest.Build(t, "."), filepath.Join(dir, plugin().Type)))

	executable := target(t, conf)
	executable.Handler, executable.Path = nil, []string{dir}
	cnitest.Run(t, executable, cnitest.Options{Strict: true})
}
