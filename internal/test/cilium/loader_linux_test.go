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

	files := map[string][]byte{}
	t.Run("build the example", func(t *testing.T) {
		t.Chdir("../../..") // it has the requirements of the SDK
		const example = "./examples/datapath-extension"
		released := testenv.Released(t, `go build -buildvcs=false -ldflags=-w -o "$BIN" `+example)
		files["/released"] = must(os.ReadFile(filepath.Join(released, "datapath-extension")))(t)
		files["/example"] = must(os.ReadFile(testenv.Build(t, example)))(t)
	})
	guest.Test(t, "^TestLoader", guest.Options{Kernel: "6.12", Program: dir + "/tests", Files: files, Memory: 1024})
}
