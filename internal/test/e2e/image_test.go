package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/e2e/image"
)

// imageFile returns a file with some images.
func imageFile(t *testing.T, images ...image.Image) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "images.tar")
	require.NoError(t, image.Write(t.Context(), file, images...))
	return file
}

// imageOf builds the image that the manifests name in a tree of the SDK, and returns its file.
func imageOf(t *testing.T, tree string) string { return namedImageOf(t, tree, "localhost/cnikit:dev") }

// namedImageOf builds with the versions in go.mod, because the pins of "make image" would compile everything again.
func namedImageOf(t *testing.T, tree, ref string) string {
	t.Helper()
	tree, err := filepath.Abs(tree)
	require.NoError(t, err)

	const source = "github.com/cnikit/cnikit/examples/bridge-vxlan/"
	version := describeCommit(t, tree)
	programs := t.TempDir()
	build := exec.CommandContext(t.Context(), "go", "build", "-C", tree, "-trimpath", "-buildvcs=false",
		"-ldflags=-s -w -X main.version="+version+" -X "+source+"plugins.version="+version,
		"-o", programs, source+"cnikit-agent", source+"cnikit-bridge")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	out, err := build.CombinedOutput()
	require.NoError(t, err, "%s", out)

	file := filepath.Join(t.TempDir(), "cnikit.tar")
	require.NoError(t, image.WriteNetwork(t.Context(), file, ref, tree, programs))
	return file
}

// describeCommit names the commit of a tree, or returns "" if it is no clone.
func describeCommit(t *testing.T, tree string) string {
	describe := exec.CommandContext(t.Context(), "git", "describe", "--tags", "--always", "--dirty", "--abbrev=12")
	describe.Dir = tree
	out, _ := describe.Output()
	return strings.TrimSpace(string(out))
}

// imageRoot is a directory with only the files of an image.
type imageRoot string

func unpackImage(t *testing.T, file string) imageRoot {
	dir := t.TempDir()
	const script = `layer=$(tar -xOf "$0" manifest.json | sed 's/.*"Layers":\["\([^"]*\)".*/\1/')
		tar -xOf "$0" "$layer" | tar -xzC "$1"`
	out, err := exec.CommandContext(t.Context(), "sh", "-ec", script, file, dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	return imageRoot(dir)
}

// run executes a program of the image, and returns its output.
func (r imageRoot) run(t *testing.T, env []string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Chroot: string(r), Cloneflags: syscall.CLONE_NEWNET}
	cmd.Dir = "/"
	cmd.Env = env
	cmd.Stdin = strings.NewReader(`{"cniVersion":"1.1.0"}`)

	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return string(out)
}

// TestImage runs the programs of the image without a cluster.
func TestImage(t *testing.T) {
	requireMachine(t)
	content := func(path ...string) string {
		text, err := os.ReadFile(filepath.Join(path...))
		require.NoError(t, err)
		return string(text)
	}

	file := imageOf(t, root)
	same := content(file) == content(imageOf(t, root))
	require.True(t, same, "the same sources give the same bytes")
	r := unpackImage(t, file)

	t.Run("plugins", func(t *testing.T) {
		for _, name := range []string{"cnikit-bridge", "cnikit-ipam"} {
			require.Contains(t, r.run(t, []string{"CNI_COMMAND=VERSION"}, "/bin/"+name), `"1.1.0"`)
		}
	})
	t.Run("programs have the commit that they were built from", func(t *testing.T) {
		for _, name := range []string{"cnikit-agent", "cnikit-bridge"} {
			require.Contains(t, r.run(t, nil, "/bin/"+name, "version"), name+" "+describeCommit(t, root))
		}
	})
	t.Run("agent installs the plugins", func(t *testing.T) {
		require.NoError(t, os.MkdirAll(filepath.Join(string(r), "opt/cni/bin"), 0o755)) // a mount, in the cluster
		r.run(t, nil, "/bin/cnikit-agent", "install", "-executables", "/bin")           // no /proc tells it its path
		for _, name := range []string{"cnikit-bridge", "cnikit-ipam"} {
			same := content(string(r), "bin", name) == content(string(r), "opt/cni/bin", name)
			require.True(t, same, name)
		}
	})
	t.Run("agent accepts the commands and flags of the manifests", func(t *testing.T) {
		manifests := content(deploy, "cnikit.yaml") + content(deploy, "uninstall.yaml")
		commands := regexp.MustCompile(`command: \[(\S+), (\w+)\]`).FindAllStringSubmatch(manifests, -1)
		require.NotEmpty(t, commands)
		for _, c := range commands {
			require.Contains(t, r.run(t, nil, c[1], c[2], "-help"), "Usage: cnikit-agent "+c[2])
		}

		args := []string{"/bin/cnikit-agent", "run"}
		for _, flag := range regexp.MustCompile(`(?m)^ +- (-\S+)$`).FindAllStringSubmatch(content(deploy, "cnikit.yaml"), -1) {
			args = append(args, flag[1])
		}
		require.Contains(t, args, "-source=kube")
		r.run(t, nil, append(args, "-help")...)
	})
}
