package agent_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// output runs a program on the host, and returns its output and exit code.
func (h *host) output(t testing.TB, program string, args ...string) (string, int) {
	cmd := h.ns.Command(t.Context(), program, args...)
	out, _ := cmd.CombinedOutput() // the exit code is -1 if it has not started
	return string(out), cmd.ProcessState.ExitCode()
}

// exits runs cnikit-agent, requires an exit code, and returns the output.
func (h *host) exits(t testing.TB, want int, args ...string) string {
	t.Helper()
	command := h.confined(t, args)
	out, code := h.output(t, command[0], command[1:]...)
	require.Equal(t, want, code, out)
	return out
}

// cli is like exits, for a command that takes the host's status file.
func (h *host) cli(t testing.TB, code int, name string, flags ...string) string {
	t.Helper()
	return h.exits(t, code, append([]string{name, "-status-file", h.statusFile()}, flags...)...)
}

func (h *host) install(t testing.TB, code int, flags ...string) string {
	t.Helper()
	return h.exits(t, code, append([]string{"install", "-bin-dir", h.path("bin")}, flags...)...)
}

func (h *host) installConflist(t testing.TB, flags ...string) {
	t.Helper()
	h.install(t, exitOK, append([]string{"-conf-dir", h.path("net.d")}, flags...)...)
}

func (h *host) uninstall(t testing.TB, code int, flags ...string) string {
	t.Helper()
	dirs := []string{"-conf-dir", h.path("net.d"), "-bin-dir", h.path("bin"), "-data-dir", h.path("leases")}
	return h.cli(t, code, "uninstall", append(dirs, flags...)...)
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

// command prepares the program, with its output in the log.
func (h *host) command(t testing.TB, args ...string) *cnitest.Cmd {
	return h.node.Logged(t, agentProgram(t), args...)
}

func agentProgram(t testing.TB) string {
	return cnitest.Build(t, "github.com/cnikit/cnikit/examples/bridge-vxlan/cnikit-agent")
}

// confined returns a command line that runs the program with the chart's capabilities. Like the chart, it allows more
// only for the flags that need them, or for the value namespaces.
func (h *host) confined(t testing.TB, args []string) []string {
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

// inMounts prepares the program in a mount namespace of its own, after a script.
func (h *host) inMounts(t testing.TB, script string, args ...string) *cnitest.Cmd {
	return h.node.Logged(t, cnitest.Tool(t, "unshare"),
		append([]string{"--mount", "sh", "-ec", script + `; exec "$@"`, "sh", agentProgram(t)}, args...)...)
}

// startInMounts is start in a mount namespace of its own.
func (h *host) startInMounts(t testing.TB, script string, flags ...string) {
	h.launch(t, h.inMounts(t, script,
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

// serves waits until a page on the host's loopback contains all texts, and returns it.
func (h *host) serves(t testing.TB, path string, texts ...string) (page string) {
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

func (h *host) awaitSocket(t testing.TB) {
	t.Helper()
	require.Eventually(t, func() bool {
		return strings.HasPrefix(fetch(unixTransport(h.socket()), "/healthz"), "200")
	}, patience, step)
}

// do runs commands in the host's namespace and returns their output.
func (h *host) do(t testing.TB, commands ...string) (all string) {
	t.Helper()
	for _, command := range commands {
		words := strings.Fields(command)
		out, code := h.output(t, cnitest.Tool(t, words[0]), words[1:]...)
		require.Zero(t, code, "%s: %s", command, out)
		all += out
	}
	return all
}
