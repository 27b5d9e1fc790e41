package main

import (
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// clone is a repository with the real chart and scripts. Its programs are small, because the real ones take
// minutes to compile; "make soak-release" builds them.
type clone struct {
	*testing.T
	root string
}

const (
	repository = "../../.."

	// program prints its version as the real ones do. The SDK and its pins require different versions of its import.
	program = `package main

import (
	"runtime/debug"

	_ "example.com/dependency"
)

func main() {
	info, _ := debug.ReadBuildInfo()
	println(info.Main.Version)
}
`
	// kubectlPlugin leaves its work to the stand-in for kubectl.
	kubectlPlugin = `package main

import (
	"os"
	"syscall"

	_ "example.com/dependency"
)

func main() {
	panic(syscall.Exec("/usr/bin/env", append([]string{"env", "kubectl", "cnikit"}, os.Args[1:]...), os.Environ()))
}
`
)

func newClone(t *testing.T) clone {
	t.Helper()
	isolate(t)
	c := clone{t, t.TempDir()}
	for _, dir := range []string{deployDir, "scripts"} {
		require.NoError(t, os.CopyFS(filepath.Join(c.root, dir), os.DirFS(filepath.Join(repository, dir))))
	}
	for _, name := range []string{"LICENSE", ".gitignore"} {
		c.write(name, read(t, repository, name))
	}
	for _, p := range []string{agentPackage, pluginPackage, sanityPackage} {
		c.write(strings.TrimPrefix(p, module)+"/main.go", program)
	}
	c.write(strings.TrimPrefix(kubectlPackage, module)+"/main.go", kubectlPlugin)
	for _, folder := range []string{"cnikit-portmap-ptp", "cnikit-ptp", "cnikit-lab"} {
		c.write("examples/bridge-vxlan/"+folder+"/main.go", program)
	}
	c.write("dependency/go.mod", "module example.com/dependency\n")
	c.write("dependency/doc.go", "package dependency\nimport _ \"example.com/dependency/forked\"\n")
	c.write("dependency/forked/license.go", "package forked\n")
	for _, name := range []string{"LICENSE.md", "NOTICE", "forked/COPYING", "unused/LICENSE"} {
		c.write("dependency/"+name, "text of "+name+"\n")
	}
	c.write("go.mod", "module "+module+"\ngo 1.25.0\nrequire example.com/dependency v1.0.0\n"+
		"replace example.com/dependency => ./dependency\n")
	c.write(pinsDir+"/go.sum", "")
	c.write(pinsDir+"/go.mod", "module pins\ngo 1.25.0\ntoolchain "+strings.Fields(runtime.Version())[0]+"\n"+
		"require "+module+" v0.0.0\nreplace "+module+" => ../../../..\n"+
		"require example.com/dependency v1.2.0\nreplace example.com/dependency => ../../../../dependency\n")
	c.git("init", "--quiet")
	c.commit()
	return c
}

// isolate hides the settings and credentials of the user.
func isolate(t *testing.T) {
	empty := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(empty, "config.json"), []byte("{}"), 0o600))
	t.Setenv("DOCKER_CONFIG", empty)
	t.Setenv("KUBECONFIG", filepath.Join(empty, "kubeconfig"))
	t.Setenv("GIT_CONFIG_GLOBAL", os.DevNull)
}

func (c clone) write(name, content string) {
	c.Helper()
	file := filepath.Join(c.root, name)
	require.NoError(c, os.MkdirAll(filepath.Dir(file), 0o755))
	require.NoError(c, os.WriteFile(file, []byte(content), 0o755))
}

func (c clone) git(args ...string) string {
	c.Helper()
	return execute(c.T, c.root, "git", append([]string{"-c", "user.name=t", "-c", "user.email=t@example.com"}, args...)...)
}

func (c clone) commit() {
	c.Helper()
	c.git("add", "--all")
	c.git("commit", "--quiet", "--allow-empty", "--message=change")
}

// run runs the command, and returns its standard output.
func (c clone) run(args ...string) (string, error) {
	var stdout strings.Builder
	err := run(c.Context(), c.root, args, &stdout, c.Output())
	return stdout.String(), err
}

func (c clone) must(args ...string) string {
	c.Helper()
	stdout, err := c.run(args...)
	require.NoError(c, err)
	return stdout
}

func execute(t *testing.T, dir, program string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return strings.TrimSpace(string(out))
}

func read(t *testing.T, path ...string) string {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(path...))
	require.NoError(t, err)
	return string(content)
}

// startRegistry returns the address of an empty registry on loopback.
func startRegistry(t *testing.T) string {
	server := httptest.NewServer(newRegistry())
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}
