package conformance

import (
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
	assert.Contains(t, first, "\n\n- a\n- b\n")
	both := Document(first, Record{"wide", "v1", "iptables", []Outcome{{Name: "a"}, {Name: "c", Failure: "no answer"}}})
	assert.Contains(t, both, "| conformance | v1 | nftables | 2 | 0 |\n| wide | v1 | iptables | 1 | 1<br>c |\n\n")
	assert.Contains(t, both, "\n\n- a\n- b\n")
	assert.Equal(t, both, Document(both, Record{"conformance", "v1", "nftables", []Outcome{{Name: "a"}, {Name: "b"}}}))
}

func TestDocumentKeepsTheClusterSuite(t *testing.T) {
	record := Record{"conformance", "v1", "nftables", []Outcome{{Name: "a"}}}
	first := ClusterRecord{"v0.1", "v1", map[string]string{"CNPAdminTierGress": NotRun, "CNPOld": Passed}}
	second := ClusterRecord{"v0.2", "v1", map[string]string{"CNPAdminTierEgressNamedPort": Passed}}
	both := first.Document(Document("", record))
	assert.Contains(t, both, "| v0.1 | v1 | 1 | 0 | 1 |\n")
	assert.Contains(t, both, "| CNPAdminTierGress | standard | not run: sends SCTP |\n")
	assert.Equal(t, both, Document(both, record))
	assert.Equal(t, second.Document(Document("", record)), second.Document(both))
	assert.Contains(t, second.Document(both), "| CNPAdminTierEgressNamedPort | experimental | passed |\n")
}
