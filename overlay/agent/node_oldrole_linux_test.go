package agent_test

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

// forbidClusterPolicies leaves the agent a ClusterRole that was written for NetworkPolicies alone.
func (s *apiServer) forbidClusterPolicies() {
	s.forbid(func(r fakeapi.Request) bool {
		return r.Resource == "customresourcedefinitions" || r.Resource == "clusternetworkpolicies"
	})
}

func blockedByRBAC(flag string) finding {
	return finding{Code: codes.RolloutBlocked, Subject: "policies", Text: []string{rbacFix, flag}}
}

func TestAClusterWithoutTheCRDNeedsNoPermissionForIt(t *testing.T) {
	t.Parallel()
	r := newGateRig(t)
	r.api.forbidClusterPolicies()
	r.startWithDefaultsOn(t, r.api, r.pluginFlags(t)...)
	r.awaitPage(t, strictProbe, "200 OK")

	other, web, db := r.add("shop/other"), r.add("shop/web"), r.add("shop/db")
	web.reach(t, db.ips[0])
	other.requireCutOff(t, db.ips[0], "by its policy")
	r.awaitNoFindings(t)
}

func TestAnUpgradeStopsAtPoliciesThatItMayNotRead(t *testing.T) {
	for flag, forbid := range map[string]func(*apiServer){
		"-network-policy-cluster=false": (*apiServer).forbidClusterPolicies,
		"-network-policy=false": func(s *apiServer) {
			s.forbid(func(r fakeapi.Request) bool { return r.Resource != "nodes" && r.Resource != "" })
		},
	} {
		t.Run(flag, func(t *testing.T) {
			long(t)
			r := newClusterPolicyRig(t)
			forbid(r.api)
			r.startWithDefaultsOn(t, r.api, r.pluginFlags(t, flag)...)
			r.awaitPage(t, strictProbe, "200 OK")
			web, db := r.add("shop/web"), r.add("shop/db")
			r.api.putJSON("Pod", shopPod("db", `"nodeName":"a"`, `"podIPs":[{"ip":"`+db.ips[0].String()+`"}]`))

			r.stop(t)
			r.startWithDefaultsOn(t, r.api, r.pluginFlags(t)...)
			r.awaitBlocker(t, blockedByRBAC(flag))
			r.requireWaits("plain/plain", flag)
			web.reach(t, db.ips[0])

			r.api.permit()
			r.awaitPage(t, strictProbe, "200 OK")
			r.add("system/system").requireCutOff(t, db.ips[0], "with the permission")
		})
	}
}

func TestAnUpgradeDuringAnOutageKeepsTheFormerGate(t *testing.T) {
	long(t)
	r := newClusterPolicyRig(t)
	r.startWithDefaultsOn(t, r.api, r.pluginFlags(t, "-network-policy-cluster=false")...)
	r.awaitPage(t, strictProbe, "200 OK")
	system, db := r.add("system/system"), r.add("shop/db")
	r.stop(t)

	r.api.endpoint.Down()
	r.startWithDefaultsOn(t, r.api, r.pluginFlags(t)...)
	r.awaitFinding(t, finding{Code: codes.PolicySourceError})
	web := r.add("shop/web")
	web.reach(t, db.ips[0])
	marker := r.path("leases", ".cnikit-agent", "cnikit", "policy-cluster")
	require.NoFileExists(t, marker, "the gate does not cover the cluster policies yet")

	r.api.endpoint.Up()
	r.awaitPage(t, strictProbe, "200 OK")

	// The probe passes once the policies have arrived, a moment before the kernel has their rules. A busy machine can
	// miss a short timeout without any rule, so these pings wait as long as the final one.
	require.Eventually(t, func() bool {
		_, err := system.ns.Ping(t.Context(), cnitest.Ping{To: web.ips[0], Timeout: time.Second})
		return errors.Is(err, cnitest.ErrNoReply)
	}, patience, step)
	system.requireCutOff(t, web.ips[0], "by the cluster policy")
	require.FileExists(t, marker)
}

func TestNewPodsWaitOnceACRDAppearsThatCannotBeRead(t *testing.T) {
	long(t)
	r := newClusterPolicyRig(t)
	crd := r.api.Get("customresourcedefinitions", clusterPolicyCRD)
	r.api.Delete("customresourcedefinitions", clusterPolicyCRD)
	r.api.forbidClusterPolicies()
	r.startWithDefaultsOn(t, r.api, r.pluginFlags(t)...)
	r.awaitPage(t, strictProbe, "200 OK")
	web, system := r.add("shop/web"), r.add("system/system")

	r.api.Put(crd)
	r.awaitBlocker(t, blockedByRBAC("-network-policy-cluster=false"))
	require.NoFileExists(t, r.gatePath())
	r.requireWaits("shop/db", rbacFix)
	system.reach(t, web.ips[0]) // running pods are not denied while the policies are unknown

	r.api.permit()
	r.awaitPage(t, strictProbe, "200 OK")
	system.requireCutOff(t, r.add("shop/db").ips[0], "with the permission")
	require.FileExists(t, r.gatePath())
}
