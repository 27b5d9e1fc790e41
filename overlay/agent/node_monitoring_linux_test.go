package agent_test

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

type promtoolKeys = map[string]any

// hourOf turns a scrape into an hour of series for promtool. Counters grow by their value each minute.
func hourOf(page string) (series []promtoolKeys) {
	for _, m := range regexp.MustCompile(`(?m)^([a-z_]+)(?:\{(.*)\})? (\S+)$`).FindAllStringSubmatch(page, -1) {
		growth := "0"
		if regexp.MustCompile(`_(total|bucket|count|sum)$`).MatchString(m[1]) {
			growth = m[3]
		}
		series = append(series, promtoolKeys{
			"series": fmt.Sprintf(`%s{job="cnikit",instance="a",%s}`, m[1], m[2]), "values": m[3] + "+" + growth + "x60",
		})
	}
	return series
}

// hasResult is a test of promtool that a query returns a number.
func hasResult(query string) promtoolKeys {
	return promtoolKeys{
		"expr": "count((" + query + ") >= 0) > bool 0", "eval_time": "1h",
		"exp_samples": []promtoolKeys{{"labels": "{}", "value": 1}},
	}
}

// Prometheus evaluates rules and dashboard on scrapes of a real agent: all panels have data, a
// healthy agent does not cause an alert, and a damaged one causes all alerts.
func TestRulesAndDashboard(t *testing.T) {
	long(t)
	promtool := cnitest.Tool(t, "promtool")
	healthy, damaged := scrapeHealthyAndDamaged(t)

	// This agent does not need eBPF. TestEntrypointsAreRepairedOrReported scrapes the value from one that has lost hooks.
	damaged = strings.Replace(damaged, "attachments_broken 0", "attachments_broken 1", 1)
	// TestWireGuardAgent scrapes these series.
	const ofWireGuard = `cnikit_wireguard_peers{state="no_handshake"} %d
cnikit_wireguard_rotation_pending %[1]d
cnikit_wireguard_oldest_handshake_age_seconds 1
`
	healthy += fmt.Sprintf(ofWireGuard, 0)
	damaged = strings.Replace(damaged, `also_receive=""`, `also_receive="wireguard"`, 1) + fmt.Sprintf(ofWireGuard, 1)
	// TestDenialsAreInMetricsAndLog scrapes these.
	healthy += `cnikit_policy_denied_packets_total{direction="ingress",pod_namespace="shop"} 1
cnikit_policy_audited_packets_total{direction="ingress",pod_namespace="shop"} 1
`
	damaged += `cnikit_policy_audit_mode{pod_namespace="shop"} 1` + "\n"

	rules, err := filepath.Abs(example + "deploy/monitoring/rules.yaml")
	require.NoError(t, err)
	quiet, firing := []promtoolKeys{{"expr": "ALERTS", "eval_time": "1h"}}, []promtoolKeys{}
	for _, m := range regexp.MustCompile(`alert: (\w+)`).FindAllStringSubmatch(readText(t, rules), -1) {
		firing = append(firing, hasResult(`ALERTS{alertstate="firing",alertname="`+m[1]+`"}`))
	}

	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	require.NoError(t, json.Unmarshal([]byte(readText(t, example+"deploy/monitoring/dashboard.json")), &dashboard))
	for _, panel := range dashboard.Panels {
		for _, target := range panel.Targets {
			quiet = append(quiet,
				hasResult(strings.NewReplacer("$instance", ".*", "$__rate_interval", "5m").Replace(target.Expr)))
		}
	}
	require.Greater(t, min(len(quiet), len(firing)), 5)

	tests, err := json.Marshal(promtoolKeys{"rule_files": []string{rules}, "tests": []promtoolKeys{
		{"interval": "1m", "input_series": hourOf(healthy + "up 1\ncnikit_policy_listed 1\n"), "promql_expr_test": quiet},
		{"interval": "1m", "input_series": hourOf(damaged + "up 0\ncnikit_policy_listed 0\n"), "promql_expr_test": firing},
	}})
	require.NoError(t, err)
	file := filepath.Join(t.TempDir(), "tests.json")
	require.NoError(t, os.WriteFile(file, tests, 0o600))
	out, err := exec.CommandContext(t.Context(), promtool, "test", "rules", file).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

func scrapeHealthyAndDamaged(t *testing.T) (healthy, damaged string) {
	c := newCluster(t, 2).start(t)
	a, b := c.hosts[0], c.hosts[1]
	a.stop(t)
	a.start(t, "-probe-interval=1s", "-gc-interval=1h", "-check-interval=1h", "-result-cache", a.path("libcni"))

	unsettled := regexp.MustCompile(`^$|"answered"\} 0|round_duration_seconds_count 0|state="failing".* [1-9]`)
	for began := time.Now(); unsettled.MatchString(healthy); time.Sleep(10 * step) {
		require.Less(t, time.Since(began), patience, healthy)
		healthy = a.awaitPage(t, "/metrics", "cnikit_agent_ready 1", "source_up 1",
			"cnikit_agent_warnings 0", "unreachable_peers 0", `addresses{family="ipv4",state="free"} 252`)
	}

	b.do(t, "iptables -I INPUT -p udp -j DROP")
	for i := 10; i < 250; i++ {
		a.put(t, fmt.Sprint("leases/cnikit/10.244.1.", i), fmt.Sprint("pod", i))
	}
	a.put(t, "net.d/00-other.conf", "{}")
	a.causeDrift(t)
	a.publish(t, append(c.nodes, newNode("c", "192.0.2.2", "10.244.3.0/24", "fd00:3::/64"))...)
	a.awaitPage(t, "/metrics", "unreachable_peers 1", `{kind="duplicate-address"} 1`, "cnikit_agent_warnings 1",
		`addresses{family="ipv4",state="used"} 241`)

	a.publishText(t, "{")
	a.do(t, "ip link del eth0")
	return healthy, a.awaitPage(t, "/metrics", "cnikit_agent_ready 0", "source_up 0",
		`keys{state="failing",target="vxlan device"} 1`)
}
