package testenv_test

import (
	"errors"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// subject is the function that the child process of a test runs as a test: it reports
// how testenv ended it.
const subject = "CNIKIT_TESTENV_SUBJECT"

// TestSubject is not a test, but the child process of the others.
func TestSubject(t *testing.T) {
	switch os.Getenv(subject) {
	case "tool":
		testenv.Tool(t, "cnikit-no-such-tool")
	case "feature":
		testenv.Kernel(t, testenv.Feature("teleport"))
	case "netadmin":
		testenv.NetAdmin(t)
	case "root":
		testenv.Root(t)
	case "bpf":
		testenv.RealRoot(t)
	case "br_netfilter":
		testenv.BridgeNetfilter(t)
	case "too old":
		testenv.Probed(t, 99, 0, "teleporting", errors.ErrUnsupported)
	case "backport":
		testenv.Probed(t, 99, 0, "teleporting", nil)
	case "overdue":
		testenv.Probed(t, 2, 6, "teleporting", errors.ErrUnsupported)
	case "path":
		testenv.Need(t, "a file", os.Remove(filepath.Join(t.TempDir(), "absent")))
	case "known tool":
		t.Setenv("PATH", "")
		testenv.Tool(t, "llvm-strip")
	case "scale":
		testenv.Scale(t, 1)
	case "long":
		testenv.Long(t)
	case "guest":
		testenv.Guest(t)
	case "section":
		testenv.Section(t, "doc.go", "no such mark", "testenv")
	case "section without an end":
		testenv.Section(t, "doc.go", "Package", "no such mark")
	case "golden":
		testenv.GoldenSection(t, "doc.go", "// Package ", " ", "other")
	case "build":
		testenv.Build(t, "./no/such/package")
	default:
		return
	}
	t.Log("went on")
}

// run runs the subject with or without CI and returns how it ended.
func run(t *testing.T, ci, name string, through ...string) string {
	t.Helper()
	args := append(through, os.Args[0], "-test.run=^TestSubject$", "-test.v")
	child := exec.Command(args[0], args[1:]...)
	child.Env = append(os.Environ(), "CI="+ci, subject+"="+name, testenv.SkipsVariable+"=")
	out, err := child.CombinedOutput()
	if strings.Contains(string(out), "--- FAIL") {
		require.Error(t, err)
	}
	return string(out)
}

func TestUnmetNeeds(t *testing.T) {
	if runtime.GOOS == "linux" {
		testenv.NetAdmin(t)
	}
	for name, reason := range map[string]string{
		"tool":    `the executable "cnikit-no-such-tool"`,
		"feature": `kernel's teleport: no probe for feature "teleport"`,
	} {
		t.Run(name+"/skipped locally with the reason", func(t *testing.T) {
			for _, ci := range []string{"", "false"} {
				out := run(t, ci, name)
				assert.Contains(t, out, "--- SKIP: TestSubject")
				assert.Contains(t, out, reason)
				assert.NotContains(t, out, "went on")
			}
		})
		t.Run(name+"/failed in CI with the reason", func(t *testing.T) {
			out := run(t, "true", name)
			assert.Contains(t, out, "--- FAIL: TestSubject")
			assert.Contains(t, out, reason)
			assert.NotContains(t, out, "went on")
		})
	}
	t.Run("broken build/always failed", func(t *testing.T) {
		assert.Contains(t, run(t, "", "build"), "--- FAIL: TestSubject")
	})
}

func TestTheRunningKernelDecides(t *testing.T) {
	testenv.NetAdmin(t)
	t.Setenv("CNIKIT_GUEST", "")
	skips := filepath.Join(t.TempDir(), "skips")
	counted := []string{"env", testenv.SkipsVariable + "=" + skips}

	assert.Contains(t, run(t, "true", "too old", counted...), "--- SKIP: TestSubject")
	assert.Contains(t, run(t, "true", "backport", counted...), "went on")
	assert.Contains(t, run(t, "", "overdue", counted...), "--- FAIL: TestSubject")

	reasons, err := os.ReadFile(skips)
	require.NoError(t, err)
	assert.Equal(t, "Linux 99.0\tkernel\t\n", string(reasons))
}

func TestSummaryHasOneLineForEachReason(t *testing.T) {
	testenv.NetAdmin(t)
	skips := filepath.Join(t.TempDir(), "skips")
	for _, name := range []string{"path", "known tool", "path"} {
		run(t, "", name, "env", testenv.SkipsVariable+"="+skips)
	}

	out, err := exec.Command("sh", "-c", `../../../scripts/skips.sh userns <"$0"`, skips).CombinedOutput()
	require.NoError(t, err, "%s", out)
	assert.Regexp(t, `^.*: 3\n +2 need a file: .*make test.*\n +1 need .*llvm-strip.*apt-get install llvm &&.*\n$`,
		string(out))
}

// In a user namespace on Linux 7.4, only the machine's network namespace has the sysctls. A symbolic link to the
// statistics of an interface imitates that, because new namespaces lack the interface.
func TestBridgeNetfilterMustWorkInANewNamespace(t *testing.T) {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Veth)
	const imitate = `"$1" link add machine0 type veth peer name other0
		mount -t tmpfs none /proc/sys
		mkdir -p /proc/sys/net/bridge
		ln -s /proc/thread-self/net/dev_snmp6/$0 /proc/sys/net/bridge/bridge-nf-call-iptables
		shift
		exec "$@"`

	for link, advice := range map[string]string{
		"machine0": `: 1\n +1 need root on the host, for br_netfilter: .*make test\n$`,
		"absent0":  `: 1\n +1 need the module br_netfilter: .*modprobe br_netfilter`,
	} {
		skips := filepath.Join(t.TempDir(), "skips")
		out := run(t, "", "br_netfilter", "env", testenv.SkipsVariable+"="+skips,
			testenv.Tool(t, "unshare"), "--net", "--mount", "sh", "-ec", imitate, link, testenv.Tool(t, "ip"))
		assert.Contains(t, out, "--- SKIP: TestSubject")

		asUser := `id() { echo 1000; }; export -f id; ../../../scripts/skips.sh userns <"$0"`
		summary, err := exec.Command("bash", "-c", asUser, skips).CombinedOutput()
		require.NoError(t, err, "%s", summary)
		assert.Regexp(t, advice, string(summary))
		assert.Contains(t, string(summary), "sudo ")
	}
}

// Without rights the kernel tier is skipped, or fails in CI; -short always skips it.
func TestRights(t *testing.T) {
	testenv.SecondUser(t)
	testenv.RealRoot(t)
	nobody := []string{
		testenv.Tool(t, "setpriv"), "--reuid=65534", "--regid=65534", "--clear-groups",
		"--bounding-set=-all", "--no-new-privs",
	}
	for _, name := range []string{"netadmin", "root", "bpf"} {
		t.Run(name+"/met", func(t *testing.T) {
			assert.Contains(t, run(t, "true", name), "went on")
		})
		t.Run(name+"/skipped locally", func(t *testing.T) {
			out := run(t, "", name, nobody...)
			assert.Contains(t, out, "--- SKIP: TestSubject")
			assert.Contains(t, out, "the test needs root")
		})
		t.Run(name+"/failed in CI", func(t *testing.T) {
			assert.Contains(t, run(t, "true", name, nobody...), "--- FAIL: TestSubject")
		})
		t.Run(name+"/skipped with -short", func(t *testing.T) {
			out := run(t, "true", name, "env", "sh", "-c", `exec "$@" -test.short`, "sh")
			assert.Contains(t, out, "--- SKIP: TestSubject")
			assert.Contains(t, out, "-short")
		})
	}
	t.Run("root is not met in a user namespace without mounts", func(t *testing.T) {
		testenv.UserNamespaces(t)
		out := run(t, "", "root", testenv.Tool(t, "unshare"), "-rn")
		assert.Contains(t, out, "--- SKIP: TestSubject")
		assert.Contains(t, run(t, "", "netadmin", testenv.Tool(t, "unshare"), "-rn"), "went on")
	})
}

func TestKernelFeatures(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth, testenv.VXLAN)
	for _, f := range []testenv.Feature{testenv.Dummy, testenv.IPVLAN, testenv.MACVLAN, testenv.VLAN, testenv.VRF} {
		t.Run(string(f), func(t *testing.T) {
			if err := testenv.Probe(f); err != nil { // not every kernel has them
				require.ErrorIs(t, err, errors.ErrUnsupported)
			}
		})
	}
}

func TestTool(t *testing.T) {
	path := testenv.Tool(t, "go")
	assert.True(t, filepath.IsAbs(path), path)
	require.FileExists(t, path)
}

func TestBuild(t *testing.T) {
	path := testenv.Build(t, "./testdata/hello")
	out, err := exec.Command(path).Output()
	require.NoError(t, err)
	assert.Equal(t, "hello", string(out))
	info, err := os.Stat(path)
	require.NoError(t, err)
	assert.Equal(t, path, testenv.Build(t, "./testdata/hello"))
	t.Chdir("..")
	assert.Equal(t, path, testenv.Build(t, "./testenv/testdata/hello"), "the tests of a module share a program")
	assert.Equal(t, path, testenv.Build(t, "github.com/cnikit/cnikit/internal/test/testenv/testdata/hello"))
	again, err := os.Stat(path)
	require.NoError(t, err)
	assert.True(t, os.SameFile(info, again), "linked again though nothing changed")
}

// The tests of several packages boot guests at the same time, each with its own binary.
func TestBuildTestKeepsPackagesApart(t *testing.T) {
	var paths []string
	for range 2 {
		t.Chdir(t.TempDir())
		require.NoError(t, os.WriteFile("go.mod", []byte("module example.com/empty\n"), 0o600))
		require.NoError(t, os.WriteFile("empty_test.go", []byte("package empty\n"), 0o600))
		path := testenv.BuildTest(t)
		t.Cleanup(func() { _ = os.RemoveAll(filepath.Dir(path)) })
		paths = append(paths, path)
	}
	assert.NotEqual(t, paths[0], paths[1])
}

// TestBuildAtOnce checks that a process can run the executable while others build it.
func TestBuildAtOnce(t *testing.T) {
	testenv.Long(t)
	path := testenv.Build(t, "./testdata/hello")
	for range 3 {
		require.NoError(t, os.Remove(path))
		built := make([]os.FileInfo, 8)
		t.Run("a program", func(t *testing.T) {
			for i := range built {
				t.Run("", func(t *testing.T) {
					t.Parallel()
					out, err := exec.Command(testenv.Build(t, "./testdata/hello")).Output()
					require.NoError(t, err)
					assert.Equal(t, "hello", string(out))
					built[i], err = os.Stat(path)
					require.NoError(t, err)
				})
			}
		})
		for _, info := range built {
			require.NotNil(t, info)
			assert.True(t, os.SameFile(built[0], info), "it is built once")
		}
	}
}

func TestPeers(t *testing.T) {
	testenv.Long(t)
	dir := testenv.Peers(t, "github.com/containernetworking/plugins/plugins/main/loopback")
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, entries, 1)
	plugin := exec.Command(filepath.Join(dir, "loopback"))
	plugin.Env = []string{"CNI_COMMAND=VERSION"}
	plugin.Stdin = strings.NewReader(`{"cniVersion": "1.0.0"}`)
	out, err := plugin.Output()
	require.NoError(t, err)
	assert.Contains(t, string(out), "supportedVersions")
}

func TestScale(t *testing.T) {
	t.Setenv("CNIKIT_SCALE", "")
	require.Equal(t, 8, testenv.Scale(t, 8))
	t.Setenv("CNIKIT_SCALE", "20")
	require.Equal(t, 160, testenv.Scale(t, 8))
	t.Run("a mistake is not taken for 1", func(t *testing.T) {
		t.Setenv("CNIKIT_SCALE", "twenty")
		require.Contains(t, run(t, "", "scale"), `CNIKIT_SCALE="twenty": is not a number of at least 1`)
	})
}

func TestEverything(t *testing.T) {
	for _, tt := range []struct {
		ci, scale string
		want      bool
	}{{"", "", false}, {"false", "", false}, {"true", "", true}, {"", "1", true}, {"", "20", true}} {
		t.Setenv("CI", tt.ci)
		t.Setenv("CNIKIT_SCALE", tt.scale)
		assert.Equal(t, tt.want, testenv.Everything(t), "CI=%s CNIKIT_SCALE=%s", tt.ci, tt.scale)
	}
	t.Setenv("CNIKIT_SCALE", "")
	t.Setenv(testenv.NoGuestsVariable, "")
	assert.Contains(t, run(t, "", "guest"), "make guest", "guests belong to everything")
	assert.Contains(t, run(t, "", "long"), "--- SKIP")
	assert.Contains(t, run(t, "true", "long"), "went on")
}

var update = flag.Bool("update", false, "rewrite the golden files")

func TestGolden(t *testing.T) {
	file := filepath.Join(t.TempDir(), "golden")
	*update = true
	testenv.Golden(t, file, "a old b")
	testenv.GoldenSection(t, file, "a ", " b", "new")
	*update = false
	testenv.Golden(t, file, "a new b")
	assert.Contains(t, run(t, "", "golden"), "doc.go differs")
}

func TestSection(t *testing.T) {
	document := filepath.Join(t.TempDir(), "document")
	require.NoError(t, os.WriteFile(document, []byte("before\n<a>\nold\n<b>\nafter <b>\n"), 0o644))
	text, replace := testenv.Section(t, document, "<a>\n", "<b>")
	assert.Equal(t, "old\n", text)
	replace("new\n")
	content, err := os.ReadFile(document)
	require.NoError(t, err)
	assert.Equal(t, "before\n<a>\nnew\n<b>\nafter <b>\n", string(content))
	for _, name := range []string{"section", "section without an end"} {
		assert.Contains(t, run(t, "", name), "doc.go has no section between the marks; add", name)
	}
}

// Under sudo, the home directory belongs to another user, and may be closed to everyone else.
func TestOwnUserKeepsAccessToOtherUsersFiles(t *testing.T) {
	const variable = "CNIKIT_TESTENV_HOME"
	if os.Getenv(variable) == "" {
		testenv.SecondUser(t)
		home := filepath.Join(t.TempDir(), "home")
		require.NoError(t, os.Mkdir(home, 0o750))
		require.NoError(t, os.Chown(home, 1001, 1001))
		t.Setenv(variable, home)
	}

	if testenv.OwnUser(t) {
		require.NoError(t, os.Mkdir(filepath.Join(os.Getenv(variable), "cache"), 0o700))
	}
}
