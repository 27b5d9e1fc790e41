package agent_test

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

func (r *gateRig) gatePath() string {
	return remote.GatePath(r.path("leases", ".cnikit-agent", "cnikit", "agent.sock"))
}

func TestPodsThatClusterPoliciesMaySelectNeedTheAgent(t *testing.T) {
	long(t)
	r := newClusterPolicyRig(t)
	r.enforce()
	r.awaitStatus(t, policiesHold)

	system, web, db := r.add("system/system"), r.add("shop/web"), r.add("shop/db")
	system.requireCutOff(t, db.ips[0], "directly after the ADD")
	web.reach(t, db.ips[1])
	r.awaitRestricted(system, web, db)

	// A reboot removes the tables, and the API server is down.
	r.kill(t)
	r.do(t, "nft flush ruleset")
	r.startForbidden()
	r.awaitOutput(t, "nft list tables", "inet cnikit_policy_cnikit", 1)
	system.requireCutOff(t, db.ips[1], "after the loss of the rules")
	r.requireWaits("plain/plain", rbacFix) // the namespace may have got the label
	r.requireWaits("created/meanwhile", rbacFix)
	r.add("system/late").reach(t, system.ips[0])

	r.kill(t)
	r.add("system/alone").reach(t, system.ips[1])
	r.requireWaits("created/later", "protects the namespace created")

	r.api.permit()
	r.api.putJSON("Namespace", `{"metadata":{"name":"plain","labels":{"tenant":"b"}}}`)
	r.enforce()
	web.reach(t, db.ips[0])
	system.requireCutOff(t, r.add("plain/plain").ips[0], "in a namespace that was labeled meanwhile")

	r.stop(t)
	r.api.Delete("customresourcedefinitions", clusterPolicyCRD)
	r.enforce()
	system.reach(t, db.ips[0])
	awaitFileText(t, r.gatePath(), `{"version":1,"closed":[]`, 1)
}

// The gate of an agent without the flag has ignored the cluster policies.
func TestFirstListOfClusterPoliciesNeedsItsPermission(t *testing.T) {
	long(t)
	r := newClusterPolicyRig(t)

	flags := r.extra
	r.extra = []string{"-network-policy-cluster=false"}
	r.enforce()
	r.awaitStatus(t, policiesHold)
	system, db := r.add("system/system"), r.add("shop/db")
	r.stop(t)

	r.extra = flags
	r.api.forbid(func(r fakeapi.Request) bool { return r.Resource == "clusternetworkpolicies" })
	r.enforce()
	r.awaitFinding(t, finding{Code: codes.PolicySourceError, Text: []string{"list clusternetworkpolicies"}})
	require.NoFileExists(t, r.gatePath())
	r.requireWaits("shop/web", rbacFix)
	system.reach(t, db.ips[0]) // running pods are not denied while the policies are unknown

	r.api.permit()
	r.awaitNoFinding(t, policiesForbidden())
	web := r.add("shop/web")
	system.requireCutOff(t, web.ips[0], "with the permission")

	r.stop(t)
	marker := r.path("leases", ".cnikit-agent", "cnikit", "policy-cluster")
	require.FileExists(t, marker)
	require.NoError(t, errors.Join(system.del(t), db.del(t), web.del(t)))
	r.uninstall(t, exitOK)
	require.NoFileExists(t, marker)
}
