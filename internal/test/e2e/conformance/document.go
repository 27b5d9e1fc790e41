package conformance

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
)

// In the texts of the document, ~ stands for a backtick.
const (
	documentHead = `# Kubernetes conformance results

These are the results of Kubernetes' own end-to-end network tests, unchanged, on the default deployment of
[the bridge + VXLAN network](../../examples/bridge-vxlan/deploy). The cluster has three nodes with real kubelets,
containerd, kube-proxy and CoreDNS. Every Kubernetes network must pass the conformance cases; the wide run adds all
other network cases that can run here, and the policy run tests NetworkPolicy.

| cases | Kubernetes | kube-proxy | passed | failed |
|---|---|---|---|---|
`
	documentUsage = `
To repeat a run and rewrite its row, run ~make conformance-k8s~ as root, optionally with ~WIDE=yes~, ~POLICY=yes~ or
~PROXY=iptables~. For the ptp row, run ~make soak-kubernetes CONFORMANCE=write~. The conformance cases are named in
[cases.txt](../../internal/test/e2e/conformance/testdata/cases.txt).
`
)

func withBackticks(text string) string { return strings.ReplaceAll(text, "~", "`") }

// WithPTP names the conformance cases on the chart with plugin=ptp.
const WithPTP = "conformance, with ptp"

// Record is a run in the form for the document.
type Record struct {
	Cases      string // "conformance", [WithPTP], "wide" or "policy"
	Kubernetes string // version
	Proxy      string // mode of kube-proxy
	Outcomes   []Outcome
}

func (r Record) row() string {
	var failed []string
	for _, o := range r.Outcomes {
		if o.Failure != "" {
			failed = append(failed, o.Name)
		}
	}
	slices.Sort(failed)
	return fmt.Sprintf("| %s | %s | %s | %d | %s |\n", r.Cases, r.Kubernetes, r.Proxy,
		len(r.Outcomes)-len(failed), strings.Join(append([]string{fmt.Sprint(len(failed))}, failed...), "<br>"))
}

// Document returns the document with the row of a run. Other rows are not changed.
func Document(old string, r Record) string {
	s := strings.Builder{}
	s.WriteString(documentHead)
	for _, cases := range []string{"conformance", WithPTP, "wide", "policy"} {
		for _, proxy := range []string{cluster.ProxyNFTables, cluster.ProxyIPTables} {
			if cases == r.Cases && proxy == r.Proxy {
				s.WriteString(r.row())
				continue
			}
			s.WriteString(regexp.MustCompile(`(?m)^\| ` + cases + ` \| [^|]* \| ` + proxy + ` \|.*\n`).FindString(old))
		}
	}
	_, section, _ := splitAtClusterSection(old)
	s.WriteString(withBackticks(documentUsage) + section)
	s.WriteString(leftOutHeading + "The wide run skips these cases:\n\n| cases | reason |\n|---|---|\n")
	for _, skip := range Skipped() {
		fmt.Fprintf(&s, "| `%s` | %s |\n", strings.ReplaceAll(skip.Pattern, "|", `\|`), skip.Reason)
	}
	return s.String()
}

// Names returns the sorted names of the cases, one on each line, as in testdata/cases.txt.
func (r Record) Names() string {
	var names []string
	for _, o := range r.Outcomes {
		names = append(names, o.Name+"\n")
	}
	slices.Sort(names)
	return strings.Join(names, "")
}

// Skip describes skipped cases.
type Skip struct {
	Pattern string // regular expression on whole names
	Reason  string
}

// Skipped returns the network cases that cannot pass here, or that disturb others.
func Skipped() []Skip {
	return []Skip{
		{`\[Feature:NetworkPolicy\]`, "covered by the policy run"},
		{
			`when ExternalTrafficPolicy changes`,
			"a node that calls its own node port is masqueraded to the tunnel's address if the pod is remote, " +
				"as in every overlay whose tunnel has an address",
		},
		{`\[Feature:SCTPConnectivity\]`, "need a kernel with SCTP"},
		{`\[Feature:Networking-`, "need the internet"},
		{`\[Feature:LoadBalancer\]|LoadBalancers`, "need a cloud load balancer"},
		{`Provider:`, "need cloud machines"},
		{`\[Feature:KubeProxyNFAcct\]|\[Feature:LocalhostNodePorts\]`, "need kube-proxy's iptables mode"},
		{`DNS configMap`, "replace the cluster DNS, which other cases use"},
		{`\[Feature:PerformanceDNS\]|iperf2`, "benchmarks that need an idle machine"},
		{`\[Disruptive\]`, "stop components over SSH"},
		{`\[Slow\]`, "take longer than all others together"},
	}
}
