package nodeagent

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	extensionmetrics "github.com/cnikit/cnikit/datapath/extension/metrics"
	datapathmetrics "github.com/cnikit/cnikit/datapath/metrics"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/metrics"
	wireguardmetrics "github.com/cnikit/cnikit/overlay/wireguard/metrics"
)

// allFeatures has the flags that switch every feature on.
var allFeatures = []string{
	"-network-policy", "-network-policy-publish",
	"-probe-interval=1m", "-gc-interval=1m", "-check-interval=1m", "-events", "-extensions=kube",
}

var updating = flag.Bool("update", false, "rewrite docs/reference/agent.md")

const sdk = "../../../../overlay/"

func TestReference(t *testing.T) {
	cnitest.Need(t)
	const file, update = "../../../../docs/reference/agent.md",
		"go test ./examples/bridge-vxlan/internal/nodeagent -run TestReference -update"
	page := "# cnikit-agent reference\n\n<!-- Generated from the code. To update it, run: " + update + " -->\n\n" +
		"Look up commands, flags, exit codes, metrics, Events and annotations here. For everyday use, see\n" +
		"[Monitor](../run/monitor.md) and [Configure](../run/configure.md).\n"
	described := map[string]string{}
	_, list, _ := execute(t.Context(), "help")
	for _, command := range regexp.MustCompile(`(?m)^  ([a-z][a-z-]+) `).FindAllStringSubmatch(list, -1) {
		if name := command[1]; name != "help" {
			page += commandSection(t, name, described)
		}
	}
	page += "\n## Exit codes\n" + markdownTable("code | meaning",
		sourceRows(t, sdk+"agent/internal/cli/cli.go", `Exit\w+ += (\d+) // (.*(?:\n\s*//.*)*)`, "$1 | $2"))
	page += "\n## Metrics\n\nNames that end in `_total` are counters. " +
		"An optional feature has metrics only while it is on. The agent also exports\nthe usual `go_*` and `process_*`.\n"
	page += markdownTable("name | labels | meaning", metricRows(t))
	page += "\n## Kinds of problems\n\nA problem is a reason why the agent cannot use a node, or one of its values. " +
		"`status` lists the problems of each node.\n"
	page += markdownTable("kind | meaning", slices.Concat(
		sourceRows(t, sdk+"topology.go", `\t\w+ += "([a-z-]+)" +// (.*)`, "`$1` | $2"),
		sourceRows(t, sdk+"internal/hostnet/check.go", `a kind of problem: (.*)\.\nconst \w+ = "([a-z-]+)"`, "`$2` | $1"),
		sourceRows(t, sdk+"wireguard/peerindex.go", `\t\w+ += "([a-z-]+)" +// (.*)`, "`$1` | with WireGuard: $2"),
		sourceRows(t, sdk+"agent/internal/probe/probe.go", `a kind of problem: (.*)\.\nconst \w+ = "(\w+)"`, "`$2` | $1")))
	events := sourceRows(t, sdk+"agent/kube/kube.go", `= "(PodNetwork\w+)" +// (\w+): (.*)`, "`$1` | $2 | $3")
	page += "\n## Events\n\nWith `-events`, the agent records these Events on its Node.\n" +
		markdownTable("reason | type | meaning", events)
	page += "\n## Annotations of Nodes\n\n[Configure](../run/configure.md) explains their use.\n" +
		markdownTable("annotation | meaning",
			sourceRows(t, sdk+"kube/*.go",
				`// \w+Annotation(?:Prefix)? is (.*(?:\n\s*//.*)*)\n\s*(?:const )?\w+Annotation(?:Prefix)? += "(.*)"`, "`$2` | $1"))
	if *updating {
		require.NoError(t, os.WriteFile(file, []byte(page), 0o644))
	}
	require.Equal(t, page, readText(t, file), "run "+update)
}

func readText(t *testing.T, path string) string {
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

func markdownTable(head string, rows []string) string {
	if len(rows) == 0 {
		return ""
	}
	return "\n| " + head + " |\n|" + strings.Repeat("---|", strings.Count(head, "|")+1) +
		"\n| " + strings.Join(rows, " |\n| ") + " |\n"
}

// commandSection turns the help of a command into text and tables. A flag that an earlier command has with the same
// help only gets a link; described has the first command of each row.
func commandSection(t *testing.T, name string, described map[string]string) string {
	_, help, _ := execute(t.Context(), "help", name)
	parts := regexp.MustCompile(`\n\n.*:\n  -`).FindAllStringIndex(help, -1)
	parts = append(parts, []int{len(help)})
	_, about, _ := strings.Cut(help[:parts[0][0]], "\n")
	section := fmt.Sprintf("\n## %s\n%s\n", name, strings.TrimRight(about, "\n"))
	oneFlag := regexp.MustCompile(`(?m)^  (-.*)\n\s+(.*?)(?: \(default "?([^"\n]*)"?\))?$`)
	shared := map[string][]string{} // by the earlier command
	for i, part := range parts[:len(parts)-1] {
		title, flags, _ := strings.Cut(help[part[0]+2:parts[i+1][0]], ":\n")
		found := oneFlag.FindAllStringSubmatch(flags, -1)
		require.Len(t, found, strings.Count("\n"+flags, "\n  -"), title)
		var rows []string
		for _, m := range found {
			meaning, inWords, _ := strings.Cut(strings.ReplaceAll(m[2], "|", `\|`), " (default: ")
			row := fmt.Sprintf("`%s` | %s | %s", m[1], m[3]+strings.TrimSuffix(inWords, ")"), meaning)
			if first, ok := described[row]; ok {
				shared[first] = append(shared[first], "`"+strings.Fields(m[1])[0]+"`")
				continue
			}
			rows, described[row] = append(rows, row), name
		}
		if len(parts) > 2 && len(rows) > 0 {
			section += "\n### " + title + "\n"
		}
		section += markdownTable("flag | default | meaning", rows)
	}
	for _, first := range slices.Sorted(maps.Keys(shared)) {
		section += fmt.Sprintf("\nFlags shared with [%s](#%[1]s): %s.\n", first, strings.Join(shared[first], ", "))
	}
	return section
}

// sourceRows makes a row of each constant that a pattern finds in source files, without links to Go's documentation.
func sourceRows(t *testing.T, files, pattern, row string) (rows []string) {
	paths, err := filepath.Glob(files)
	require.NoError(t, err)
	constant, markup := regexp.MustCompile(pattern), regexp.MustCompile(`, see \[\w+\]|[\[\]]|\n\s*//`)
	for _, path := range paths {
		for _, found := range constant.FindAllString(readText(t, path), -1) {
			rows = append(rows, markup.ReplaceAllString(constant.ReplaceAllString(found, row), ""))
		}
	}
	require.NotEmpty(t, rows, files)
	return rows
}

func metricRows(t *testing.T) (rows []string) {
	kubeconfig := filepath.Join(t.TempDir(), "kubeconfig")
	require.NoError(t, os.WriteFile(kubeconfig,
		[]byte(`{"current-context": "c", "contexts": [{"name": "c", "context": {"cluster": "c"}}],
		"clusters": [{"name": "c", "cluster": {"server": "https://unused.invalid"}}]}`), 0o600))
	c := config("")
	c.Features = append(c.Features, agent.Feature{Start: func(n *agent.Node) (agent.Hooks, error) {
		for _, m := range n.Metrics() {
			rows = append(rows, fmt.Sprintf("`%s` | %s | %s", m.Name, strings.Join(m.Labels, ", "), m.Help))
		}
		return agent.Hooks{}, errors.ErrUnsupported
	}})
	flags := append([]string{"-node=a", "-source=kube", "-kubeconfig", kubeconfig}, allFeatures...)
	require.ErrorIs(t, agent.Run(t.Context(), c, flags...), errors.ErrUnsupported)
	description := regexp.MustCompile(`fqName: "(\w+)", help: "(.*?)", .*variableLabels: \{(.*)\}\}`)
	for _, c := range []metrics.Collector{
		metrics.NewEngine(nil), metrics.NewTopology(nil), extensionmetrics.NewCollector(nil),
		datapathmetrics.NewCollector(nil), wireguardmetrics.NewCollector(nil),
	} {
		for _, text := range descriptions(c.Describe) {
			m := description.FindStringSubmatch(text)
			require.NotNil(t, m, text)
			rows = append(rows, fmt.Sprintf("`%s` | %s | %s", m[1], strings.ReplaceAll(m[3], ",", ", "), m[2]))
		}
	}
	slices.Sort(rows)
	return rows
}

// descriptions is generic so that this package need not import the client library.
func descriptions[D fmt.Stringer](describe func(chan<- D)) (all []string) {
	found := make(chan D)
	go func() { describe(found); close(found) }()
	for d := range found {
		all = append(all, d.String())
	}
	return all
}
