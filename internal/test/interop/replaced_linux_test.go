package interop_test

import (
	"bytes"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// replaced are the suites of the plugins that this project replaces, with the specs that cannot pass.
var replaced = []struct {
	pkg        string
	passed     int               // minimum number of specs that pass, also in a short run without VLAN filtering
	exceptions map[string]string // the differences, by a regular expression for the names
}{
	{"plugins/main/ptp", 16, nil},
	{"plugins/main/bridge", 60, map[string]string{
		`\[0\.[12]\.0\] .*(\(3\)|l2 bridge|veth peer)`: "they compare the words of an error",
		`checks ip release in case of error`:           "it sets a variable inside the reference plugin",
		`ipMasqBackend|mac spoof-check`:                "the container's namespace is the plugin's own, which is refused",
		`set the container veth peer state down`:       "it wants an IPv6 address on a bridge without a carrier",
	}},
}

// needsVLANs matches the specs that fail on a kernel without VLAN filtering, with any plugin.
var needsVLANs = regexp.MustCompile(`(?i)vlan`)

// TestReplacedPlugins runs the reference repository's suites of plugins with the executables of this project:
// the functions that a suite calls execute them.
func TestReplacedPlugins(t *testing.T) {
	testenv.Root(t)
	testenv.Tool(t, "ping")
	b := newReplaced(t)
	for _, r := range replaced {
		t.Run(filepath.Base(r.pkg), func(t *testing.T) {
			s := suite{pkg: r.pkg}
			report := b.run(t, "ours", s, nil)
			var elsewhere []string
			for _, name := range report.failed() {
				excepted := false
				for pattern := range r.exceptions {
					excepted = excepted || regexp.MustCompile(pattern).MatchString(name)
				}
				switch {
				case excepted:
				case needsVLANs.MatchString(name):
					t.Logf("fails, and may need VLAN filtering: %s\n%s", name, report[name].Failure.Message)
					elsewhere = append(elsewhere, name)
				default:
					assert.Fail(t, name, report[name].Failure.Message)
				}
			}
			passed := len(report) - len(report.failed())
			t.Logf("%d of %d specs pass", passed, len(report))
			assert.GreaterOrEqual(t, passed, r.passed, "specs that pass")
			if len(elsewhere) > 0 && testenv.Scale(t, 1) > 1 {
				b.passInGuest(t, s, elsewhere)
			}
		})
	}
}

// TestReplacedPortmap runs the specs that execute portmap, only with the executables of this project.
// The other specs call functions of the reference plugin. The search for a chain of iptables is removed from the specs,
// because this project's plugin does not have one.
func TestReplacedPortmap(t *testing.T) {
	testenv.Root(t)
	testenv.Tool(t, "iptables") // the specs set a policy with it
	b := bench{dir: t.TempDir(), binaries: cacheDir(t, "portmap")}
	module := copyModule(t, b)
	file := filepath.Join(module, "plugins/meta/portmap/portmap_integ_test.go")
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	chain := regexp.MustCompile(`_, err = ipt.List\("nat", dnatChainName\)\n\s*Expect\(err\).*\n`)
	require.Len(t, chain.FindAll(text, -1), 2)
	text = chain.ReplaceAll(text, []byte("_, _ = ipt, dnatChainName\n"))
	require.NoError(t, os.Remove(file))
	require.NoError(t, os.WriteFile(file, text, 0o600))
	command(t, "go", "test", "-C", module, "-c", "-trimpath", "-o", b.binaries+"/", "./plugins/meta/portmap")

	var names []string
	for _, version := range []string{"0.3.0", "0.3.1", "0.4.0", "1.0.0"} {
		for _, spec := range []string{
			"TCP port on ipv4", "UDP port on ipv4 and keep working after creating a second container with the same HostPort",
		} {
			names = append(names,
				"portmap integration tests Creating an interface in a namespace with the ptp plugin ["+version+"] forwards a "+spec)
		}
	}
	report := b.run(t, "ours", suite{pkg: "plugins/meta/portmap"}, names)
	for _, name := range names {
		assert.True(t, report[name].passed(), "%s: %s", name, report[name].Failure.Message)
	}
}

// copyModule copies the reference repository, and this project's executables beside it.
func copyModule(t *testing.T, b bench) (module string) {
	t.Helper()
	module = filepath.Join(b.dir, "module")
	source := command(t, "go", "list", "-m", "-f", "{{.Dir}}", "github.com/containernetworking/plugins")
	require.NoError(t, os.CopyFS(module, os.DirFS(source)))
	require.NoError(t, os.Mkdir(filepath.Join(module, "bin"), 0o755))
	require.NoError(t, os.CopyFS(filepath.Join(b.dir, "ours"), os.DirFS(buildOurs(t))))
	return module
}

func newReplaced(t *testing.T) bench {
	b := bench{dir: t.TempDir(), binaries: cacheDir(t, "replaced")}
	module := copyModule(t, b)
	replacement, err := os.ReadFile("testdata/replacement.go.txt")
	require.NoError(t, err)
	tests := []string{"test", "-C", module, "-c", "-trimpath", "-o", b.binaries + "/"}
	for _, r := range replaced {
		dir := filepath.Join(module, r.pkg)
		program := filepath.Join(dir, filepath.Base(r.pkg)+".go")
		text, err := os.ReadFile(program)
		require.NoError(t, err)
		text = regexp.MustCompile(`(?m)^func cmd(\w+)\(args `).ReplaceAll(text, []byte("func reference$1(args "))
		require.NoError(t, os.Remove(program)) // it is read-only
		require.NoError(t, os.WriteFile(program, text, 0o600))
		require.NoError(t, os.WriteFile(filepath.Join(dir, "replacement.go"),
			bytes.ReplaceAll(replacement, []byte("PLUGIN"), []byte(filepath.Base(r.pkg))), 0o600))
		tests = append(tests, "./"+r.pkg)
	}
	command(t, "go", tests...)
	return b
}
