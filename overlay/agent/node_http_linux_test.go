package agent_test

import (
	"encoding/json"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

func TestTheAgentAnswers(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	busy := listen(t, h.ns, "tcp", defaultHTTP)
	h.start(t, "-log-format", "json", "-conflist-template", h.path("absent"))
	h.awaitLog(t, "address already in use", 1)
	h.awaitSocket(t)
	assert.Regexp(t, "(?s)node a: not ready: .*"+codes.HTTPPortBusy, h.runCommand(t, exitFindings, "status"))

	require.NoError(t, busy.Close())
	h.awaitPage(t, "/healthz", "200 OK")
	h.awaitPage(t, "/readyz", "503 ", "topology.json")
	h.awaitPage(t, "/metrics", "source_up 0", "source_errors_total 1", "cnikit_agent_ready 0")
	assert.Regexp(t, `\ncnikit_agent_info\{.*version="\S+"\} 1`, h.awaitPage(t, "/metrics", "200 OK"))

	h.publish(t, nodeA(), nodeB(), newNode("c", "192.0.2.2", "10.244.3.0/24", "fd00:3::/64"))
	h.awaitPage(t, "/readyz", "200 OK\nok\n")
	h.awaitStatus(t, isSettled)
	h.causeDrift(t)
	h.awaitPage(t, "/metrics", `peers{path="tunnel"} 1`, `problems{kind="duplicate-address"} 1`, "source_up 1")
	assert.Regexp(t, `^node a: ready, device cnikit.5000, MTU 1450
problem: node "c": .*

NAME +ADDRESSES +POD CIDRS +PATH +LAST CHANGE +PROBLEMS
a +192.0.2.1 +10.244.1.0/24,fd00:1::/64 +self +\w+s +-
b +192.0.2.2 +10.244.2.0/24,fd00:2::/64 +tunnel +\w+s +-
c +- +- +none +- +duplicate-address
$`, h.runCommand(t, exitOK, "status"))

	assert.Contains(t, h.runCommand(t, exitOK, "status", "-json"), `{"version":1,"node":"a"`)
	brief := h.runCommand(t, exitOK, "status", "-json", "-brief") // for kubectl-cnikit
	assert.Contains(t, brief, `"problems":[{`)
	assert.NotContains(t, brief, `"nodes":`)
	assert.JSONEq(t, `{"127.0.0.1":{"addresses":["127.0.0.1"]}}`, h.runProgram(t, exitOK, "echo", "-resolve=127.0.0.1"))

	h.awaitPage(t, "/debug/pprof/goroutine", "404 ")
	h.awaitPage(t, "/status", "404 ")
	assert.Contains(t, fetch(unixTransport(h.socket()), "/debug/pprof/goroutine?debug=1"), "goroutine profile")
	assert.Contains(t, fetch(unixTransport(h.socket()), "/debug/pprof/profile?seconds=0"), "200 OK\n\x1f\x8b")
	info, err := os.Stat(h.socket())
	require.NoError(t, err)
	assert.EqualValues(t, 0o600, info.Mode().Perm())

	h.kill(t)
	for line := range strings.Lines(h.log()) {
		assert.True(t, json.Valid([]byte(line)), line)
	}
	assert.Regexp(t, `(?s)node a: unknown; last report: ready.*the agent does not answer`, h.runCommand(t, exitFailed, "status"))

	h.publishText(t, "{")
	h.start(t, "-cache-file=")
	h.awaitPage(t, "/readyz", "503 ", "has not reconciled the node yet")
	h.runCommand(t, exitOK, "ready")

	h.awaitSocket(t)
	h.stop(t)
	assert.NoFileExists(t, h.socket())
}

func TestProbeFindsAFirewallBetweenNodes(t *testing.T) {
	long(t)
	c := newCluster(t, 3)
	a, b := c.hosts[0], c.hosts[1]
	c.start(t, "-probe-interval", "1s", "-probe-peers", "1")

	for value, rule := range map[string]string{
		"10.244.2.0": "iptables -I INPUT -p udp --dport 4789 -j DROP",
		"fd00:2::":   "ip6tables -I INPUT -i cnikit.5000 -j DROP",
	} {
		b.do(t, rule)
		r := a.awaitStatus(t, func(r report) bool { return len(r.Problems) == 1 && r.Problems[0].Value == value })
		assert.True(t, r.Ready)
		assert.Contains(t, r.Problems[0].Message, "UDP port 4789 between 192.0.2.1 and 192.0.2.2")
		a.awaitPage(t, "/metrics", "cnikit_probe_unreachable_peers 1", `problems{kind="unreachable"} 1`)

		b.do(t, strings.Replace(rule, "-I", "-D", 1))
		a.awaitStatus(t, func(r report) bool { return len(r.Problems) == 0 })
	}
}
