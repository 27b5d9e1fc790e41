package agent_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// capture runs a program on the host, and returns its output and exit code.
func (h *host) capture(t testing.TB, program string, args ...string) (string, int) {
	cmd := h.ns.Command(t.Context(), program, args...)
	out, _ := cmd.CombinedOutput() // the exit code is -1 if it has not started
	return string(out), cmd.ProcessState.ExitCode()
}

// runProgram runs cnikit-agent, requires an exit code, and returns the output.
func (h *host) runProgram(t testing.TB, want int, args ...string) string {
	t.Helper()
	command := h.confine(t, args)
	out, code := h.capture(t, command[0], command[1:]...)
	require.Equal(t, want, code, out)
	return out
}

// runCommand is like runProgram, for a command that takes the host's status file.
func (h *host) runCommand(t testing.TB, code int, name string, flags ...string) string {
	t.Helper()
	return h.runProgram(t, code, append([]string{name, "-status-file", h.statusFile()}, flags...)...)
}

func (h *host) install(t testing.TB, code int, flags ...string) string {
	t.Helper()
	return h.runProgram(t, code, append([]string{"install", "-bin-dir", h.path("bin")}, flags...)...)
}

func (h *host) installConflist(t testing.TB, flags ...string) {
	t.Helper()
	h.install(t, exitOK, append([]string{"-conf-dir", h.path("net.d")}, flags...)...)
}

func (h *host) uninstall(t testing.TB, code int, flags ...string) string {
	t.Helper()
	dirs := []string{"-conf-dir", h.path("net.d"), "-bin-dir", h.path("bin"), "-data-dir", h.path("leases")}
	return h.runCommand(t, code, "uninstall", append(dirs, flags...)...)
}

// fileFlags returns the flags of an agent on the topology file, and further flags.
func (h *host) fileFlags(flags ...string) []string {
	return slices.Concat(h.flags, []string{"-topology", h.path("topology.json")}, flags)
}

// execute runs a command that does not need a host.
func execute(t testing.TB, args ...string) (code int, stdout, stderr string) {
	var out, errs strings.Builder
	cmd := exec.CommandContext(t.Context(), agentProgram(t), args...)
	cmd.Stdout, cmd.Stderr = &out, &errs
	_ = cmd.Run() // the exit code is -1 if it has not started
	return cmd.ProcessState.ExitCode(), out.String(), errs.String()
}

// prepare returns a command for cnikit-agent that has not started yet. Its output goes to the log.
func (h *host) prepare(t testing.TB, args ...string) *cnitest.Cmd {
	return h.node.Logged(t, agentProgram(t), args...)
}

func agentProgram(t testing.TB) string {
	return testenv.BuildLikeTest(t, "github.com/cnikit/cnikit/examples/bridge-vxlan/cnikit-agent")
}

// confine returns a command line that runs the program with the chart's capabilities. Like the chart, it allows more
// only for the flags that need them, or for the value namespaces.
func (h *host) confine(t testing.TB, args []string) []string {
	command := append([]string{agentProgram(t)}, args...)
	needsMore := regexp.MustCompile(
		`^gc$|^-(extensions|gc-interval|check|also-receive|interrupt-traffic|flannel|mtu|minimum-mtu|underlay-)`)
	if slices.ContainsFunc(args, needsMore.MatchString) {
		h.sysAdmin = true // the chart keeps it too, until the image changes
	}
	if h.sysAdmin {
		return command
	}

	const capabilities = "--bounding-set=-all,+net_admin,+net_raw,+dac_override"
	return append([]string{cnitest.Tool(t, "setpriv"), "--inh-caps=-all", capabilities}, command...)
}

// prepareInMounts is like prepare, but the program runs in a mount namespace of its own, after a script.
func (h *host) prepareInMounts(t testing.TB, script string, args ...string) *cnitest.Cmd {
	return h.node.Logged(t, cnitest.Tool(t, "unshare"),
		append([]string{"--mount", "sh", "-ec", script + `; exec "$@"`, "sh", agentProgram(t)}, args...)...)
}

// startInMounts is start in a mount namespace of its own.
func (h *host) startInMounts(t testing.TB, script string, flags ...string) {
	h.launch(t, h.prepareInMounts(t, script,
		slices.Concat([]string{"run", "-topology", h.path("topology.json")}, h.flags, flags)...))
}

// fetch returns the status and the body of a page, or the error, as one text.
func fetch(transport *http.Transport, path string) string {
	answer, err := (&http.Client{Transport: transport, Timeout: patience}).Get("http://" + defaultHTTP + path)
	if err != nil {
		return err.Error()
	}
	defer answer.Body.Close()
	body, _ := io.ReadAll(answer.Body)
	return answer.Status + "\n" + string(body)
}

// awaitPage waits until a page on the host's loopback contains all texts, and returns it.
func (h *host) awaitPage(t testing.TB, path string, texts ...string) (page string) {
	t.Helper()
	transport := &http.Transport{
		DisableKeepAlives: true, DialContext: func(_ context.Context, network, address string) (conn net.Conn, err error) {
			err = h.ns.Do(func() (err error) { conn, err = net.Dial(network, address); return err })
			return conn, err
		},
	}
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		page = fetch(transport, path)
		for _, text := range texts {
			assert.Contains(c, page, text)
		}
	}, patience, 10*step)
	return page
}

func (h *host) socket() string { return h.statusFile() + ".sock" }

// unixTransport sends all requests to a socket.
func unixTransport(path string) *http.Transport {
	dial := func(context.Context, string, string) (net.Conn, error) { return net.Dial("unix", path) }
	return &http.Transport{DisableKeepAlives: true, DialContext: dial}
}

// awaitSocket waits until commands such as status and check can reach the agent.
func (h *host) awaitSocket(t testing.TB) {
	t.Helper()
	require.Eventually(t, func() bool {
		return strings.HasPrefix(fetch(unixTransport(h.socket()), "/healthz"), "200")
	}, patience, step)
}

// do runs commands in the host's namespace and returns their output. It splits them at spaces, without a shell.
func (h *host) do(t testing.TB, commands ...string) (all string) {
	t.Helper()
	for _, command := range commands {
		words := strings.Fields(command)
		out, code := h.capture(t, cnitest.Tool(t, words[0]), words[1:]...)
		require.Zero(t, code, "%s: %s", command, out)
		all += out
	}
	return all
}

const strictProbe = "/readyz/strict"

// runScript runs one command for each line.
func (h *host) runScript(t *testing.T, format string, args ...any) {
	t.Helper()
	for line := range strings.Lines(strings.TrimSpace(fmt.Sprintf(format, args...))) {
		h.do(t, line)
	}
}

// runInAgent runs a script in the mount namespace of the agent.
func (h *host) runInAgent(t *testing.T, script string) {
	out, err := h.ns.Command(t.Context(), cnitest.Tool(t, "nsenter"), "--mount",
		"--target", strconv.Itoa(h.agent.Process.Pid), "sh", "-ec", script).CombinedOutput()
	require.NoError(t, err, "%s", out)
}
