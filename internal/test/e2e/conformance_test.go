package e2e

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/internal/test/e2e/binaries"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/e2e/conformance"
)

const (
	conformanceDocument = root + "/docs/reference/kubernetes-results.md"
	conformanceNames    = root + "/internal/test/e2e/conformance/testdata/cases.txt"
	clusterPolicyRows   = root + "/internal/test/e2e/conformance/testdata/cluster-cases.txt"
	conformanceCases    = 47 // of the pinned Kubernetes version
	policyCases         = 48 // without SCTP
	sctpCases           = 3
)

// TestConformance runs the network cases of Kubernetes' own end-to-end suite. "make
// conformance-k8s" sets the variables: with CNIKIT_SUITE_WIDE=yes it runs all cases that can
// pass here, with CNIKIT_SUITE_POLICY=yes the cases for NetworkPolicy instead of a sample,
// CNIKIT_SUITE_PROXY is the mode of kube-proxy, and with CNIKIT_SUITE=write it writes the
// document, which it otherwise compares.
func TestConformance(t *testing.T) {
	requireMachine(t)
	proxy := cmp.Or(os.Getenv("CNIKIT_SUITE_PROXY"), cluster.ProxyNFTables)
	s := start(t, cluster.Options{
		Nodes: []cluster.NodeOptions{
			{Name: "node1"}, {Name: "node2", KindSysctls: true}, {Name: "node3", Minimal: true, LateProxy: true},
		},
		Proxy: proxy, DNS: true, DualStack: true, SuiteImages: true, NodeGrace: time.Minute,
	})
	s.apply(t, manifest(t, "cnikit.yaml")...)
	late := s.nodes[2]
	await(t, "the agent runs before kube-proxy", func() string {
		return shellOn(t, late, "test -e "+readyFile+" || echo it does not")
	})
	require.NoError(t, late.StartProxy(t.Context()))
	s.settled(t)
	s.awaitDNS(t)
	r := conformance.Record{Cases: "conformance", Kubernetes: s.version(t), Proxy: proxy}
	switch {
	case os.Getenv("CNIKIT_SUITE_POLICY") != "":
		r.Cases, r.Outcomes = "policy", s.runPolicyCases(t)
	case os.Getenv("CNIKIT_SUITE_WIDE") != "":
		r.Cases, r.Outcomes = "wide", s.runSuite(t, conformance.Wide())
		terminating := s.runSuite(t, conformance.Terminating())
		assert.Len(t, terminating, 4)
		r.Outcomes = append(r.Outcomes, terminating...)
		s.requireFailure(t)
	default:
		r.Outcomes = s.runSuite(t, conformance.Conformance())
		assert.Len(t, r.Outcomes, conformanceCases)
		s.requirePolicySample(t)
	}
	for _, o := range r.Outcomes {
		assert.Empty(t, o.Failure, o.Name)
	}
	record(t, r)
}

// record writes or compares the row of a run in the document, and the names of the conformance cases.
func record(t *testing.T, r conformance.Record) {
	t.Helper()
	old, err := os.ReadFile(conformanceDocument)
	if os.Getenv("CNIKIT_SUITE") == "write" {
		require.NoError(t, os.WriteFile(conformanceDocument, []byte(conformance.Document(string(old), r)), 0o644))
		if r.Cases == "conformance" {
			require.NoError(t, os.WriteFile(conformanceNames, []byte(r.Names()), 0o644))
		}
		return
	}
	require.NoError(t, err)
	if r.Cases == "conformance" {
		names, err := os.ReadFile(conformanceNames)
		require.NoError(t, err)
		assert.Equal(t, string(names), r.Names(), "make conformance-k8s writes it")
	}
	if strings.HasPrefix(r.Cases, "conformance") { // the number of other cases that skip themselves depends on the machine
		assert.Equal(t, string(old), conformance.Document(string(old), r), "make conformance-k8s writes it")
	}
}

func (s *suite) awaitDNS(t *testing.T) {
	t.Helper()
	await(t, "the DNS is ready", func() string {
		d, err := s.apps.Deployments(namespace).Get(t.Context(), "coredns", metav1.GetOptions{})
		if err != nil {
			return err.Error()
		}
		if d.Status.ReadyReplicas != d.Status.Replicas || d.Status.Replicas == 0 {
			return fmt.Sprintf("%d of %d pods", d.Status.ReadyReplicas, d.Status.Replicas)
		}
		return ""
	})
}

// requirePolicySample runs a few cases for NetworkPolicy.
func (s *suite) requirePolicySample(t *testing.T) {
	t.Helper()
	outcomes := s.runSuite(t, conformance.PolicySample())
	require.Len(t, outcomes, 2)
	for _, o := range outcomes {
		require.Empty(t, o.Failure, o.Name)
	}
}

// runPolicyCases starts with the sample, because failing cases take very long.
func (s *suite) runPolicyCases(t *testing.T) []conformance.Outcome {
	t.Helper()
	s.requirePolicySample(t)
	want := policyCases
	_, err := os.Stat("/proc/net/sctp")
	if err == nil {
		want += sctpCases
	}
	outcomes := s.runSuite(t, conformance.Policy(err == nil))
	assert.Len(t, outcomes, want)
	return outcomes
}

// requireFailure checks that the suite detects unreachable pods on other nodes.
func (s *suite) requireFailure(t *testing.T) {
	t.Helper()
	for _, n := range s.nodes {
		out, err := n.Namespace().Command(t.Context(), "nft",
			"add table inet blocked; add chain inet blocked in { type filter hook input priority -300; }; "+
				"add rule inet blocked in udp dport 4789 drop",
		).CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	outcomes := s.runSuite(t, conformance.Cases{Focus: `Services should serve a basic endpoint from pods`})
	require.Len(t, outcomes, 1)
	require.NotEmpty(t, outcomes[0].Failure, "the port of the tunnel is blocked on every node")
	t.Log(outcomes[0].Failure)
}

// TestSkippedCasesExist checks that each entry of the list of skipped cases matches some
// cases, and never a conformance case.
func TestSkippedCasesExist(t *testing.T) {
	requireMachine(t)
	set, err := binaries.Ensure(t.Context(), binaries.Options{Log: t.Output()})
	require.NoError(t, err)
	list, err := exec.CommandContext(t.Context(), set.Path("suite/e2e.test"), "--list-tests").Output()
	require.NoError(t, err)
	for _, skip := range conformance.Skipped() {
		pattern := regexp.MustCompile(`\[sig-network\].*(` + skip.Pattern + `)`)
		assert.Regexp(t, pattern, string(list), "remove it: %s", skip.Reason)
		for line := range strings.Lines(string(list)) {
			assert.False(t, strings.Contains(line, "[Conformance]") && pattern.MatchString(line), "%s: %s", skip.Pattern, line)
		}
	}
}

// version returns the version of Kubernetes.
func (s *suite) version(t *testing.T) string {
	t.Helper()
	n, err := s.core.Nodes().Get(t.Context(), s.nodes[0].Name(), metav1.GetOptions{})
	require.NoError(t, err)
	return n.Status.NodeInfo.KubeletVersion
}

func (s *suite) runSuite(t *testing.T, cases conformance.Cases) []conformance.Outcome {
	t.Helper()
	dir, err := os.MkdirTemp("", "cnikit-suite-")
	require.NoError(t, err)
	t.Logf("the suite writes to %s/suite.log", dir)
	began := time.Now()
	outcomes, err := conformance.Run(t.Context(), s.cluster, s.programs, cases, dir)
	require.NoError(t, err)
	t.Logf("%d cases: %v", len(outcomes), time.Since(began).Round(time.Second))
	t.Cleanup(func() {
		if !t.Failed() {
			assert.NoError(t, os.RemoveAll(dir))
		}
	})
	return outcomes
}
