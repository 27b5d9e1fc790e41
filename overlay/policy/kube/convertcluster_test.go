package kube

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/overlay/policy"
)

func convertSpec(t *testing.T, spec string) policy.ClusterPolicy {
	var object map[string]any
	require.NoError(t, json.Unmarshal([]byte(`{"metadata":{"name":"p"},"status":{"any":1},"spec":`+spec+`}`), &object))
	return ConvertClusterPolicy(object)
}

func TestConvertClusterPolicy(t *testing.T) {
	got := convertSpec(t, `{"tier":"Baseline","priority":7,
		"subject":{"pods":{"namespaceSelector":{"matchLabels":{"a":"b"}},"podSelector":{"matchLabels":{"c":"d"}}}},
		"ingress":[{"name":"in","action":"Pass","protocols":[{"destinationNamedPort":"web"}],
			"from":[{"namespaces":{}},{"pods":{"podSelector":{"matchLabels":{"c":"d"}}}}]}],
		"egress":[{"action":"Deny","to":[{"nodes":{"matchLabels":{"a":"b"}}},{"networks":["10.0.0.0/8","::/0"]}],"protocols":[
			{"tcp":{"destinationPort":{"number":80}}},{"udp":{"destinationPort":{"range":{"start":1,"end":65535}}}},
			{"sctp":{}}]}]}`)
	ab, cd := policy.Match(map[string]string{"a": "b"}), policy.Match(map[string]string{"c": "d"})
	all := new(policy.Selector)
	require.Equal(t, policy.ClusterPolicy{
		Name: "p", Tier: policy.Baseline, Priority: 7, Namespaces: ab, Pods: cd,
		Ingress: []policy.ClusterRule{{
			Name: "in", Action: policy.Pass, Ports: []policy.Port{{Name: "web"}},
			Peers: []policy.ClusterPeer{{Namespaces: all}, {Namespaces: all, Pods: cd}},
		}},
		Egress: []policy.ClusterRule{{
			Action: policy.Deny,
			Peers:  []policy.ClusterPeer{{Nodes: &ab}, {Networks: []netip.Prefix{prefixOf("10.0.0.0/8"), prefixOf("::/0")}}},
			Ports: []policy.Port{
				{Protocol: policy.TCP, Number: 80}, {Protocol: policy.UDP, Number: 1, End: 65535}, {Protocol: policy.SCTP},
			},
		}},
	}, got)
	require.NoError(t, got.Validate())
}

func TestUnreadableRulesFailClosed(t *testing.T) {
	const to, port = `"to":[{"namespaces":{}}]`, `"to":[{"namespaces":{}}],"protocols":[{"tcp":{"destinationPort":%s}}]`
	for fields, want := range map[string]string{
		`"to":[{"namespaces":{}},{"domainNames":["example.com"]}]`: "to[1]: domainNames are not supported",
		`"to":[{"services":{}}]`:                                   `unknown field "to[0].services"`,
		`"to":[{"namespaces":{"matchlabels":{"a":"b"}}}]`:          `unknown field "to[0].namespaces.matchlabels"`,
		`"to":[{}]`:                                "exactly one of",
		`"to":[{"namespaces":{},"pods":{}}]`:       "exactly one of",
		`"to":[{"namespaces":{},"nodes":{}}]`:      "exactly one of",
		`"to":[{"networks":["010.0.0.0/8"]}]`:      `networks has "010.0.0.0/8"`,
		`"to":"all"`:                               "wrong type",
		`"to":[]`:                                  "no peers",
		`"from":[{"namespaces":{}}]`:               `list them in "to"`,
		to + `,"ports":[{"portNumber":{}}]`:        `unknown field "ports"`,
		to + `,"protocols":[{"icmp":{}}]`:          `unknown field "protocols[0].icmp"`,
		to + `,"protocols":[{}]`:                   "protocols[0]: needs exactly one",
		to + `,"protocols":[{"tcp":{},"udp":{}}]`:  "protocols[0]: needs exactly one",
		fmt.Sprintf(port, `{}`):                    "exactly one of number and range",
		fmt.Sprintf(port, `{"number":0}`):          "0-0",
		fmt.Sprintf(port, `{"number":65616}`):      "65616",
		fmt.Sprintf(port, `{"range":{"start":9}}`): "9-0",
	} {
		for action, effect := range map[string]string{"Accept": "is omitted", "Pass": "denies all", "Log": "denies all"} {
			p := convertSpec(t, fmt.Sprintf(`{"tier":"Admin","priority":0,"subject":{"namespaces":{}},
				"egress":[{"action":"Deny",%s},{"action":%q,%s}]}`, to, action, fields))
			require.ErrorContains(t, p.Validate(), "egress[1] "+effect, fields)
			if action != "Log" {
				require.ErrorContains(t, p.Validate(), want, fields)
			}
		}
	}
}

func TestUnreadableSpecsFailClosed(t *testing.T) {
	const subject, rules = `"subject":{"namespaces":{}}`, `"ingress":[{"action":"Deny","from":[{"namespaces":{}}]}]`
	for fields, want := range map[string]string{
		`"priority":1,"subject":{"nodes":{}},` + rules:        `applies to all pods, and only denies: subject: unknown field`,
		`"priority":1,"subject":{},` + rules:                  "applies to all pods",
		`"priority":1,` + rules:                               "subject: is missing",
		`"priority":1,"dryRun":true,` + subject + "," + rules: `ingress[0] denies all connections: spec: unknown field "dryRun"`,
		`"priority":1,"egres":[],` + subject:                  `is omitted: spec: unknown field "egres"`,
		`"priority":1,"egress":{},` + subject:                 "egress[0] denies all",
		`"priority":"high",` + subject + "," + rules:          "ingress[0] denies all",
		`"priority":1001,` + subject + "," + rules:            "priority is 1001",
		subject + "," + rules:                                 "priority is missing",
	} {
		require.ErrorContains(t, convertSpec(t, `{"tier":"Admin",`+fields+`}`).Validate(), want, fields)
	}
	require.Error(t, ConvertClusterPolicy(nil).Validate())
}

func TestConvertNode(t *testing.T) {
	labels := map[string]string{"role": "control"}
	require.Equal(t, policy.Node{
		Name: "a", Labels: policy.NewLabels(labels),
		Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")},
	}, ConvertNode(&corev1.Node{
		ObjectMeta: metav1.ObjectMeta{Name: "a", Labels: labels},
		Status: corev1.NodeStatus{Addresses: []corev1.NodeAddress{
			{Type: corev1.NodeExternalIP, Address: "2001:db8::1"}, {Type: corev1.NodeHostName, Address: "a"},
			{Type: corev1.NodeInternalIP, Address: "192.0.2.1"}, {Type: corev1.NodeExternalIP, Address: "192.0.2.1"},
		}},
	}))
}
