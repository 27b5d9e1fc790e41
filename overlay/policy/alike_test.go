package policy_test

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/policy"
)

func TestAlike(t *testing.T) {
	e, err := policy.New(policy.Config{Node: "a", ClusterPolicies: true, PodCIDRs: true})
	require.NoError(t, err)
	sink, prefix := e.Sink(), netip.MustParsePrefix
	node4, node6 := netip.MustParseAddr("10.244.1.0"), netip.MustParseAddr("fd00:1::")
	sink.Pods.Replace(nil)
	sink.Namespaces.Replace(nil)
	sink.Nodes.Replace(nil)
	sink.PodCIDRs.Replace([]policy.PodCIDR{{Prefix: prefix("10.244.1.0/24"), Node: "a"}})
	sink.Policies.Replace(nil)
	require.Nil(t, e.Alike(node4), "before the cluster policies")
	sink.ClusterPolicies.Replace(nil)

	block := func(cidr string, except ...netip.Prefix) policy.Peer {
		return policy.Peer{Block: &policy.Block{Prefix: prefix(cidr), Except: except}}
	}
	allow := func(peers ...policy.Peer) policy.Rule { return policy.Rule{Peers: peers} }
	const all, ten = "[[0.0.0.0 255.255.255.255]]", "[[10.0.0.0 10.255.255.255]]"
	for name, test := range map[string]struct {
		rules []policy.Rule
		want  string
	}{
		"no peers":         {[]policy.Rule{{}}, all},
		"all pods":         {[]policy.Rule{allow(policy.Peer{Namespaces: &policy.Selector{}})}, all},
		"only clients":     {[]policy.Rule{allow(block("192.0.2.0/24"))}, all},
		"all but the pods": {[]policy.Rule{allow(block("0.0.0.0/0", prefix("10.0.0.0/8")))}, all},
		"the other family": {[]policy.Rule{allow(block("::/0", prefix("2001:db8::/32")))}, all},
		"an invalid block": {[]policy.Rule{allow(block("10.0.0.0/8"), policy.Peer{Block: &policy.Block{}})}, all},
		"the pods":         {[]policy.Rule{allow(block("10.0.0.0/8"))}, ten},
		"two rules":        {[]policy.Rule{allow(block("10.0.0.0/8")), allow(block("0.0.0.0/0"))}, ten},
		"two blocks":       {[]policy.Rule{allow(block("10.0.0.0/8"), block("11.0.0.0/8"))}, "[[10.0.0.0 11.255.255.255]]"},
		"all but a network": {
			[]policy.Rule{allow(block("0.0.0.0/0", prefix("192.0.2.0/24")))},
			"[[0.0.0.0 192.0.1.255] [192.0.3.0 255.255.255.255]]",
		},
	} {
		isolation := &policy.Isolation{Allow: test.rules}
		sink.Policies.Set(policy.Policy{Namespace: "remote", Name: "p", Ingress: isolation})
		require.Equal(t, test.want, fmt.Sprint(e.Alike(node4)), name)
		sink.Policies.Set(policy.Policy{Namespace: "remote", Name: "p", Egress: isolation})
		require.Equal(t, all, fmt.Sprint(e.Alike(node4)), "egress: "+name)
	}

	addresses := []netip.Addr{netip.MustParseAddr("10.244.1.2"), netip.MustParseAddr("10.9.0.2")}
	sink.Pods.Set(policy.Pod{Namespace: "shop", Name: "stray", Node: "a", Addresses: addresses})
	require.Equal(t, "[[0.0.0.0 10.9.0.1] [10.9.0.3 255.255.255.255]]", fmt.Sprint(e.Alike(node4)))

	networks := func(cidr string) policy.ClusterPeer {
		return policy.ClusterPeer{Networks: []netip.Prefix{prefix(cidr)}}
	}
	for _, test := range []struct {
		action policy.Action
		peer   policy.ClusterPeer
		want   string
	}{
		{policy.Deny, networks("::/1"), "[[8000:: ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]]"},
		{policy.Accept, networks("fd00:1::/112"), "[[fd00:1:: fd00:1::ffff]]"},
		{policy.Pass, networks("fd00:1::/112"), "[[fd00:1:: fd00:1::ffff]]"},
		{policy.Accept, policy.ClusterPeer{Nodes: &policy.Selector{}}, "[[fd00:1:: fd00:1::]]"},
	} {
		rules := []policy.ClusterRule{{Action: test.action, Peers: []policy.ClusterPeer{test.peer}}}
		sink.ClusterPolicies.Replace([]policy.ClusterPolicy{{Name: "c", Tier: policy.Admin, Ingress: rules}})
		require.Equal(t, test.want, fmt.Sprint(e.Alike(node6)), test)
	}
}
