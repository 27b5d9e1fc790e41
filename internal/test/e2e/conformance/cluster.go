package conformance

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
)

// These are the outcomes of a case of the suite for ClusterNetworkPolicy.
const (
	Passed = "passed"
	Failed = "failed"
	NotRun = "not run"
)

// These match the names of cases.
const (
	sctpCases         = `SCTP|Gress|InlineCIDR|NodePeers|PortRange`
	experimentalCases = `NamedPort|NodePeers`
)

// SendsSCTP reports whether a case of the suite for ClusterNetworkPolicy needs a kernel with SCTP.
func SendsSCTP(name string) bool { return regexp.MustCompile(sctpCases).MatchString(name) }

// RunClusterSuite runs the conformance suite of ClusterNetworkPolicy, and returns the outcomes by the names of all its
// cases. The cluster needs the definition of the resource. The output is written to dir/suite.log.
func RunClusterSuite(ctx context.Context, c *cluster.Cluster, program string, sctp bool, dir string,
) (outcomes map[string]string, _ error) {
	log, err := os.Create(filepath.Join(dir, "suite.log"))
	if err != nil {
		return nil, fmt.Errorf("run the suite of ClusterNetworkPolicy: %w", err)
	}
	defer func() { _ = log.Close() }() // the suite has its own
	report := filepath.Join(dir, "report.json")
	args := []string{"-kubeconfig=" + c.Kubeconfig(), "-report=" + report, "-test.v"}
	if !sctp {
		args = append(args, "-sctp=false", "-test.skip=Suite/("+sctpCases+")")
	}
	suite := c.Command(ctx, program, args...)
	suite.Stdout, suite.Stderr = log, log
	failure := suite.Run() // a failed case also returns an error
	data, err := os.ReadFile(report)
	if err == nil {
		err = json.Unmarshal(data, &outcomes)
	}
	if err != nil {
		return nil, fmt.Errorf("run the suite of ClusterNetworkPolicy: %w; see %s",
			errors.Join(failure, context.Cause(ctx), err), log.Name())
	}
	return outcomes, nil
}

// ClusterRecord is a run of the suite for ClusterNetworkPolicy in the form for the document.
type ClusterRecord struct {
	Suite, Kubernetes string // versions
	Outcomes          map[string]string
}

const (
	clusterHeading = "\n## ClusterNetworkPolicy\n\n"
	leftOutHeading = "\n## Limits\n\n"
)

const clusterHead = `[Cluster policies](../run/network-policy.md#set-cluster-wide-rules) are tested with the conformance suite of
sigs.k8s.io/network-policy-api, with all its features. The cases are unchanged, but a probe retries for a minute instead
of ten seconds. On a kernel without SCTP, the cases that send it are not run, and the pods have no SCTP servers.

~make soak-policy~ checks this table and
[the outcome of each case](../../internal/test/e2e/conformance/testdata/cluster-cases.txt); add ~CONFORMANCE=write~ to
rewrite them.

| suite | Kubernetes | passed | failed | not run |
|---|---|---|---|---|
`

// Row returns the line of a case in [ClusterRecord.Rows].
func (r ClusterRecord) Row(name string) string {
	channel, outcome := "standard", r.Outcomes[name]
	if regexp.MustCompile(experimentalCases).MatchString(name) {
		channel = "experimental"
	}
	if outcome == NotRun && SendsSCTP(name) {
		outcome += ": sends SCTP"
	}
	return fmt.Sprintf("| %s | %s | %s |\n", name, channel, outcome)
}

// Rows returns the lines of all cases, as in testdata/cluster-cases.txt.
func (r ClusterRecord) Rows() string {
	var rows strings.Builder
	for _, name := range slices.Sorted(maps.Keys(r.Outcomes)) {
		rows.WriteString(r.Row(name))
	}
	return rows.String()
}

// Document returns the document with the section of this run. The other sections are not changed.
func (r ClusterRecord) Document(old string) string {
	count := map[string]int{}
	for _, outcome := range r.Outcomes {
		count[outcome]++
	}
	before, _, after := splitAtClusterSection(old)
	return before + clusterHeading + withBackticks(clusterHead) +
		fmt.Sprintf("| %s | %s | %d | %d | %d |\n",
			r.Suite, r.Kubernetes, count[Passed], count[Failed], count[NotRun]) + after
}

// splitAtClusterSection returns an empty section if the document lacks it.
func splitAtClusterSection(document string) (before, section, after string) {
	start, _, _ := strings.Cut(document, leftOutHeading)
	before, _, _ = strings.Cut(start, clusterHeading)
	return before, start[len(before):], document[len(start):]
}
