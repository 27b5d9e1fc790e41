package archtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestImporterOfCNIPaysForTheTypesAlone builds a plugin of another module and reads its modules
// from the executable.
func TestImporterOfCNIPaysForTheTypesAlone(t *testing.T) {
	linked := modulesIn(t, buildImporter(t, modulePath+"/cni"))
	assert.Equal(t, []string{modulePath, "github.com/containernetworking/cni"}, linked)
}

// This test ensures that the modules are read: the check above would also pass without any.
func TestImporterOfNetifPaysForNetlink(t *testing.T) {
	assert.Contains(t, modulesIn(t, buildImporter(t, modulePath+"/cni/netif")), netlink)
}

// TestGetLeavesImportersVersions adds this module to one with client-go, controller-runtime and
// netlink of an earlier year. The docs give the reason for each module that is upgraded.
func TestGetLeavesImportersVersions(t *testing.T) {
	dir := t.TempDir()
	fixture, err := os.ReadFile("testdata/importer.mod")
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "go.mod"), fixture, 0o600))
	run := func(args ...string) {
		cmd := exec.Command("go", args...)
		cmd.Dir, cmd.Env = dir, append(os.Environ(), "GOSUMDB=off", "GOFLAGS=-mod=mod")
		out, err := cmd.CombinedOutput()
		testenv.Downloads(t, string(out))
		require.NoError(t, err, "go %v: %s", args, out)
	}
	before := map[string]string{}
	for _, required := range readGoMod(t, dir).Require {
		before[required.Path] = required.Version
	}
	run("mod", "edit", "-replace", modulePath+"="+root(t))
	run("get", modulePath+"@v0.0.0")
	run("list", "-deps", modulePath+"/cni", modulePath+"/cni/netif", modulePath+"/ipam")

	var lifted []string
	for _, required := range readGoMod(t, dir).Require {
		if has := before[required.Path]; has != "" && has != required.Version {
			lifted = append(lifted, required.Path)
		}
	}
	page, err := os.ReadFile(filepath.Join(root(t), "docs/reference/compatibility.md"))
	require.NoError(t, err)
	for _, module := range lifted {
		assert.True(t, strings.Contains(string(page), "`"+module+"`"),
			"%s is lifted, and compatibility.md gives no reason", module)
	}
	assert.LessOrEqual(t, len(lifted), 7, "%v", lifted)
}

// buildImporter builds a program of another module that imports a package of this module.
func buildImporter(t *testing.T, importPath string) string {
	t.Helper()
	dir := t.TempDir()
	write := func(name, content string) {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
	}
	sums, err := os.ReadFile(filepath.Join(root(t), "go.sum"))
	require.NoError(t, err)
	write("go.mod", "module importer.example\n\ngo "+goLine+
		"\n\nrequire "+modulePath+" v0.0.0\n\nreplace "+modulePath+" => "+root(t)+"\n")
	write("go.sum", string(sums))
	write("main.go", "package main\n\nimport _ \""+importPath+"\"\n\nfunc main() {}\n")
	build := exec.Command("go", "build", "-mod=mod", "-buildvcs=false", "-ldflags=-w", "-o", "importer")
	build.Dir = dir
	build.Env = append(build.Environ(), "CGO_ENABLED=0")
	out, err := build.CombinedOutput()
	testenv.Downloads(t, string(out))
	require.NoError(t, err, "%s", out)
	return filepath.Join(dir, "importer")
}

// modulesIn returns the modules in an executable, sorted.
func modulesIn(t *testing.T, executable string) []string {
	t.Helper()
	out, err := exec.Command("go", "version", "-m", executable).Output()
	require.NoError(t, err)
	var modules []string
	for line := range strings.Lines(string(out)) {
		if fields := strings.Fields(line); len(fields) >= 2 && fields[0] == "dep" {
			modules = append(modules, fields[1])
		}
	}
	slices.Sort(modules)
	return modules
}
