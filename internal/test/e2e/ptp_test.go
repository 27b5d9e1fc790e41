package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/e2e/conformance"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestConformanceWithPTP runs the cases of TestConformance on the chart with plugin=ptp, and compares its row of the
// document.
func TestConformanceWithPTP(t *testing.T) {
	testenv.Soak(t, "kubernetes")
	requireMachine(t)
	s := start(t, cluster.Options{
		Nodes: []cluster.NodeOptions{{Name: "node1"}, {Name: "node2"}, {Name: "node3"}},
		Proxy: cluster.ProxyNFTables, DNS: true, DualStack: true, SuiteImages: true, NodeGrace: time.Minute,
	})
	s.newOperator(t, root).shell(t,
		`"$(scripts/helm.sh)" install cnikit examples/bridge-vxlan/deploy/chart -n kube-system --set plugin=ptp`)
	s.settled(t)
	s.awaitDNS(t)
	r := conformance.Record{Cases: conformance.WithPTP, Kubernetes: s.version(t), Proxy: cluster.ProxyNFTables}
	r.Outcomes = s.runSuite(t, conformance.Conformance())
	assert.Len(t, r.Outcomes, conformanceCases)
	for _, o := range r.Outcomes {
		assert.Empty(t, o.Failure, o.Name)
	}
	s.requirePolicySample(t)
	for _, n := range s.nodes {
		require.Empty(t, shellOn(t, n, "ip link show type bridge"))
	}
	record(t, r)
}
