package agent_test

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

// addGateway attaches a pod that answers for the address of a remote site, and a client with a route through it.
func (r *gateRig) addGateway() (gateway, client *pod, site netip.Addr) {
	site = netip.MustParseAddr("198.51.100.2")
	gateway, client = r.add("vpn/gateway"), r.add("free/client")
	gateway.inside().do(r.t, fmt.Sprintf("ip addr add %v/32 dev eth0", site))
	client.inside().do(r.t, fmt.Sprintf("ip route add %v via %v", site, gateway.ips[0]))
	return gateway, client, site
}

func TestAPodWithSpoofedPacketsIsNamed(t *testing.T) {
	long(t)
	r := newGateRig(t)
	r.runWithPolicies("-network-policy-audit-namespaces=vpn,free")
	gateway, client, site := r.addGateway()
	client.requireCutOff(t, site, "the audit mode of a namespace leaves the guard on")

	dropped := finding{
		Code: codes.SpoofedPackets, Subject: "vpn/gateway",
		Text: []string{"are dropped", "-network-policy-routers", "policyRouters"},
	}
	r.awaitFinding(t, dropped)

	now := r.awaitStatus(t, isReady)
	require.False(t, finding{Code: codes.SpoofedPackets, Subject: "free/client"}.in(now.warnings()))
	requireFinding(t, findingsAt(now.Findings, "advisory"), dropped) // does not fail the command check
	r.awaitPage(t, "/metrics", `cnikit_agent_findings{code="spoofed-packets"} 1`)
	r.awaitPage(t, strictProbe, "200 OK")

	gateway.inside().do(t, "ip link set eth0 down")
	r.do(t, "nft flush set bridge cnikit_sources_cnikit spoofing") // as the kernel does after a minute
	r.awaitNoFinding(t, dropped)
}

func TestClusterWideAuditOnlyCountsSpoofedPackets(t *testing.T) {
	long(t)
	r := newGateRig(t)
	r.runWithPolicies("-network-policy-audit")
	_, client, site := r.addGateway()
	client.reach(t, site)
	r.awaitFinding(t, finding{Code: codes.SpoofedPackets, Subject: "vpn/gateway", Text: []string{"would be dropped"}})

	r.kill(t)
	r.add("free/late")
	client.reach(t, site) // the plugin has written the table without the agent

	r.api.forbidPolicies() // audit mode ends without the lists
	r.run("-network-policy")
	r.awaitOutput(t, "nft list chain bridge cnikit_sources_cnikit reported", "drop", 1)
	client.requireCutOff(t, site, "after audit mode")

	r.stop(t)
	r.api.permit()
	r.runWithPolicies("-network-policy-routers=vpn")
	client.reach(t, site)
	r.awaitNoFinding(t, finding{Code: codes.SpoofedPackets})
}

// testTakeOverOfCounters changes between this release and one whose drops lack counters. A pod that spoofs stays cut
// off, unless this release audits the cluster.
func testTakeOverOfCounters(t *testing.T, old release) {
	r, this := newGateRig(t), thisRelease(t)
	start := func(release release, flags ...string) {
		if r.agent != nil {
			r.stop(t)
		}
		agent := r.prepare(t, slices.Concat([]string{"run"}, r.flags, flags, []string{
			"-source=kube", "-kubeconfig", r.api.endpoint.Kubeconfig(), "-network-policy", "-log-level=debug",
			"-bin-dir", r.path("bin"), "-executables", release.plugins,
		})...)
		logged := len(r.log())
		agent.Path = release.agent
		r.launch(t, agent)
		r.awaitLogAfter(t, logged, `target="policy rules" converged=true`)
		r.awaitLogAfter(t, logged, "target=conflist converged=true")
	}
	start(old)
	_, client, site := r.addGateway()
	db := r.newPod(t, "db").named("shop/db")
	db.mapPort(8080, 80)
	require.NoError(t, db.add(t))
	requireEnforced := func(why string) {
		client.requireCutOff(t, site, why)
		client.requireCutOff(t, db.ips[0], why)
		require.NoError(t, db.check(t), why)
	}

	start(this)
	r.awaitCountedDrops(t, "bridge cnikit_sources_cnikit", "inet cnikit_policy_cnikit", "inet cnikit_hostports")
	requireEnforced("after the upgrade")

	start(this, "-network-policy-audit")
	client.reach(t, site)

	start(old)
	r.awaitOutput(t, "nft list chain bridge cnikit_sources_cnikit prerouting", "counter", 0)
	requireEnforced("after the rollback")
	require.NoError(t, r.add("free/late").del(t))
}
