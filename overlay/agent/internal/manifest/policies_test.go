package manifest

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// repeat joins n items that differ in a number.
func repeat(format string, n int) string {
	var items []string
	for i := range n {
		items = append(items, fmt.Sprintf(format, i+1))
	}
	return strings.Join(items, ", ")
}

func clusterRule(fields string) string {
	return clusterHead + "  egress: [{action: Deny, " + fields + "}]"
}
func clusterPeer(peer string) string { return clusterRule("to: [" + peer + "]") }
func clusterPorts(list string) string {
	return clusterRule("to: [{namespaces: {}}], protocols: [" + list + "]")
}

const (
	numberedRule = "{name: r%d, action: Deny, from: [{namespaces: {}}]}"
	numberedPort = "{tcp: {destinationPort: {number: %d}}}"
)

// refusedPolicies are keyed by a part of the error. Kubernetes 1.37 refuses each, with the CRD of version 0.3.1.
func refusedPolicies() map[string]string {
	metadata := func(fields string) string { return strings.Replace(policyHead, "name: p", fields, 1) }
	return map[string]string{
		`metadata.name: Invalid value: "Deny_All"`: strings.Replace(clusterHead, "name: c", "name: Deny_All", 1),
		`metadata.name: Invalid value: "a\nb"`:     metadata(`name: "a\nb"`),
		`metadata.namespace: Invalid value: "a.b"`: metadata("name: p, namespace: a.b"),
		`metadata.labels: Invalid value: "a b"`:    metadata("name: p, labels: {x: a b}"),
		"spec.policyTypes: has 3":                  policyHead + "spec: {policyTypes: [Ingress, Egress, Ingress]}",

		"spec.ingress: has 26":            clusterHead + "  ingress: [" + repeat(numberedRule, 26) + "]",
		"egress[0].name: has 101":         clusterRule("to: [{nodes: {}}], name: " + strings.Repeat("n", 101)),
		"egress[0].to: has 26":            clusterPeer(repeat("{nodes: {matchLabels: {a: b%d}}}", 26)),
		"to[0].networks: has 26":          clusterPeer("{networks: [" + repeat("192.0.2.%d/32", 26) + "]}"),
		"to[0].networks: is empty":        clusterPeer("{networks: []}"),
		"networks: has 10.0.0.0/8 twice":  clusterPeer("{networks: [10.0.0.0/8, 10.0.0.0/8]}"),
		"is 10.0.0.1/8; write 10.0.0.0/8": clusterPeer("{networks: [10.0.0.1/8]}"),
		"to[0].pods: lacks podSelector":   clusterPeer("{pods: {namespaceSelector: {}, podSelector: }}"),
		"to[0]: has 2 keys":               clusterPeer("{namespaces: {}, domainNames: [a.b]}"),
		`domainNames[0]: is "*"`:          clusterPeer("{domainNames: ['*']}"),
		"protocols: is empty":             clusterPorts(""),
		"protocols: has 26":               clusterPorts(repeat(numberedPort, 26)),
		"tcp: lacks destinationPort":      clusterPorts("{tcp: {}}"),
		"range: starts and ends at 80":    clusterPorts("{udp: {destinationPort: {range: {start: 80, end: 80}}}}"),

		"subject.pods: lacks podSelector": strings.Replace(clusterHead, "namespaces: {}", "pods: {namespaceSelector: {}}", 1),
		"do not have a port named":        clusterRule("to: [{domainNames: [a.b]}], protocols: [{destinationNamedPort: a}]"),
	}
}

func acceptedPolicies() []string {
	return []string{
		clusterHead + "  egress: []\n  ingress: [" + repeat(numberedRule, 25) + "]",
		clusterRule("to: [{nodes: {}}], protocols: null, name: " + strings.Repeat("ü", 100)),
		clusterPeer("{networks: [" + repeat("192.0.2.%d/32", 24) + ", '2001:DB8::/32'], nodes: null}"),
		clusterPeer("{pods: {podSelector: {matchLabels: {tcp: a, pods: b, networks: c}}}}"),
		clusterPeer("{domainNames: ['*.Example.com.']}"),
		clusterPorts(repeat(numberedPort, 24) + ", {udp: {destinationPort: {range: {start: 80, end: 81}}}}"),
		strings.Replace(policyHead, "name: p", "name: a.b", 1) + "spec: {policyTypes: [Egress, Egress]}",
	}
}

func TestPoliciesAreJudgedAsByTheAPIServer(t *testing.T) {
	for want, text := range refusedPolicies() {
		_, err := read(text)
		assert.ErrorContains(t, err, want)
	}
	for _, text := range acceptedPolicies() {
		_, err := read(text)
		assert.NoError(t, err, text)
	}
}

func TestHostBitsThatOnlyOlderServersAccept(t *testing.T) {
	o, err := read(policyHead + "spec: {ingress: [{from: [{ipBlock: {cidr: 10.0.0.1/8}}]}]}")
	require.NoError(t, err)
	require.Len(t, o.Warnings, 1)
	assert.Contains(t, o.Warnings[0], "write 10.0.0.0/8")
}
