package main

import (
	"bytes"
	"fmt"
	"go/format"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	appsv1 "k8s.io/api/apps/v1"
	"sigs.k8s.io/yaml"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// cnikitInit runs the command in this process.
func cnikitInit(t *testing.T, args ...string) (code int, output string) {
	t.Setenv("GOSUMDB", "off") // for the modules that only the tests of our dependencies import
	var out strings.Builder
	code = execute(t.Context(), args, &out, &out)
	testenv.Downloads(t, out.String())
	return code, out.String()
}

func generated(t *testing.T, kind, module string) (dir string) {
	t.Helper()
	dir = filepath.Join(t.TempDir(), "my projects", "new")
	code, out := cnikitInit(t, kind, module, dir)
	require.Zero(t, code, out)
	require.Contains(t, out, "make test")
	return dir
}

func command(t *testing.T, dir string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.Dir = dir
	cmd.Env = append(cmd.Environ(), "CGO_ENABLED=0", "GOWORK=off")
	return cmd
}

func run(t *testing.T, dir string, args ...string) string {
	t.Helper()
	out, err := command(t, dir, args...).CombinedOutput()
	require.NoError(t, err, "%v: %s", args, out)
	return string(out)
}

func filesIn(t *testing.T, dir string) map[string]string {
	files, folder := map[string]string{}, os.DirFS(dir)
	require.NoError(t, fs.WalkDir(folder, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := fs.ReadFile(folder, name)
		files[name] = string(content)
		return err
	}))
	return files
}

func TestProjects(t *testing.T) {
	// The longest name, and a path whose imports sort after cnikit's.
	const name = "a-name-with-thirty-two-letters-1"
	const module = "zeta.example/Acme/A_Name.with-thirty-two-letters-1-or-more/v2"
	for kind, own := range map[string][]string{
		"plugin":      {"Dockerfile", name + ".yaml", "rollout.sh"},
		"main-plugin": {"Dockerfile", name + ".yaml", "rollout.sh", "10-" + name + ".conflist", "network-attachment.yaml"},
		"network":     {"Dockerfile", name + ".yaml", "gateways/conformance_test.go", "cmd/" + name + "-plugins/main.go"},
		"extension":   {"Dockerfile", name + ".yaml", name + "-cilium.yaml", "bpf/ports.c", "ports_sums.go", "rollout.sh"},

		"secondary-network": {
			"Dockerfile", name + ".yaml", "uninstall.yaml", "two-tenants.yaml", "internal/plugin/plugin_linux_test.go",
			"cmd/" + name + "-plugins/main.go",
		},
	} {
		t.Run(kind, func(t *testing.T) {
			dir := generated(t, kind, module)
			files := filesIn(t, dir)
			assert.Subset(t, slices.Collect(maps.Keys(files)), append(own,
				"main.go", "go.mod", "go.sum", "README.md", "Makefile", ".gitignore", ".github/workflows/test.yml"))
			for file, content := range files {
				checkFile(t, file, content)
			}
			checkPins(t, files["go.mod"])
			tests, err := filepath.Glob(filepath.Join(dir, "*_test.go"))
			require.NoError(t, err)
			assert.NotEmpty(t, tests, "the program has tests, and not only its packages")

			t.Run("go", func(t *testing.T) {
				testenv.Long(t) // with its own versions of the dependencies, a project shares no compiled code
				if kind != "plugin" && kind != "main-plugin" {
					testenv.Soak(t, "rest") // these compile Kubernetes' libraries or gRPC again
				}
				// The kits cache programs by their path, which is never the same here. Go's own cache is still shared.
				t.Setenv("GOCACHE", strings.TrimSpace(run(t, dir, "go", "env", "GOCACHE")))
				t.Setenv("XDG_CACHE_HOME", t.TempDir())
				run(t, dir, "go", "vet", "./...")
				run(t, dir, "go", "test", "-vet=off", "-count=1", fmt.Sprint("-short=", testing.Short()), "./...")
			})
			t.Run("make", func(t *testing.T) { checkMakefile(t, dir, name, files) })
		})
	}
}

func checkFile(t *testing.T, file, content string) {
	const leftovers = `pod-sysctl|point-to-point|custom-agent|custom-backend|datapath-extension|extensions/ports|` +
		`tenant-networks|\b9656\b|` +
		`"routed|"cnikit\.io"|io/Addresses|run/routed|\b156\b|\b9700\b|<no value>|(name: |/)datapathextension`
	if !slices.Contains([]string{".mod", ".sum", ".o"}, path.Ext(file)) {
		assert.Empty(t, regexp.MustCompile(leftovers).FindAllString(file+" "+content, -1), file)
	}
	if path.Ext(file) == ".go" {
		formatted, err := format.Source([]byte(content))
		require.NoError(t, err)
		assert.True(t, bytes.Equal(formatted, []byte(content)), "gofmt would change %s", file)
	}
}

// checkMakefile ensures that README, Makefile, workflow, Dockerfile and manifest agree.
func checkMakefile(t *testing.T, dir, name string, files map[string]string) {
	tool := cnitest.Tool(t, "make")
	named := regexp.MustCompile(`(?m)(?:^|&& |run: |` + "`" + `)make ([a-z-]+)`)
	for _, match := range named.FindAllStringSubmatch(files["README.md"]+files[".github/workflows/test.yml"], -1) {
		run(t, dir, tool, "-n", match[1])
	}

	image := "localhost/" + name + ":dev"
	assert.Regexp(t, `(?s)-o bin/`+name+` .* -t `+image+` `, run(t, dir, tool, "-n", "image"))
	assert.Contains(t, files["Dockerfile"], "COPY bin/"+name+" ")
	replacement := "s|" + image + "|other|"
	if files["bpf/ports.c"] != "" { // its script replaces the image
		replacement = "IMAGE='other' sh rollout.sh deploy"
	}
	assert.Contains(t, run(t, dir, tool, "-n", "deploy", "IMAGE=other"), replacement)
	images := regexp.MustCompile(`image: (\S+)`).FindAllStringSubmatch(files[name+".yaml"], -1)
	require.NotEmpty(t, images)
	for _, match := range images {
		assert.Equal(t, image, match[1])
	}
}

func TestExtensionAcceptsItsManifest(t *testing.T) {
	manifest, err := os.ReadFile("../datapath-extension/datapath-extension.yaml")
	require.NoError(t, err)
	_, document, _ := bytes.Cut(manifest, []byte("\n---\n"))
	var set appsv1.DaemonSet
	require.NoError(t, yaml.UnmarshalStrict(document, &set))
	container := set.Spec.Template.Spec.Containers[0]
	run(t, ".", slices.Concat([]string{cnitest.Build(t, "../datapath-extension")}, container.Args, []string{"-h"})...)
	assert.Contains(t, container.Args, "-socket="+container.VolumeMounts[0].MountPath+"/plugin.sock")
	assert.Contains(t, container.Args, "-http=:"+container.ReadinessProbe.HTTPGet.Port.String())
}

func TestNetworksDiffer(t *testing.T) {
	for _, module := range []string{"example.com/acme/red", "example.com/acme/blue"} {
		p, err := newProject("network", module)
		require.NoError(t, err)
		all := strings.Join(slices.Collect(maps.Values(filesIn(t, generated(t, "network", module)))), "")
		for _, own := range []string{fmt.Sprint("mark = ", p.Mark), fmt.Sprint(":", p.Port), "/run/" + p.Name} {
			assert.True(t, strings.Contains(all, own), "no file has %q", own)
		}
		assert.False(t, strings.Contains(all, "func Example"), "an example would fail once the backend has a tunnel")
	}
	marks := map[int]bool{}
	for i := range 2000 {
		p, err := newProject("network", fmt.Sprint("example.com/net", i))
		require.NoError(t, err)
		require.True(t, p.Mark >= 100 && p.Mark < 150 || p.Mark >= 200 && p.Mark < 250, p.Mark)
		require.True(t, p.Port >= 20000 && p.Port < 30000, p.Port)
		marks[p.Mark] = true
	}
	assert.Len(t, marks, 100)
}

func TestASecondaryNetworkHasItsOwnPortAndTestsNoPodNetwork(t *testing.T) {
	const module = "example.com/acme/vms"
	p, err := newProject("secondary-network", module)
	require.NoError(t, err)
	files := filesIn(t, generated(t, "secondary-network", module))

	assert.Equal(t, 3, strings.Count(files["vms.yaml"], fmt.Sprint(p.Port)), "the flag and both probes")
	assert.Contains(t, files["README.md"], fmt.Sprint("port ", p.Port))
	assert.Contains(t, files["Makefile"], "-o bin/vms-plugins ./cmd/vms-plugins")
	assert.NotContains(t, files["Makefile"]+files["go.mod"], "kubectl-cnikit")
}

func TestBadArgumentsWriteNothing(t *testing.T) {
	work, temp := t.TempDir(), t.TempDir()
	t.Chdir(work)
	t.Setenv("TMPDIR", temp)
	for _, c := range []struct{ args, want string }{
		{"", "usage:"},
		{"plugin", "usage:"},
		{"plugin example.com/a dir more", "usage:"},
		{"agent example.com/a", "use plugin, main-plugin, network, secondary-network or extension"},
		{"plugin example.com/a -force", "looks like a flag"},
		{"plugin net/http", "standard library"},
		{"plugin ../a", "is not a module path"},
		{"plugin https://example.com/a", "is not a module path"},
		{"plugin example.com/a/", "is not a module path"},
		{"plugin example.com/a@v1", "is not a module path"},
		{"plugin example.com/../a", "malformed"},
		{"plugin example.com/a/v1", "major version"},
		{"plugin example.com/nul", "Windows"},
		{"plugin github.com/cnikit/cnikit/a", "belongs to cnikit"},
	} {
		code, out := cnikitInit(t, strings.Fields(c.args)...)
		assert.NotZero(t, code, c.args)
		assert.Contains(t, out, c.want, c.args)
	}
	assertEmpty(t, work, temp)
}

func TestTheNamesOfKnownPluginsAreTaken(t *testing.T) {
	for _, name := range cnitest.KnownTypes() {
		assert.Equal(t, "my-"+name, nameOf("plugin", "example.com/"+name))
	}
	assert.Equal(t, "firewall", nameOf("extension", "example.com/firewall"))
}

func TestNames(t *testing.T) {
	for module, want := range map[string]string{
		"mynet": "mynet", "a.com/MyNet": "mynet", "a.com/my_net": "my-net", "a.com/my.net/v2": "my-net",
		"a.com/net-": "net", "a.com/v2": "a-com", "gopkg.in/net.v3": "net", "a.com/6net": "my-6net", "a.com/_": "my",
		"a.com/cnikit": "my-cnikit", "a.com/CNIkit_ptp": "my-cnikit-ptp", "a.com/Off": "my-off",
		"a.com/vendor": "my-vendor", "a.com/uninstall": "my-uninstall", "a.com/flannel": "my-flannel",
		"a.com/" + strings.Repeat("a", 31) + "-b": strings.Repeat("a", 31),
	} {
		p, err := newProject("network", module)
		require.NoError(t, err)
		assert.Equal(t, want, p.Name, module)
	}
}

func TestANewRepositoryKeepsItsFiles(t *testing.T) {
	t.Chdir(t.TempDir())
	const workflow = ".github/workflows/test.yml"
	kept := map[string]string{
		"LICENSE": "a", "README.md": "b", ".gitignore": "c", ".github/CODEOWNERS": "d", workflow: "e",
	}
	for file, content := range kept {
		require.NoError(t, writeFile(file, []byte(content)))
	}
	code, out := cnikitInit(t, "plugin", "mine", ".")
	assert.Equal(t, 1, code)
	assert.Contains(t, out, "already has "+workflow)
	assert.Equal(t, kept, filesIn(t, "."))

	require.NoError(t, os.Remove(workflow))
	delete(kept, workflow)
	code, out = cnikitInit(t, "plugin", "mine", ".")
	require.Zero(t, code, out)
	files := filesIn(t, ".")
	assert.Subset(t, files, kept)
	assert.Contains(t, out, "GETTING-STARTED.md")
	assert.Contains(t, files["GETTING-STARTED.md"], "make test")
	assert.Equal(t, "*\n!.gitignore\n", files["bin/.gitignore"])
}

func assertEmpty(t *testing.T, dirs ...string) {
	t.Helper()
	for _, dir := range dirs {
		entries, err := os.ReadDir(dir)
		require.NoError(t, err)
		assert.Empty(t, entries)
	}
}

func TestFailedDownloadWritesNothing(t *testing.T) {
	work, temp := t.TempDir(), t.TempDir()
	t.Setenv("GOMODCACHE", t.TempDir())
	t.Setenv("GOPROXY", "off")
	t.Setenv("TMPDIR", temp)
	code, out := cnikitInit(t, "plugin", "example.com/a", filepath.Join(work, "parent", "a"))
	assert.Equal(t, 1, code)
	assert.Regexp(t, `(?s)go mod tidy: .*GOPROXY=off.*nothing was written`, out)
	assertEmpty(t, work, temp)
}

func TestFolders(t *testing.T) {
	t.Chdir(t.TempDir())
	kept := map[string]string{"used/.env": "a", "file": "b", "repository/.git/HEAD": "c", "go.work": "go 1.25.0\n"}
	for file, content := range kept {
		require.NoError(t, writeFile(file, []byte(content)))
	}
	for dir, want := range map[string]string{"used": "already has .env", "file": "is a file", ".": "already has"} {
		code, out := cnikitInit(t, "plugin", "example.com/a", dir)
		assert.Equal(t, 1, code)
		assert.Regexp(t, want+".*name a new or empty folder", out)
	}
	assert.Equal(t, kept, filesIn(t, "."))

	code, out := cnikitInit(t, "plugin", "example.com/a/v3")
	require.Zero(t, code, out)
	assert.FileExists(t, "a/main.go")

	t.Chdir("repository")
	code, out = cnikitInit(t, "plugin", "example.com/a", ".")
	require.Zero(t, code, out)
	assert.FileExists(t, "main.go")
	assert.FileExists(t, ".git/HEAD")
}
