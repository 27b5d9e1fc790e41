package agent_test

import (
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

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
func (h *host) serves(t *testing.T, path string, texts ...string) (page string) {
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

// cli runs a command with the host's status file, requires an exit code, and returns the output.
func (h *host) cli(t *testing.T, code int, name string, flags ...string) string {
	t.Helper()
	cmd := h.ns.Command(t.Context(), agentProgram(t), append([]string{name, "-status-file", h.statusFile()}, flags...)...)
	out, _ := cmd.CombinedOutput()
	require.Equal(t, code, cmd.ProcessState.ExitCode(), "%s", out)
	return string(out)
}

func TestTheAgentAnswers(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.do(t, "ip link set lo up")
	var busy net.Listener
	require.NoError(t, h.ns.Do(func() (err error) { busy, err = net.Listen("tcp", defaultHTTP); return err }))
	h.start(t, "-log-format", "json", "-conflist-template", h.path("absent"))
	h.shows(t, "cat "+h.logFile(), "address already in use", 1)
	h.awaitSocket(t)
	assert.Regexp(t, "(?s)node a: not ready: .*another program has the port", h.cli(t, exitFindings, "status"))
	require.NoError(t, busy.Close())
	h.serves(t, "/healthz", "200 OK")
	h.serves(t, "/readyz", "503 ", "topology.json")
	h.serves(t, "/metrics", "source_up 0", "source_errors_total 1", "cnikit_agent_ready 0")
	assert.Regexp(t, `\ncnikit_agent_info\{.*version="\S+"\} 1`, h.serves(t, "/metrics", "200 OK"))

	h.publish(t, nodeA(), nodeB(), member("c", "192.0.2.2", "10.244.3.0/24", "fd00:3::/64"))
	h.serves(t, "/readyz", "200 OK\nok\n")
	h.status(t, isCalm)
	h.causeDrift(t)
	h.serves(t, "/metrics", `peers{path="tunnel"} 1`, `problems{kind="duplicate-address"} 1`, "source_up 1")
	assert.Regexp(t, `^node a: ready, device cnikit.5000, MTU 1450
problem: node "c": .*

NAME +ADDRESSES +POD CIDRS +PATH +LAST CHANGE +PROBLEMS
a +192.0.2.1 +10.244.1.0/24,fd00:1::/64 +self +\w+s +-
b +192.0.2.2 +10.244.2.0/24,fd00:2::/64 +tunnel +\w+s +-
c +- +- +none +- +duplicate-address
$`, h.cli(t, exitOK, "status"))
	assert.Contains(t, h.cli(t, exitOK, "status", "-json"), `{"version":1,"node":"a"`)

	h.serves(t, "/debug/pprof/goroutine", "404 ")
	h.serves(t, "/status", "404 ")
	assert.Contains(t, fetch(unixTransport(h.socket()), "/debug/pprof/goroutine?debug=1"), "goroutine profile")
	assert.Contains(t, fetch(unixTransport(h.socket()), "/debug/pprof/profile?seconds=0"), "200 OK\n\x1f\x8b")
	info, err := os.Stat(h.socket())
	require.NoError(t, err)
	assert.EqualValues(t, 0o600, info.Mode().Perm())

	h.kill(t)
	for line := range strings.Lines(h.log()) {
		assert.True(t, json.Valid([]byte(line)), line)
	}
	assert.Regexp(t, `(?s)node a: ready.*the agent does not answer`, h.cli(t, exitFailed, "status"))
	h.raw(t, "{")
	h.start(t, "-cache-file=")
	h.serves(t, "/readyz", "503 ", "has not reconciled the node yet")
	h.cli(t, exitOK, "ready")
	h.awaitSocket(t)
	h.end(t)
	assert.NoFileExists(t, h.socket())
}

// causeDrift deletes a route until a repair is counted. A repair after an interrupted dump is not.
func (h *host) causeDrift(t *testing.T) {
	counted := regexp.MustCompile(`drift_repaired_total\{target="vxlan routes"\} [1-9]`)
	for began := time.Now(); !counted.MatchString(h.serves(t, "/metrics", "200 OK")); time.Sleep(10 * step) {
		require.Less(t, time.Since(began), patience)
		h.routes(t, []string{"10.244.2.0/24"}, nil)
		h.do(t, "ip route del 10.244.2.0/24")
		h.routes(t, []string{"10.244.2.0/24"}, nil)
	}
}

func (h *host) socket() string { return h.statusFile() + ".sock" }

// unixTransport sends all requests to a socket.
func unixTransport(path string) *http.Transport {
	dial := func(context.Context, string, string) (net.Conn, error) { return net.Dial("unix", path) }
	return &http.Transport{DisableKeepAlives: true, DialContext: dial}
}

func (h *host) awaitSocket(t *testing.T) {
	t.Helper()
	require.Eventually(t, func() bool {
		return strings.HasPrefix(fetch(unixTransport(h.socket()), "/healthz"), "200")
	}, patience, step)
}

func TestProbeFindsAFirewallBetweenNodes(t *testing.T) {
	if !long(t) {
		return
	}
	c := newCluster(t, 3)
	a, b := c.hosts[0], c.hosts[1]
	a.do(t, "ip link set lo up")
	c.up(t, "-probe-interval", "1s", "-probe-peers", "1")
	for value, rule := range map[string]string{
		"10.244.2.0": "iptables -I INPUT -p udp --dport 4789 -j DROP",
		"fd00:2::":   "ip6tables -I INPUT -i cnikit.5000 -j DROP",
	} {
		b.do(t, rule)
		r := a.status(t, func(r report) bool { return len(r.Problems) == 1 && r.Problems[0].Value == value })
		assert.True(t, r.Ready)
		assert.Contains(t, r.Problems[0].Message, "UDP port 4789 between 192.0.2.1 and 192.0.2.2")
		a.serves(t, "/metrics", "cnikit_probe_unreachable_peers 1", `problems{kind="unreachable"} 1`)
		b.do(t, strings.Replace(rule, "-I", "-D", 1))
		a.status(t, func(r report) bool { return len(r.Problems) == 0 })
	}
}
