package conformance

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
)

//nolint:lll // the lines of a document
const documentHead = `# Kubernetes' own end-to-end suite

The network cases of Kubernetes' end-to-end suite, unchanged, on three nodes with [the bridge + VXLAN
example](../examples/bridge-vxlan/deploy) as deployed by default, real kubelets, containerd, kube-proxy and CoreDNS. Every
network for Kubernetes has to pass the conformance cases. ` + "`make conformance-k8s`" + ` writes this page from its runs, also
those with WIDE=yes, POLICY=yes and PROXY=iptables.
` + "`CNIKIT_SUITE=write make soak-ptp`" + ` writes the row of the chart with ` + "`plugin=ptp`" + `.

| cases | Kubernetes | kube-proxy | passed | failed |
|---|---|---|---|---|
`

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
	s.WriteString(section)
	s.WriteString(leftOutHeading + "| cases | reason |\n|---|---|\n")
	for _, skip := range Skipped() {
		fmt.Fprintf(&s, "| `%s` | %s |\n", strings.ReplaceAll(skip.Pattern, "|", `\|`), skip.Reason)
	}
	s.WriteString("\n## Conformance cases\n\n")
	if r.Cases != "conformance" {
		_, list, _ := strings.Cut(old, "\n## Conformance cases\n\n")
		return s.String() + list
	}
	var names []string
	for _, o := range r.Outcomes {
		names = append(names, o.Name)
	}
	slices.Sort(names)
	for _, name := range names {
		fmt.Fprintf(&s, "- %s\n", name)
	}
	return s.String()
}

// Skip describes skipped cases.
type Skip struct {
	Pattern string // regular expression on whole names
	Reason  string
}

// Skipped returns the network cases that cannot pass here, or that disturb others.
func Skipped() []Skip {
	return []Skip{
		{`\[Feature:NetworkPolicy\]`, "the policy run has them"},
		{
			`when ExternalTrafficPolicy changes`,
			"a node that asks its own node port is masqueraded, and by the address of the tunnel when the pod is elsewhere: " +
				"so with every overlay whose tunnel has an address",
		},
		{`\[Feature:SCTPConnectivity\]`, "the kernel has to have SCTP"},
		{`\[Feature:Networking-`, "asks for the internet"},
		{`\[Feature:LoadBalancer\]|LoadBalancers`, "asks for the load balancer of a cloud"},
		{`Provider:`, "asks for the machines of a cloud"},
		{`\[Feature:KubeProxyNFAcct\]|\[Feature:LocalhostNodePorts\]`, "kube-proxy has it in its iptables mode alone"},
		{`DNS configMap`, "replaces the DNS of the cluster, which other cases use"},
		{`\[Feature:PerformanceDNS\]|iperf2`, "measures, for which it needs a machine to itself"},
		{`\[Disruptive\]`, "stops components through ssh"},
		{`\[Slow\]`, "takes longer than all others together"},
	}
}
