package interop_test

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// nodeOf has the name of the test for which a process is a node.
const nodeOf = "CNIKIT_TEST_NODE_OF"

// onNode reports whether the process is a node of the test's own: in another network
// namespace than the machine, and with empty /run, /etc/cni and /var/lib. Otherwise it runs
// the test on such a node, and the caller must return. Runtimes' libraries need this, because
// they start plugins from any thread and use these directories.
func onNode(t *testing.T) bool {
	t.Helper()
	if os.Getenv(nodeOf) == t.Name() {
		return true
	}
	testenv.Root(t)
	const prepare = `set -e
ip link set lo up
mkdir -p /etc/cni
for dir in /run /etc/cni /var/lib; do mount -t tmpfs tmpfs "$dir"; done
exec "$@"`
	args := []string{
		"-mn", "--propagation", "private", "sh", "-c", prepare, "sh", os.Args[0], "-test.v", "-test.parallel=8",
		"-test.run=^" + t.Name() + "$" + subtests(),
	}
	node := exec.CommandContext(t.Context(), testenv.Tool(t, "unshare"), args...)
	node.Env = append(os.Environ(), nodeOf+"="+t.Name())
	out, err := node.CombinedOutput()
	require.NoError(t, err, "on a node:\n%s", out)
	t.Logf("on a node:\n%s", out)
	return false
}

// subtests returns the part of the flag -run that selects subtests.
func subtests() string {
	_, pattern, found := strings.Cut(flag.Lookup("test.run").Value.String(), "/")
	if !found {
		return ""
	}
	return "/" + pattern
}

// executables returns two directories with plugins: all plugins of the reference repository,
// and the same with this project's plugins in their places.
func executables(t *testing.T) (reference, ours string) {
	t.Helper()
	peers := testenv.Peers(t, referencePlugins()...)
	reference, ours = t.TempDir(), t.TempDir()
	for _, dir := range []string{reference, ours} {
		require.NoError(t, os.CopyFS(dir, os.DirFS(peers)))
	}
	built := buildOurs(t)
	for _, name := range []string{"bridge", "host-local"} {
		require.NoError(t, os.Remove(filepath.Join(ours, name)))
		require.NoError(t, os.Symlink(filepath.Join(built, name), filepath.Join(ours, name)))
	}
	return reference, ours
}

func referencePlugins() []string {
	var pkgs []string
	for _, p := range []string{
		"ipam/host-local", "ipam/static", "main/bridge", "main/loopback", "main/ptp",
		"meta/bandwidth", "meta/firewall", "meta/portmap", "meta/tuning",
	} {
		pkgs = append(pkgs, "github.com/containernetworking/plugins/plugins/"+p)
	}
	return pkgs
}
