package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

const conf = `{"name": "net", "type": "minimal-plugin", "dns": {"nameservers": ["192.0.2.53"], "search": ["example.org"]}}`

// The plugin keeps the specification, in the test's own process.
func TestConformance(t *testing.T) {
	cnitest.Run(t, cnitest.Target{
		Handler: plugin().Handler(), Config: []byte(conf), Profile: cnitest.ProfileChained,
	}, cnitest.Options{Strict: true})
}

// So does the executable, which is also killed, and called with a broken environment.
func TestExecutable(t *testing.T) {
	cnitest.Need(t) // skip before the build
	cnitest.Run(t, cnitest.Target{
		Path: []string{build(t)}, Config: []byte(conf), Profile: cnitest.ProfileChained,
	}, cnitest.Options{Strict: true})
}

// build returns the directory that has the plugin under the name of its type.
func build(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	require.NoError(t, os.Symlink(cnitest.Build(t, "."), filepath.Join(dir, plugin().Type)))
	return dir
}
