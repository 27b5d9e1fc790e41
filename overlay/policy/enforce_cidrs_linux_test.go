package policy

import (
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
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

// A sender is denied by its labels while it is known, and otherwise as an unknown pod. It sends all the time.
func TestNoPacketPassesWhileAPodComesAndGoes(t *testing.T) {
	deny := ClusterRule{Action: Deny, Peers: podsOf(app("web"))}
	accept := ClusterRule{Action: Accept, Peers: networks("10.0.0.0/16")}
	for name, denials := range map[string]int{"rule by rule": 1, "port tree": shortTier} {
		t.Run(name, func(t *testing.T) {
			r, c := newTestNode(t, withTiers, withCIDRs).wire(UDP), tenants()
			from, to := addressesOf(farWeb)[0], netip.AddrPortFrom(addressesOf(db)[0], dbPort+100)
			r.enforce(c)
			r.flow(from, to.Addr())
			c.ClusterPolicies[0].Ingress = append(slices.Repeat([]ClusterRule{deny}, denials), accept)
			r.enforce(c)
			server := r.socket(r.at[to.Addr()], UDP, to.Addr(), to.Port())
			defer unix.Close(server)
			r.must(unix.SetNonblock(server, true))
			p, pods := r.dial(connection{UDP, from, to}), r.Sink().Pods
			defer unix.Close(p.fd)
			p.flood(rounds(t, 6, 40), func(round int) {
				[]func(...Pod){pods.Delete, pods.Set}[round%2](podAt(farWeb, "web"))
				r.settle()
			})
			require.False(t, probe{fd: server}.answered(silence))
		})
	}
}
