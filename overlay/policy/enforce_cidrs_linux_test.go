package policy

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPacketsWithPodCIDRsEqualTheNaiveEvaluator(t *testing.T) {
	r := newTestNode(t, withTiers, withCIDRs).wire(TCP, UDP)
	m := newModel(1, r.Sink())
	for range min(rounds(t, 3, 10), 40) {
		for range 8 {
			m.step(r.Sink())
		}
		r.settle()
		r.require(connections(TCP, UDP), m.allows)
	}
}

// The host "outside" is in a Pod CIDR, and no pod has its addresses.
func TestUnknownPodsFailClosedInTheKernel(t *testing.T) {
	r := newTestNode(t, withTiers, withCIDRs).wire(TCP, UDP)
	deny := ClusterRule{Action: Deny, Peers: podsOf(app("other"))}
	accept := ClusterRule{Action: Accept, Peers: networks("10.0.0.0/16", "fd00::/16")}
	for name, rules := range map[string][]ClusterRule{
		"rule by rule":       {deny},
		"tenants":            tenants().ClusterPolicies[0].Ingress,
		"a tree that passes": {deny, deny, deny, deny},
		"a tree that admits": {deny, deny, deny, accept, {Action: Deny, Peers: networks("0.0.0.0/0", "::/0")}},
	} {
		t.Log(name)
		c := tenants()
		c.ClusterPolicies[0].Ingress, c.ClusterPolicies[0].Egress = rules, rules
		r.enforce(c)
		for host, allowed := range map[int]bool{farWeb: true, other: false, outside: false} {
			r.reach(allowed, addressesOf(host), addressesOf(db), dbPort)
			r.reach(allowed, addressesOf(db), addressesOf(host), dbPort)
		}
		r.Sink().Pods.Set(podAt(outside, "web"))
		r.settle()
		r.reach(true, addressesOf(outside), addressesOf(db), dbPort)
	}
}

func TestSavedPodCIDRsMeanTheSame(t *testing.T) {
	r := newTestNode(t, withTiers, withCIDRs).wire(TCP, UDP)
	r.enforce(tenants())
	r.stop()
	saved, file := r.run("nft", "--stateless", "list ruleset"), filepath.Join(t.TempDir(), "ruleset")
	r.must(os.WriteFile(file, []byte("flush ruleset\n"+saved), 0o600))
	r.run("nft", "-f", file)
	require.Equal(t, saved, r.run("nft", "--stateless", "list ruleset"))
	r.reach(false, addressesOf(outside), addressesOf(db), dbPort)
	r.reach(true, addressesOf(farWeb), addressesOf(db), dbPort)
}
