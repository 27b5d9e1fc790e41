//go:build loader

package cilium

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The test in testdata needs most of Cilium's requirements. They are added to a copy of go.mod, at the versions that
// Cilium names, so that the other tests and checks do not download them.
func TestTheirLoader(t *testing.T) {
	testenv.Guest(t)
	testenv.BPF(t)
	dir := t.TempDir()
	for _, name := range []string{"go.mod", "go.sum"} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), must(os.ReadFile(name))(t), 0o600))
	}
	build := exec.CommandContext(t.Context(), "go", "test", "-c", "-vet=off", "-mod=mod", "-modfile", dir+"/go.mod",
		"-o", dir+"/tests", "-ldflags=-s -w",
		"-gcflags=k8s.io/...=-N -l -dwarf=false",
		"-gcflags=github.com/cilium/cilium/pkg/...=-N -l -dwarf=false", "./testdata/loader")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	out, err := build.CombinedOutput()
	require.NoError(t, err, "%s", out)
	out, err = exec.CommandContext(t.Context(), dir+"/tests", "-test.v", "-test.run=^TestPlans$").CombinedOutput()
	t.Logf("%s", out)
	require.NoError(t, err)
	guest.Test(t, "^TestLoader$", guest.Options{Kernel: "6.12", Program: dir + "/tests", Memory: 1024})
}
