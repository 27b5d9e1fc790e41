package kube

import (
	"encoding/json"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"

	"github.com/cnikit/cnikit/overlay/policy"
)

func parse[T any](t *testing.T, text string) *T {
	var object T
	require.NoError(t, json.Unmarshal([]byte(text), &object))
	return &object
}

func TestConvert(t *testing.T) {
	convert := func(spec string) policy.Policy {
		return Convert(parse[networkingv1.NetworkPolicy](t, `{"spec":`+spec+`}`))
	}
	require.Equal(t, policy.Policy{
		Pods:    policy.Selector{{Key: "a", Operator: policy.In, Values: []string{"b"}}, {Key: "c", Operator: policy.Exists}},
		Ingress: &policy.Isolation{},
		Egress: &policy.Isolation{Allow: []policy.Rule{{
			Peers: []policy.Peer{{}, {Namespaces: new(policy.Selector)}, {Block: &policy.Block{
				Prefix: prefixOf("::/0"), Except: []netip.Prefix{prefixOf("fd00::/8")},
			}}},
			Ports: []policy.Port{
				{Protocol: policy.TCP, Name: "http"}, {Protocol: policy.UDP, Number: 1, End: 9}, {Protocol: policy.SCTP},
			},
		}}},
	}, convert(`{"podSelector":{"matchLabels":{"a":"b"},"matchExpressions":[{"key":"c","operator":"Exists"}]},"egress":[{
		"to":[{"podSelector":{}},{"namespaceSelector":{}},{"ipBlock":{"cidr":"::/0","except":["fd00::/8"]}}],
		"ports":[{"port":"http"},{"protocol":"UDP","port":1,"endPort":9},{"protocol":"SCTP"}]}]}`))
	require.Equal(t, policy.Policy{Egress: &policy.Isolation{}}, convert(`{"policyTypes":["Egress"],"ingress":[{}]}`))
	require.Equal(t, policy.Policy{Ingress: &policy.Isolation{}}, convert(`{"policyTypes":["Ingress"],"egress":[{}]}`))
	for _, rule := range []string{
		`"from":[{"serviceSelector":{}}]`, `"from":[{"ipBlock":{"cidr":"10.0.0.0/8","except":["010.1.0.0/16"]}}]`,
		`"ports":[{"port":0}]`, `"ports":[{"port":65616}]`, `"ports":[{"protocol":"ICMP"}]`,
	} {
		require.Error(t, convert(`{"ingress":[{`+rule+`}]}`).Validate(), rule)
	}
}

func TestConvertPod(t *testing.T) {
	pod, wanted := ConvertPod(parse[corev1.Pod](t, `{
		"metadata":{"namespace":"x","name":"a","uid":"mirror","annotations":{"kubernetes.io/config.mirror":"static"},
			"labels":{"a":"b"},"deletionTimestamp":"2025-01-01T00:00:00Z"},
		"spec":{"nodeName":"n","containers":[{"ports":[{"containerPort":1},{"name":"dns","containerPort":53,"protocol":"UDP"}]}],
			"initContainers":[{"ports":[{"name":"early","containerPort":2}]},{"restartPolicy":"Always","ports":[{"name":"proxy","containerPort":3}]}]},
		"status":{"conditions":[{"type":"PodReadyToStartContainers","status":"True","lastTransitionTime":"1970-01-01T00:00:09Z"}],
			"podIPs":[{"ip":"10.0.0.2"},{"ip":"fd00::2"}]}}`))
	require.True(t, wanted)
	require.Equal(t, policy.Pod{
		Namespace: "x", Name: "a", UID: "static", Node: "n", Labels: policy.NewLabels(map[string]string{"a": "b"}),
		Terminating: true, Since: time.Unix(9, 0),
		Addresses: []netip.Addr{netip.MustParseAddr("10.0.0.2"), netip.MustParseAddr("fd00::2")},
		Ports: []policy.NamedPort{
			{Name: "dns", Protocol: policy.UDP, Number: 53}, {Name: "proxy", Protocol: policy.TCP, Number: 3},
		},
	}, pod)
	for _, text := range []string{
		`{}`, `{"spec":{"nodeName":"n","hostNetwork":true}}`, `{"spec":{"nodeName":"n"},"status":{"phase":"Failed"}}`,
	} {
		_, wanted := ConvertPod(parse[corev1.Pod](t, text))
		require.False(t, wanted, text)
	}
}
