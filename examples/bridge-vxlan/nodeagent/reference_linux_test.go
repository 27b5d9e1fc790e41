package nodeagent

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// allFeatures has the flags that switch every feature on.
var allFeatures = []string{
	"-network-policy", "-network-policy-publish",
	"-probe-interval=1m", "-gc-interval=1m", "-check-interval=1m", "-events", "-extensions=kube",
}

func TestReference(t *testing.T) {
	const file, update = "../deploy/reference.md", cnitest.GoldenUpdate + "=1 go test ./examples/bridge-vxlan/nodeagent -run TestReference"
	page := "# Reference of cnikit-agent\n\nThis page is generated from the code by\n`" + update + "`.\n[operations.md](operations.md) is the manual.\n"
	for _, c := range commands() {
		page += commandSection(c)
	}
	page += "\n## Exit codes\n" + markdownTable("code | meaning", sourceRows(t, "command.go", `exit\w+ += (\d+) // (.*)`, "$1 | $2"))
	page += "\n## Metrics\n\nNames that end in `_total` are counters. An optional feature has metrics only while it is on. The agent also exports\nthe usual `go_*` and `process_*`.\n"
	page += markdownTable("name | labels | meaning", metricRows(t))
	page += "\n## Kinds of problems\n" + markdownTable("kind | meaning", slices.Concat(
		sourceRows(t, "../../../overlay/topology.go", `\t\w+ += "([a-z-]+)" +// (.*)`, "`$1` | $2"),
		sourceRows(t, "probe.go", `= "(\w+)" // a kind of problem: (.*)`, "`$1` | $2")))
	var events []string
	for _, e := range eventReasons() {
		events = append(events, fmt.Sprintf("`%s` | %s | %s", e.Reason, e.Type, e.Meaning))
	}
	page += "\n## Events\n\nWith `-events`, on the agent's Node.\n" + markdownTable("reason | type | meaning", events)
	page += "\n## Annotations of Nodes\n\n[README.md](README.md#addresses-and-paths) explains their use.\n" + markdownTable("annotation | meaning",
		sourceRows(t, "../../../overlay/kube/*.go", `// \w+Annotation is (.*(?:\n\s*//.*)*)\n\s*(?:const )?\w+Annotation += "(.*)"`, "`$2` | $1"))
	if os.Getenv(cnitest.GoldenUpdate) != "" {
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
	return "\n| " + head + " |\n|" + strings.Repeat("---|", strings.Count(head, "|")+1) + "\n| " + strings.Join(rows, " |\n| ") + " |\n"
}

func commandSection(c command) string {
	env, _, _ := outside()
	var rows []string
	c.ownFlags(env).VisitAll(func(f *flag.Flag) {
		argument, usage := flag.UnquoteUsage(f)
		rows = append(rows, fmt.Sprintf("`-%s` | %s | %s", strings.TrimSpace(f.Name+" "+argument), f.DefValue, strings.ReplaceAll(usage, "|", `\|`)))
	})
	return fmt.Sprintf("\n## %s\n%s\n%s", c.name, c.text, markdownTable("flag | default | meaning", rows))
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
	require.NoError(t, os.WriteFile(kubeconfig, []byte(`{"current-context": "c", "contexts": [{"name": "c", "context": {"cluster": "c"}}],
		"clusters": [{"name": "c", "cluster": {"server": "https://unused.invalid"}}]}`), 0o600))
	env, _, _ := outside()
	o, err := parse(t, env, "run", append([]string{"-node=a", "-source=kube", "-kubeconfig", kubeconfig}, allFeatures...)...)
	require.NoError(t, err)
	a, err := newDryAgent(o)
	require.NoError(t, err)
	for i, h := range a.hooks {
		require.NotEmpty(t, h.name, "feature %d is off; add its flag to allFeatures", i)
	}
	description := regexp.MustCompile(`fqName: "(\w+)", help: "(.*?)", .*variableLabels: \{(.*)\}\}`)
	for _, c := range a.collectors() {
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
