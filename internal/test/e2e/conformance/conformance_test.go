package conformance

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestOutcomes(t *testing.T) {
	outcomes, err := read([]byte(`[{"SpecReports":[
		{"LeafNodeType":"SynchronizedBeforeSuite","State":"passed"},
		{"ContainerHierarchyTexts":["[sig-network] DNS"],"LeafNodeText":"works","LeafNodeType":"It","State":"passed"},
		{"ContainerHierarchyTexts":["[sig-network] DNS"],"LeafNodeText":"fails","LeafNodeType":"It","State":"timedout","Failure":{"Message":"no answer"}},
		{"ContainerHierarchyTexts":["[sig-apps] Jobs"],"LeafNodeText":"run","LeafNodeType":"It","State":"skipped"},
		{"LeafNodeType":"SynchronizedAfterSuite","State":"failed","Failure":{"Message":"no client"}}
	]}]`))
	require.NoError(t, err)
	assert.Equal(t, []Outcome{
		{Name: "[sig-network] DNS works"}, {Name: "[sig-network] DNS fails", Failure: "timedout: no answer"},
		{Name: "SynchronizedAfterSuite", Failure: "failed: no client"},
	}, outcomes)
	_, err = read([]byte("[{"))
	require.ErrorContains(t, err, "read the report")
}

func TestDocumentKeepsTheOtherRun(t *testing.T) {
	first := Document("", Record{"conformance", "v1", "nftables", []Outcome{{Name: "b"}, {Name: "a"}}})
	assert.Contains(t, first, "\n|---|---|---|---|---|\n| conformance | v1 | nftables | 2 | 0 |\n\n")
	both := Document(first, Record{"wide", "v1", "iptables", []Outcome{{Name: "a"}, {Name: "c", Failure: "no answer"}}})
	assert.Contains(t, both, "| conformance | v1 | nftables | 2 | 0 |\n| wide | v1 | iptables | 1 | 1<br>c |\n\n")
	assert.Equal(t, both, Document(both, Record{"conformance", "v1", "nftables", []Outcome{{Name: "a"}, {Name: "b"}}}))
}

func TestDocumentKeepsTheClusterSuite(t *testing.T) {
	record := Record{"conformance", "v1", "nftables", []Outcome{{Name: "a"}}}
	first := ClusterRecord{"v0.1", "v1", map[string]string{"CNPAdminTierGress": NotRun, "CNPOld": Passed}}
	second := ClusterRecord{"v0.2", "v1", map[string]string{"CNPAdminTierEgressNamedPort": Passed}}
	both := first.Document(Document("", record))
	assert.Contains(t, both, "| v0.1 | v1 | 1 | 0 | 1 |\n")
	assert.Equal(t, "| CNPAdminTierGress | standard | not run: sends SCTP |\n| CNPOld | standard | passed |\n",
		first.Rows())
	assert.Equal(t, both, Document(both, record))
	assert.Equal(t, second.Document(Document("", record)), second.Document(both))
	assert.Equal(t, "| CNPAdminTierEgressNamedPort | experimental | passed |\n", second.Rows())
}

func TestNamesAreSorted(t *testing.T) {
	assert.Equal(t, "a\nb\n", Record{Outcomes: []Outcome{{Name: "b"}, {Name: "a"}}}.Names())
}

// TestDocumentHasTheRecordedCases finds a page that differs from its generator or from testdata, without a cluster.
func TestDocumentHasTheRecordedCases(t *testing.T) {
	text := func(name string) string {
		data, err := os.ReadFile(name)
		require.NoError(t, err)
		return string(data)
	}
	page := text("../../../../docs/reference/kubernetes-results.md")
	cells := func(after string) []string {
		_, rest, ok := strings.Cut(page, after)
		require.True(t, ok, after)
		return strings.SplitN(rest, " | ", 3)
	}

	versions := cells("\n| conformance | ")
	record := Record{Cases: "conformance", Kubernetes: versions[0], Proxy: versions[1]}
	for name := range strings.Lines(text("testdata/cases.txt")) {
		record.Outcomes = append(record.Outcomes, Outcome{Name: strings.TrimSpace(name)})
	}
	assert.Equal(t, text("testdata/cases.txt"), record.Names())
	assert.Equal(t, page, Document(page, record))

	versions = cells("| not run |\n|---|---|---|---|---|\n| ")
	suite := ClusterRecord{versions[0], versions[1], map[string]string{}}
	for line := range strings.Lines(text("testdata/cluster-cases.txt")) {
		row := strings.Split(strings.Trim(line, "| \n"), " | ")
		suite.Outcomes[row[0]], _, _ = strings.Cut(row[2], ":")
	}
	assert.Equal(t, text("testdata/cluster-cases.txt"), suite.Rows())
	assert.Equal(t, page, suite.Document(page))
}
