package agent_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
)

// This is the rig of the node_*_test.go files. A host is a network namespace with a temporary directory, in which a
// test runs the real cnikit-agent of examples/bridge-vxlan. Everything is removed when the test ends, and a failed
// test prints the agent's log.
//
// To test a finding, copy the model test below into the node_ file of its topic, or if in doubt into
// node_findings_linux_test.go. Run it as root; the first run also builds the agent, which can take minutes:
//
//	go test ./overlay/agent -v -run TestAConflictingRouteIsReported
//
// If it is skipped, the output says what the machine lacks; most tests need br_netfilter. A test that waits for a
// timer or needs a cluster starts with long(t) instead of t.Parallel(), and then runs only with CNIKIT_SCALE=1.
//
// # Set up
//
// newHost returns the host of node a, with 192.0.2.1/24 on eth0, MTU 1500 and no default route. Its arguments are the
// nodes in the topology file. nodeA has the Pod CIDRs 10.244.1.0/24 and fd00:1::/64. nodeB has 192.0.2.2,
// 10.244.2.0/24 and fd00:2::/64, and needs no host. The tunnel is cnikit.5000, and the first pod creates cni0.
//
//	h.startReady(t, flags...)                  // start the agent; h.start doesn't wait until the node is ready
//	h.startReady(t, h.pluginFlags(t)...)       // also install the plugins, which h.addPod(t, "web") needs
//	h.startOn(t, newAPIServer(t, h, nodeA()))  // read the nodes from a fake Kubernetes API
//	c := newCluster(t, 2).start(t)             // c.hosts have agents, and c.pods reach each other
//
// # Cause a fault
//
//	h.do(t, "ip link set eth0 down")       // run a command on the host, without a shell
//	h.put(t, "net.d/05-other.conf", "{}")  // write the file h.path(...); the agent uses net.d, bin and leases
//	h.publish(t, nodeA())                  // replace the topology
//
// The periodic resync is off, so that it cannot hide a missed event. If the agent doesn't notice your fault, it may
// get no event for it: start it with "-resync=50ms".
//
// # Expect a finding
//
// Start with only a Code from internal/codes, because an omitted field matches anything. A temporary t.Fail() prints
// the agent's log, with the finding's level and text. Then add its Subject, or values that its Text must contain, but
// no sentences: TestWording covers those.
//
//	h.awaitFinding(t, f), h.awaitNoFinding(t, f)        // a warning or advisory, while the node is ready
//	h.awaitOnlyFindings(t, f, g), h.awaitNoFindings(t)  // the complete list of these
//	h.awaitNote(t, f), h.awaitNoNote(t, f)              // a note
//	h.awaitBlocker(t, f)                                // it stops a rollout
//	h.awaitNotReady(t, f)                               // it is why the node is not ready
//	h.awaitStatus(t, func(r report) bool { ... })       // anything else in the status file
//
// Each of these polls for up to a minute, and then prints the status with all findings. Tests need not sleep.
//
// # More helpers
//
// A helper stays beside its test until a second file needs it. Then it moves to rig_TOPIC_linux_test.go:
//
//	host       create a host; start, stop and restart its agent
//	status     findings, the status file and the results of check
//	await      wait for files, log lines, routes and the output of commands
//	command    run the agent's commands and other programs; fetch metrics and probes
//	kernel     read and change the host's links, sysctls and rules
//	plugins    executables, conflist templates and leases
//	pod        add, check and delete pods; ping
//	cluster    nodes, and several hosts on one link
//	api        the fake Kubernetes API
//	traffic    TCP streams, echo servers and packet capture
//	matrix     the clients and servers of TestTraffic
//	release    this release and the last one
//	policy     a node with NetworkPolicies
//	extension  eBPF extensions and foreign programs
//	wireguard  clusters that encrypt, and their keys
//	flannel    clusters that migrate from flannel
//	custom     a separate rig in package agent, for tests with their own backend or feature

// This is the model for a test of a finding.
func TestAConflictingRouteIsReported(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	h.startReady(t)
	h.awaitNoFindings(t)

	// Another program takes over half of node b's Pod CIDR.
	h.do(t, "ip route add 10.244.2.0/25 dev eth0")
	conflict := finding{Code: codes.ConflictingRoute, Subject: "10.244.2.0/25", Text: []string{"eth0"}}
	h.awaitFinding(t, conflict)

	// The check command reports it too, under the topic "routes".
	h.awaitSocket(t)
	h.check(t, exitFindings).require(t, "fail", "routes", conflict)

	// The finding goes away with its cause.
	h.do(t, "ip route del 10.244.2.0/25")
	h.awaitNoFinding(t, conflict)
}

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

	defaultHTTP    = "127.0.0.1:9655"
	defaultStatus  = "/run/cnikit/status.json"
	portmapType    = "cnikit-portmap"
	combinedBridge = "cnikit-portmap-bridge"
	combinedPTP    = "cnikit-portmap-ptp"
	loopbackType   = "loopback"
)

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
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
	// Without it, every node warns that host ports are ignored.
	cnitest.Need(t, "nft_fib")
	if pluginOf(t) == "bridge" { // without the module, such a node is rightly never healthy
		testenv.BridgeNetfilter(t)
	}

	n := rig.NewNode(t, underlay, addrs...)
	h := &host{node: n, ns: n.NS, dir: n.Dir, run: testenv.RunDir(t)}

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

// startWithLongTimeouts starts an agent that holds deletes back, and waits for another agent, for longer
// than any test takes.
func (h *host) startWithLongTimeouts(t testing.TB) {
	h.start(t, "-hold-deletes=1h", "-lock-timeout=1h")
}

// startOn starts the agent on an API server. It enforces policies only if the flags have -network-policy.
func (h *host) startOn(t testing.TB, api *apiServer, flags ...string) {
	h.startWithDefaultsOn(t, api, append([]string{"-network-policy=false"}, flags...)...)
}

// startWithDefaultsOn starts the agent on an API server, and leaves the policy flags at their defaults.
func (h *host) startWithDefaultsOn(t testing.TB, api *apiServer, flags ...string) {
	h.startAgent(t, append([]string{"-source", "kube", "-kubeconfig", api.endpoint.Kubeconfig()}, flags...)...)
}

func (h *host) startAgent(t testing.TB, flags ...string) {
	command := h.confine(t, slices.Concat([]string{"run"}, h.flags, flags))
	h.launch(t, h.node.Logged(t, command[0], command[1:]...))
}

func (h *host) launch(t testing.TB, agent *cnitest.Cmd) { h.agent = h.node.Launch(t, agent) }

func (h *host) stop(t testing.TB) { h.agent.Stop(t) }

func (h *host) kill(t testing.TB) { h.agent.Kill(t) }

// publishText writes a topology file in place, as an editor might.
func (h *host) publishText(t testing.TB, content string) {
	require.NoError(t, install.WriteFile(h.path("topology.json"), install.File{Content: []byte(content)}))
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

// restart replaces the agent, and waits until the new one has nothing left to do.
func (h *host) restart(t testing.TB, flags ...string) report {
	t.Helper()
	h.kill(t)
	require.NoError(t, os.Remove(h.statusFile()))
	h.start(t, flags...)
	return h.awaitStatus(t, isSettled)
}

// replace starts another agent as a rollout does, which leaves the status file.
func (h *host) replace(t *testing.T, flags ...string) {
	h.stop(t)
	h.start(t, flags...)
}

// long declares a parallel test that only complete runs include.
func long(t *testing.T) {
	cnitest.Need(t)
	testenv.Long(t)
	t.Parallel()
}

// firstOrAll returns the first case, or all cases in a complete run.
func firstOrAll[T any](t *testing.T, cases []T) []T {
	if cnitest.Everything(t) {
		return cases
	}
	return cases[:1]
}
