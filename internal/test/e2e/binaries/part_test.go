package binaries

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestPartsAreStampedWithPinnedVersions(t *testing.T) {
	repository, err := findRepository()
	require.NoError(t, err)
	parts, err := allParts(repository)
	require.NoError(t, err)
	programs := map[string]bool{}
	for _, p := range parts {
		for _, program := range p.programs() {
			programs[p.name+"/"+program] = true
		}
		switch p.name {
		case "kube":
			version := list(t, filepath.Join(repository, p.module), "-m", "-f", "{{.Version}}", "k8s.io/kubernetes")
			assert.Contains(t, p.stamps, "k8s.io/component-base/version.gitVersion="+version)
			assert.Contains(t, p.stamps, "k8s.io/component-base/version.gitMajor=1")
			assert.Contains(t, version, "v1."+strings.TrimPrefix(p.stamps[2], "k8s.io/component-base/version.gitMinor=")+".")
		case "containerd-1.6":
			assert.Contains(t, p.stamps[0], "github.com/containerd/containerd/version.Version=v1.6.")
		case "containerd-2.4":
			assert.Contains(t, p.stamps[0], "github.com/containerd/containerd/v2/version.Version=v2.4.")
		}
	}
	for _, name := range []string{
		"kube/kubelet", "containerd-1.6/ctr", "containerd-2.4/containerd-shim-runc-v2", "cni/host-local", "pause/pause",
	} {
		assert.True(t, programs[name], name)
	}
}

// The keys of this project's programs are the keys of their directories.
func TestOwnProgramsNeedTheStandardLibraryAlone(t *testing.T) {
	repository, err := findRepository()
	require.NoError(t, err)
	module := filepath.Join(repository, e2e)
	for _, name := range []string{"pause", "trace"} {
		p := ownPart(name)
		deps := list(t, module, "-deps", "-f", "{{if not .Standard}}{{.ImportPath}}{{end}}", p.packages[0])
		assert.Equal(t, "github.com/cnikit/cnikit/"+p.inputs[0], deps)
	}
}

func list(t *testing.T, dir string, args ...string) string {
	t.Helper()
	cmd := exec.Command("go", append([]string{"list"}, args...)...)
	cmd.Dir, cmd.Env = dir, buildEnv()
	out, err := cmd.Output()
	require.NoError(t, err)
	return strings.TrimSpace(string(out))
}

func TestPinned(t *testing.T) {
	repository := t.TempDir()
	write(t, repository, "m/go.mod", "module m\n\nrequire (\n\ta.example v1.2.3 // indirect\n)\n\n"+
		"require b.example v0.1.0\n\nreplace (\n\tc.example => c.example v1.0.0\n)\n")
	for required, want := range map[string]string{"a.example": "v1.2.3", "b.example": "v0.1.0"} {
		got, err := pinned(repository, "m", required)
		require.NoError(t, err)
		assert.Equal(t, want, got)
	}
	_, err := pinned(repository, "m", "c.example")
	require.ErrorContains(t, err, "does not require it")
	_, err = pinned(repository, "absent", "c.example")
	require.ErrorContains(t, err, "read the pinned version of c.example")
}

func TestKeyNamesAllThatMakesTheOutcome(t *testing.T) {
	keyOf := func(t *testing.T, repository string, p part) string {
		t.Helper()
		key, err := p.key(t.Context(), repository)
		require.NoError(t, err)
		return key
	}
	want := keyOf(t, newRepository(t), hello())
	assert.Len(t, want, 2*keyBytes)
	assert.Equal(t, want, keyOf(t, newRepository(t), hello()), "another checkout has the same key")
	for name, change := range map[string]func(repository string, p *part){
		"source":    func(repository string, _ *part) { write(t, repository, "tiny/hello/main.go", "package main") },
		"new file":  func(repository string, _ *part) { write(t, repository, "tiny/hello/more.go", "package main") },
		"checksums": func(repository string, _ *part) { write(t, repository, "tiny/go.sum", "x v1 h1:y\n") },
		"requirement": func(repository string, _ *part) {
			write(t, repository, "tiny/go.mod", "module tiny\n\ngo 1.25.0\n\nrequire x.example v1.0.0\n")
		},
		"input":    func(repository string, p *part) { p.inputs = []string{"tiny/hello"} },
		"packages": func(_ string, p *part) { p.packages = append(p.packages, "./more") },
		"stamp":    func(_ string, p *part) { p.stamps = []string{"main.version=v2"} },
		"alias":    func(_ string, p *part) { p.aliases = nil },
		"name":     func(_ string, p *part) { p.name = "hullo" },
	} {
		t.Run(name, func(t *testing.T) {
			repository, p := newRepository(t), hello()
			change(repository, &p)
			assert.NotEqual(t, want, keyOf(t, repository, p))
		})
	}
	t.Run("experiment of the toolchain", func(t *testing.T) {
		t.Setenv("GOEXPERIMENT", "nogreenteagc")
		assert.NotEqual(t, want, keyOf(t, newRepository(t), hello()))
	})
	t.Run("tests and files of others do not count", func(t *testing.T) {
		repository := newRepository(t)
		write(t, repository, "tiny/hello/main_test.go", "package main")
		write(t, repository, "other/main.go", "package main")
		assert.Equal(t, want, keyOf(t, repository, hello()))
	})
	t.Run("missing input", func(t *testing.T) {
		p := hello()
		p.inputs = append(p.inputs, "absent")
		_, err := p.key(t.Context(), newRepository(t))
		require.ErrorContains(t, err, "read the sources of hello")
	})
}
