package agent_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
)

// patience is the time limit for events that take milliseconds on an idle machine, or a second
// until the next request to an API server.
const (
	patience = time.Minute
	step     = 10 * time.Millisecond // time between two looks
)

// These values are promises of the program.
const (
	exitOK, exitFailed, exitFindings = 0, 1, 2

	defaultHTTP   = "127.0.0.1:9655"
	defaultStatus = "/run/cnikit/status.json"
	portmapType   = "cnikit-portmap"
	loopbackType  = "loopback"
)

// report is the status file.
type report struct {
	Version              int
	Node, Reason, Device string
	Ready, Stale         bool
	PodCIDRs             []netip.Prefix
	MTU, Omitted         int
	Source, Warnings     []string
	Blockers, Notes      []string
	Problems             []overlay.Problem
	Targets              map[string]targetReport
	Features             map[string]any
}

type targetReport struct {
	Converged bool
	Failing   map[string]string
	Held      []string
}

// plugins returns the executables that the agent installs by default.
func plugins() []string { return []string{"cnikit-bridge", "cnikit-ipam", portmapType, "cnikit-ptp"} }

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// pluginOf returns the value of -plugin for a test.
func pluginOf(t *testing.T) string {
	if strings.HasPrefix(t.Name(), "TestWithPTP/") {
		return "ptp"
	}
	return "bridge"
}

// host is a namespace with an address on an underlay, and the directories of an agent.
type host struct {
	ns    *cnitest.Namespace
	dir   string
	run   string   // a directory below /run
	flags []string // flags of the command run, without the source
	agent *cnitest.Cmd
}

func newHost(t *testing.T) *host { return newHostOn(t, 1500) }

func newHostOn(t *testing.T, mtu int) *host {
	return joinHost(t, newUnderlay(t, mtu), "a", "192.0.2.1/24")
}

func newUnderlay(t *testing.T, mtu int) *cnitest.Underlay {
	cnitest.Need(t)
	cnitest.Need(t, "vxlan")
	wire, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = wire.Remove() })
	underlay, err := cnitest.NewUnderlay(wire, mtu)
	require.NoError(t, err)
	return underlay
}

// joinHost makes a node's host on a shared underlay.
func joinHost(t *testing.T, underlay *cnitest.Underlay, node, addr string) *host {
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	require.NoError(t, underlay.Join(t.Context(), ns, "eth0", netip.MustParsePrefix(addr)))
	h := &host{ns: ns, dir: t.TempDir(), run: newRunDir(t)}
	t.Cleanup(func() {
		for _, path := range h.locks(t) { // of killed agents
			require.NoError(t, os.Remove(path))
		}
	})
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
func newRunDir(t *testing.T) string {
	dir, err := os.MkdirTemp("/run", "cnikit-agent-test-")
	if own := os.Getenv("XDG_RUNTIME_DIR"); errors.Is(err, fs.ErrPermission) && strings.HasPrefix(own, "/run/") {
		dir, err = os.MkdirTemp(own, "cnikit-agent-test-")
	}
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, os.RemoveAll(dir)) })
	return dir
}

// locks returns the lock files of agents on the host.
func (h *host) locks(t *testing.T) []string {
	info, err := os.Stat(h.ns.Path())
	require.NoError(t, err)
	ns := info.Sys().(*syscall.Stat_t)
	paths, err := filepath.Glob(fmt.Sprintf("/run/cnikit/netns-%d-%d-agent-*.lock", ns.Dev, ns.Ino))
	require.NoError(t, err)
	return paths
}

func (h *host) statusFile() string { return filepath.Join(h.run, "status", "a.json") }

// logFile has a directory of its own: in a directory above a watched file, each line would wake the agent.
func (h *host) logFile() string { return h.path("log", "agent") }

func (h *host) conflist() string { return h.path("net.d", "10-cnikit.conflist") }

func (h *host) path(parts ...string) string {
	return filepath.Join(append([]string{h.dir}, parts...)...)
}

func (h *host) publish(t *testing.T, nodes ...overlay.Node) {
	require.NoError(t, file.Write(h.path("topology.json"), nodes))
}

// command prepares the program, with its output in the log.
func (h *host) command(t *testing.T, args ...string) *cnitest.Cmd {
	return h.logged(t, agentProgram(t), args...)
}

// logged is like command, for any program.
func (h *host) logged(t *testing.T, program string, args ...string) *cnitest.Cmd {
	cmd := h.ns.Command(context.WithoutCancel(t.Context()), program, args...)
	require.NoError(t, os.MkdirAll(filepath.Dir(h.logFile()), 0o700))
	log, err := os.OpenFile(h.logFile(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	require.NoError(t, err)
	t.Cleanup(func() { _ = log.Close() })
	cmd.Stdout, cmd.Stderr = log, log
	return cmd
}

func agentProgram(t *testing.T) string {
	return cnitest.Build(t, "github.com/cnikit/cnikit/examples/bridge-vxlan/cnikit-agent")
}

// uninstall runs the command uninstall with the host's directories, and returns its output.
func (h *host) uninstall(t *testing.T, flags ...string) (string, error) {
	args := append([]string{
		"uninstall", "-conf-dir", h.path("net.d"), "-status-file", h.statusFile(), "-bin-dir", h.path("bin"),
		"-data-dir", h.path("leases"),
	}, flags...)
	out, err := h.ns.Command(t.Context(), agentProgram(t), args...).CombinedOutput()
	return string(out), err
}

func (h *host) log() string {
	data, _ := os.ReadFile(h.logFile())
	return string(data)
}

// start starts the agent on the topology file.
func (h *host) start(t *testing.T, flags ...string) {
	h.startAgent(t, append([]string{"-topology", h.path("topology.json")}, flags...)...)
}

// startPatient starts an agent that holds deletes back, and waits for another agent, for longer than any test takes.
func (h *host) startPatient(t *testing.T) { h.start(t, "-hold-deletes=1h", "-lock-timeout=1h") }

// startOn starts the agent on an API server.
func (h *host) startOn(t *testing.T, api *apiServer, flags ...string) {
	h.startAgent(t, append([]string{"-source", "kube", "-kubeconfig", api.kubeconfig(t)}, flags...)...)
}

func (h *host) startAgent(t *testing.T, flags ...string) {
	h.launch(t, h.command(t, slices.Concat([]string{"run"}, h.flags, flags)...))
}

func (h *host) launch(t *testing.T, agent *cnitest.Cmd) {
	h.agent = agent
	require.NoError(t, agent.Start())
	t.Cleanup(func() {
		if agent.ProcessState == nil {
			_ = agent.Process.Kill()
			_ = agent.Wait()
		}
		if t.Failed() {
			t.Log(h.log())
		}
	})
}

// end ends the agent with SIGTERM, as an init system does.
func (h *host) end(t *testing.T) {
	require.NoError(t, h.agent.Process.Signal(syscall.SIGTERM))
	require.NoError(t, h.agent.Wait(), "exit code 0")
}

// kill ends the agent with SIGKILL.
func (h *host) kill(t *testing.T) {
	require.NoError(t, h.agent.Process.Kill())
	require.Error(t, h.agent.Wait())
}

// do runs a command in the host's namespace and returns its output.
func (h *host) do(t *testing.T, command string) string {
	t.Helper()
	words := strings.Fields(command)
	out, err := h.ns.Command(t.Context(), cnitest.Tool(t, words[0]), words[1:]...).CombinedOutput()
	require.NoError(t, err, "%s: %s", command, out)
	return string(out)
}

// state returns the state of the host as text, without the link-local addresses and their routes,
// because the kernel adds these with a delay.
func (h *host) state(t *testing.T) cnitest.State {
	t.Helper()
	state, err := h.ns.State()
	require.NoError(t, err)
	return slices.DeleteFunc(state, func(line string) bool {
		return strings.Contains(line, " fe80:") || strings.Contains(line, " ff00:")
	})
}

// status waits until the status file satisfies a condition.
func (h *host) status(t *testing.T, wanted func(report) bool) report {
	t.Helper()
	var r report
	require.Eventually(t, func() bool {
		data, err := os.ReadFile(h.statusFile())
		if err != nil {
			return false
		}
		r = report{}
		require.NoError(t, json.Unmarshal(data, &r), "the status file is never seen in part")
		return wanted(r)
	}, patience, 5*time.Millisecond, "status is %+v", &r)
	return r
}

func isReady(r report) bool  { return r.Ready }
func notReady(r report) bool { return !r.Ready }

func member(name, addr, cidr4, cidr6 string) overlay.Node {
	return overlay.Node{
		Name: name, UID: "uid-" + name, Created: time.Date(2025, 1, 1, 0, 0, 0, 0, time.UTC),
		PodCIDRs: []string{cidr4, cidr6}, Addresses: []string{addr},
	}
}

func nodeA() overlay.Node { return member("a", "192.0.2.1", "10.244.1.0/24", "fd00:1::/64") }
func nodeB() overlay.Node { return member("b", "192.0.2.2", "10.244.2.0/24", "fd00:2::/64") }

// routes waits until the host has the routes of some Pod CIDRs and lacks the routes of other Pod
// CIDRs.
func (h *host) routes(t *testing.T, present, absent []string) {
	t.Helper()
	var state cnitest.State
	has := func(cidr string) bool {
		return slices.ContainsFunc(state, func(line string) bool {
			return strings.HasPrefix(line, "route ") && strings.Contains(line, " "+cidr+" via ")
		})
	}
	require.Eventually(t, func() (ok bool) {
		var err error
		state, err = h.ns.State()
		require.NoError(t, err)
		return !slices.ContainsFunc(present, func(c string) bool { return !has(c) }) && !slices.ContainsFunc(absent, has)
	}, patience, 10*time.Millisecond, "present %v, absent %v in\n%s", present, absent, &state)
}

// raw writes a topology file in place, as an editor might.
func (h *host) raw(t *testing.T, content string) {
	require.NoError(t, install.WriteFile(h.path("topology.json"), install.File{Content: []byte(content)}))
}

// imageDir makes a directory with the plugins, as in an image. The paths may be links, because the
// agent installs the content.
func imageDir(t *testing.T) string {
	dir := t.TempDir()
	for _, name := range plugins() {
		require.NoError(t, os.Symlink(cnitest.Build(t, "../../examples/bridge-vxlan/cnikit-bridge"), filepath.Join(dir, name)))
	}
	return dir
}

// runtime returns a runtime for the host: it executes the installed plugins with the current
// conflist.
func (h *host) runtime(t *testing.T, fn func(chain.Runner, *chain.List) error) error {
	list, err := chain.LoadNetwork(h.path("net.d"), "cnikit")
	require.NoError(t, err)
	return fn(chain.Runner{
		Path: []string{h.path("bin")}, CacheDir: h.path("cache"), Executor: h.ns.Executor(cni.Exec{Stderr: t.Output()}),
	}, list)
}

// runtimeStatus returns the error of STATUS.
func (h *host) runtimeStatus(t *testing.T) error {
	return h.runtime(t, func(r chain.Runner, l *chain.List) error {
		return r.Status(context.WithoutCancel(t.Context()), l)
	})
}

// pod is a container on a host.
type pod struct {
	host *host
	ns   *cnitest.Namespace
	name string
	ips  []netip.Addr

	ports []map[string]any // ports of the host, in the format of runtimes
}

func (h *host) newPod(t *testing.T, name string) *pod {
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	return &pod{host: h, ns: ns, name: name}
}

func (p *pod) attachment() chain.Attachment {
	return chain.Attachment{
		ContainerID: p.name, NetNS: p.ns.Path(), IfName: "eth0", Capabilities: map[string]any{"portMappings": p.ports},
	}
}

func (p *pod) add(t *testing.T) error {
	return p.host.runtime(t, func(r chain.Runner, l *chain.List) error {
		result, err := r.Add(t.Context(), l, p.attachment())
		if err != nil {
			return err
		}
		p.ips = nil
		for _, ip := range result.IPs {
			p.ips = append(p.ips, ip.Address.Addr())
		}
		return nil
	})
}

func (p *pod) check(t *testing.T) error {
	return p.host.runtime(t, func(r chain.Runner, l *chain.List) error { return r.Check(t.Context(), l, p.attachment()) })
}

func (p *pod) del(t *testing.T) error {
	return p.host.runtime(t, func(r chain.Runner, l *chain.List) error { return r.Del(t.Context(), l, p.attachment()) })
}

// reach pings an address until it answers.
func (p *pod) reach(t *testing.T, to netip.Addr) {
	t.Helper()
	_, err := p.ns.Ping(t.Context(), cnitest.Ping{To: to})
	for began := time.Now(); err != nil && time.Since(began) < patience; {
		_, err = p.ns.Ping(t.Context(), cnitest.Ping{To: to})
	}
	require.NoError(t, err)
}

// requireCutOff pings an address and requires that it does not answer.
func (p *pod) requireCutOff(t *testing.T, to netip.Addr, why string) {
	t.Helper()
	_, err := p.ns.Ping(t.Context(), cnitest.Ping{To: to, Timeout: time.Second})
	require.ErrorIs(t, err, cnitest.ErrNoReply, why)
}

// leases returns the reserved addresses of the host.
func (h *host) leases(t *testing.T) []string {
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

// execute runs a command that does not need a host.
func execute(t *testing.T, args ...string) (code int, stdout, stderr string) {
	var out, errs strings.Builder
	cmd := exec.CommandContext(t.Context(), agentProgram(t), args...)
	cmd.Stdout, cmd.Stderr = &out, &errs
	_ = cmd.Run() // the exit code is -1 if it has not started
	return cmd.ProcessState.ExitCode(), out.String(), errs.String()
}

func readText(t *testing.T, path string) string {
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}
