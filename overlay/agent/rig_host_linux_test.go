package agent_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/flock"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
)

// patience is the time limit for events that take milliseconds on an idle machine, or a second
// until the next request to an API server.
const (
	patience = time.Minute
	step     = 10 * time.Millisecond // time between two polls
)

const example = "../../examples/bridge-vxlan/"

// These values are promises of the program.
const (
	exitOK, exitFailed, exitFindings = 0, 1, 2

	defaultHTTP   = "127.0.0.1:9655"
	defaultStatus = "/run/cnikit/status.json"
	portmapType   = "cnikit-portmap"
	loopbackType  = "loopback"
)

// plugins returns the executables that the agent installs by default.
func plugins() []string { return []string{"cnikit-bridge", "cnikit-ipam", portmapType, "cnikit-ptp"} }

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// pluginOf returns the value of -plugin for a test.
func pluginOf(t testing.TB) string {
	if strings.HasPrefix(t.Name(), "TestWithPTP/") {
		return "ptp"
	}
	return "bridge"
}

// host is a node with the directories of an agent. Unlike the nodes of package overlaytest, it shares the test's
// mounts and gives its paths as flags, so that tests can use the machine's locks and make mounts of their own.
type host struct {
	node  *rig.Node
	ns    *cnitest.Namespace
	dir   string
	run   string   // a directory below /run
	flags []string // flags of the command run, without the source
	agent *rig.Process

	userspaceWireGuard bool
	sysAdmin           bool // the agent may enter pods
}

// newHost returns the host of node a. It has a topology file if there are nodes.
func newHost(t testing.TB, nodes ...overlay.Node) *host {
	h := newHostOn(t, 1500)
	if len(nodes) > 0 {
		h.publish(t, nodes...)
	}
	return h
}

// newPair returns the hosts of the nodes a and b, with IPv4 only.
func newPair(t testing.TB) (a, b *host) {
	underlay := newUnderlay(t, 1500)
	return joinHost(t, underlay, "a", "192.0.2.1/24"), joinHost(t, underlay, "b", "192.0.2.2/24")
}

func newHostOn(t testing.TB, mtu int) *host {
	return joinHost(t, newUnderlay(t, mtu), "a", "192.0.2.1/24")
}

func newUnderlay(t testing.TB, mtu int) *cnitest.Underlay {
	cnitest.Need(t, "vxlan")
	underlay, _ := rig.NewUnderlay(t, mtu)
	return underlay
}

// joinHost makes a node's host on a shared underlay.
func joinHost(t testing.TB, underlay *cnitest.Underlay, node string, addrs ...string) *host {
	if pluginOf(t) == "bridge" { // without the module, such a node is rightly never healthy
		testenv.BridgeNetfilter(t)
	}

	n := rig.NewNode(t, underlay, addrs...)
	h := &host{node: n, ns: n.NS, dir: n.Dir, run: newRunDir(t)}

	// A killed agent leaves its lock file, and the kernel reuses the inode by which the file names the namespace.
	removeLocks := func() {
		for _, path := range h.lockFiles(t) {
			require.NoError(t, os.RemoveAll(path))
		}
	}
	removeLocks()
	t.Cleanup(removeLocks)

	h.flags = []string{
		"-node", node, "-conf-dir", h.path("net.d"), "-data-dir", h.path("leases"),
		"-status-file", h.statusFile(), "-resync", "-1s",
	}
	if pluginOf(t) == "ptp" {
		h.flags = append(h.flags, "-plugin=ptp")
	}
	return h
}

// newRunDir makes a directory in which plugins accept a status file. In a user namespace the test
// can write only to the user's own directory.
func newRunDir(t testing.TB) string {
	dir, err := os.MkdirTemp("/run", "cnikit-agent-test-")
	if own := os.Getenv("XDG_RUNTIME_DIR"); errors.Is(err, fs.ErrPermission) && strings.HasPrefix(own, "/run/") {
		dir, err = os.MkdirTemp(own, "cnikit-agent-test-")
	}
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, os.RemoveAll(dir)) })
	return dir
}

// lockFiles returns the lock files of agents on the host.
func (h *host) lockFiles(t testing.TB) []string {
	info, err := os.Stat(h.ns.Path())
	require.NoError(t, err)
	ns := info.Sys().(*syscall.Stat_t)
	paths, err := filepath.Glob(fmt.Sprintf("/run/cnikit/netns-%d-%d-agent-*.lock", ns.Dev, ns.Ino))
	require.NoError(t, err)
	return paths
}

func (h *host) statusFile() string { return filepath.Join(h.run, "status", "a.json") }

func (h *host) conflist() string { return h.path("net.d", "10-cnikit.conflist") }

// path returns a path below the host's directory.
func (h *host) path(parts ...string) string {
	return filepath.Join(append([]string{h.dir}, parts...)...)
}

// publish writes the topology file.
func (h *host) publish(t testing.TB, nodes ...overlay.Node) {
	require.NoError(t, file.Write(h.path("topology.json"), nodes))
}

func (h *host) log() string { return contentOf(h.node.LogFile)() }

// start starts the agent on the topology file.
func (h *host) start(t testing.TB, flags ...string) {
	h.startAgent(t, append([]string{"-topology", h.path("topology.json")}, flags...)...)
}

// startReady is like start, and waits until the node is ready.
func (h *host) startReady(t testing.TB, flags ...string) {
	t.Helper()
	h.start(t, flags...)
	h.awaitStatus(t, isReady)
}

// pluginFlags returns the flags with which the agent installs the plugins, and further flags.
func (h *host) pluginFlags(t testing.TB, flags ...string) []string {
	return slices.Concat([]string{"-bin-dir", h.path("bin"), "-executables", imageDir(t)}, flags)
}

// startWithLongTimeouts starts an agent that holds deletes back, and waits for another agent, for longer
// than any test takes.
func (h *host) startWithLongTimeouts(t testing.TB) {
	h.start(t, "-hold-deletes=1h", "-lock-timeout=1h")
}

// startOn starts the agent on an API server.
func (h *host) startOn(t testing.TB, api *apiServer, flags ...string) {
	h.startAgent(t, append([]string{"-source", "kube", "-kubeconfig", api.endpoint.Kubeconfig()}, flags...)...)
}

func (h *host) startAgent(t testing.TB, flags ...string) {
	command := h.confine(t, slices.Concat([]string{"run"}, h.flags, flags))
	h.launch(t, h.node.Logged(t, command[0], command[1:]...))
}

func (h *host) launch(t testing.TB, agent *cnitest.Cmd) { h.agent = h.node.Launch(t, agent) }

func (h *host) stop(t testing.TB) { h.agent.Stop(t) }

func (h *host) kill(t testing.TB) { h.agent.Kill(t) }

// state returns the state of the host as text, without the link-local addresses and their routes,
// because the kernel adds these with a delay.
func (h *host) state(t testing.TB) cnitest.State {
	t.Helper()
	state, err := h.ns.State()
	require.NoError(t, err)
	return slices.DeleteFunc(state, func(line string) bool {
		return strings.Contains(line, " fe80:") || strings.Contains(line, " ff00:")
	})
}

func newNode(name, addr, cidr4, cidr6 string) overlay.Node {
	return overlay.Node{
		Name: name, UID: "uid-" + name, Created: time.Date(2025, 1, 1, 0, 0, 0, 0, time.UTC),
		PodCIDRs: []string{cidr4, cidr6}, Addresses: []string{addr},
	}
}

func nodeA() overlay.Node { return newNode("a", "192.0.2.1", "10.244.1.0/24", "fd00:1::/64") }
func nodeB() overlay.Node { return newNode("b", "192.0.2.2", "10.244.2.0/24", "fd00:2::/64") }

// publishText writes a topology file in place, as an editor might.
func (h *host) publishText(t testing.TB, content string) {
	require.NoError(t, install.WriteFile(h.path("topology.json"), install.File{Content: []byte(content)}))
}

// imageDir makes a directory with the plugins, as in an image. The paths may be links, because the
// agent installs the content.
func imageDir(t testing.TB) string {
	dir, program := t.TempDir(), cnitest.Build(t, example+"cnikit-bridge")
	for _, name := range plugins() {
		require.NoError(t, os.Symlink(program, filepath.Join(dir, name)))
	}
	return dir
}

// callPlugins acts as the container runtime: fn gets a runner for the installed plugins, and the current conflist.
func (h *host) callPlugins(t testing.TB, fn func(chain.Runner, *chain.List) error) error {
	list, err := chain.LoadNetwork(h.path("net.d"), "cnikit")
	require.NoError(t, err)
	return fn(h.node.Runner(t, h.path("bin"), h.path("cache")), list)
}

// runtimeStatus returns the error of STATUS.
func (h *host) runtimeStatus(t testing.TB) error {
	return h.callPlugins(t, func(r chain.Runner, l *chain.List) error {
		return r.Status(context.WithoutCancel(t.Context()), l)
	})
}

// leases returns the reserved addresses of the host.
func (h *host) leases(t testing.TB) []string {
	entries, err := os.ReadDir(h.path("leases", "cnikit"))
	require.NoError(t, err)
	var taken []string
	for _, e := range entries {
		if _, err := netip.ParseAddr(e.Name()); err == nil {
			taken = append(taken, e.Name())
		}
	}
	return taken
}

func readText(t testing.TB, path string) string {
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

// put writes a file below the host's directory.
func (h *host) put(t testing.TB, path, content string) {
	require.NoError(t, os.MkdirAll(filepath.Dir(h.path(path)), 0o755))
	require.NoError(t, os.WriteFile(h.path(path), []byte(content), 0o600))
}

// putLease writes a lease under the lock, as host-local does. Otherwise the agent could index the file while it is
// still empty, and a DEL would not find its owner for ten seconds.
func (h *host) putLease(t testing.TB, network, ip, owner string) {
	dir := filepath.Join("leases", network)
	h.put(t, filepath.Join(dir, "lock"), "")
	lock, err := flock.Lock(t.Context(), step, func() (*os.File, error) { return os.Open(h.path(dir, "lock")) })
	require.NoError(t, err)
	defer flock.Unlock(lock)

	h.put(t, filepath.Join(dir, ip), owner)
}

// replaceExecutable acts as a foreign installer. It does not take the directory's lock, so the agent would delete a
// temporary file of install.WriteFile as a leftover.
func (h *host) replaceExecutable(t testing.TB, name, content string, mode os.FileMode) {
	require.NoError(t, disk.Replace(h.path("bin", name), ".foreign-*", []byte(content), mode))
}

func (h *host) putConflist(t testing.TB, content string) {
	require.NoError(t, install.WriteFile(h.conflist(), install.File{Content: []byte(content)}))
}

// restart replaces the agent, and waits until the new one has nothing left to do.
func (h *host) restart(t testing.TB, flags ...string) report {
	t.Helper()
	h.kill(t)
	require.NoError(t, os.Remove(h.statusFile()))
	h.start(t, flags...)
	return h.awaitStatus(t, isSettled)
}
