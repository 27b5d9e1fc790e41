package conformance

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
)

// Cases selects the cases of one run by regular expressions on their whole names.
type Cases struct {
	Focus string
	Skip  []string
}

// Conformance returns the network cases that every network for Kubernetes must pass.
func Conformance() Cases { return Cases{Focus: `\[sig-network\].*\[Conformance\]`} }

// Policy returns the cases for NetworkPolicy. Three of them need a kernel with SCTP.
func Policy(sctp bool) Cases {
	cases := Cases{Focus: `\[sig-network\] Netpol`}
	if !sctp {
		cases.Skip = []string{`\[Feature:SCTPConnectivity\]`}
	}
	return cases
}

// PolicySample returns two cases of [Policy], one for each direction.
func PolicySample() Cases {
	return Cases{Focus: `Netpol.*should allow (ingress access from updated pod|egress access on one named port)`}
}

// Terminating returns the cases whose server exits after 100 seconds. They call kubectl up to 15 times meanwhile, which
// takes too long on a slow machine while other cases start pods.
func Terminating() Cases {
	return Cases{Focus: `\[sig-network\] Services should fallback to (local )?terminating endpoints`}
}

// Wide returns all network cases except the [Skipped] and the [Terminating] ones.
func Wide() Cases {
	wide := Cases{Focus: `\[sig-network\]`, Skip: []string{Terminating().Focus}}
	for _, s := range Skipped() {
		wide.Skip = append(wide.Skip, s.Pattern)
	}
	return wide
}

// processes is the number of parallel cases. They mostly wait, so eight are suitable for two
// cores. With more, cases time out on a busy machine.
const processes = 8

// Run runs cases and returns their outcomes. The output of the suite is written to
// dir/suite.log. A failed case is an outcome; an error means that there are no outcomes.
func Run(ctx context.Context, c *cluster.Cluster,
	programs cluster.Binaries, cases Cases, dir string,
) ([]Outcome, error) {
	const report = "report.json"
	log, err := os.Create(filepath.Join(dir, "suite.log"))
	if err != nil {
		return nil, fmt.Errorf("run the end-to-end suite: %w", err)
	}
	defer func() { _ = log.Close() }() // the suite has its own
	args := []string{
		"--procs=" + strconv.Itoa(processes), "--no-color", "--timeout=2h",
		"--json-report=" + report, "--output-dir=" + dir, "--focus=" + cases.Focus,
	}
	for _, s := range cases.Skip {
		args = append(args, "--skip="+s)
	}
	args = append(args, programs.Path("suite/e2e.test"), "--",
		"--provider=skeleton", "--kubeconfig="+c.Kubeconfig(), "--kubectl-path="+programs.Path("kube/kubectl"),
		"--num-nodes="+strconv.Itoa(len(c.Nodes())), "--disable-log-dump", "--dump-logs-on-failure=false")
	suite := c.Command(ctx, programs.Path("suite/ginkgo"), args...)
	suite.Env = append(suite.Env, "PWD=/") // ginkgo searches the suite from there
	suite.Stdout, suite.Stderr = log, log
	failure := suite.Run() // a failed case also returns an error
	data, err := os.ReadFile(filepath.Join(dir, report))
	if err != nil {
		return nil, fmt.Errorf("run the end-to-end suite: %w; see %s",
			errors.Join(failure, context.Cause(ctx), err), log.Name())
	}
	return read(data)
}

// Outcome is the outcome of a case.
type Outcome struct {
	Name    string
	Failure string // empty if the case passed
}

// read returns the outcomes in a report of ginkgo.
func read(report []byte) ([]Outcome, error) {
	var suites []struct {
		SpecReports []struct {
			ContainerHierarchyTexts []string
			LeafNodeType            string
			LeafNodeText            string
			State                   string
			Failure                 struct{ Message string }
		}
	}
	if err := json.Unmarshal(report, &suites); err != nil {
		return nil, fmt.Errorf("read the report of the end-to-end suite: %w", err)
	}
	var all []Outcome
	for _, suite := range suites {
		for _, r := range suite.SpecReports {
			o := Outcome{Name: strings.Join(append(r.ContainerHierarchyTexts, r.LeafNodeText), " ")}
			switch {
			case r.State == "skipped" || r.State == "pending":
				continue
			case r.State != "passed":
				o.Failure = r.State + ": " + r.Failure.Message
			}
			if r.LeafNodeType != "It" { // it runs before or after all cases, and counts if it fails
				o.Name = r.LeafNodeType
				if o.Failure == "" {
					continue
				}
			}
			all = append(all, o)
		}
	}
	return all, nil
}
