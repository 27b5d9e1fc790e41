package agent_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

func TestOnlyPodsWithPoliciesNeedTheAgent(t *testing.T) {
	t.Parallel()
	const ptp = `{"cniVersion":"1.1.0","name":"cnikit","plugins":[{"type":"cnikit-ptp","agent":{"wait":"1s"},"ipam":{"type":"cnikit-ipam","dataDir":%q,
		"ranges":[[{"subnet":"10.244.1.0/24"}],[{"subnet":"fd00:1::/64"}]],"routes":[{"dst":"0.0.0.0/0"},{"dst":"::/0"}]}}]}`
	for _, kind := range []string{"bridge", "ptp"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			if kind == "ptp" && !cnitest.Everything(t) {
				return
			}
			r := newGateRig(t)
			if kind == "ptp" {
				r.put(t, "template", fmt.Sprintf(ptp, r.path("leases")))
				require.NoError(t, os.MkdirAll(r.path("bin"), 0o755))
				require.NoError(t, os.Symlink(filepath.Join(imageDir(t), "cnikit-bridge"), r.path("bin", "cnikit-ptp")))
				r.extra = []string{"-conflist-template", r.path("template")}
			}

			r.enforce()
			r.awaitStatus(t, policiesHold)
			free, vpn, web, db := r.add("free/free"), r.add("vpn/vpn"), r.add("shop/web"), r.add("shop/db")
			free.requireCutOff(t, db.ips[0], "directly after the ADD")
			web.reach(t, db.ips[1])
			r.awaitRestricted(free, web, db)

			r.kill(t)
			require.NoError(t, errors.Join(r.runtimeStatus(t), db.check(t), web.del(t)))
			reuser := r.add("free/reuser")
			require.Equal(t, web.ips, reuser.ips)
			reuser.requireCutOff(t, db.ips[1], "with the address of an allowed pod")

			require.NoError(t, db.del(t))
			second := r.add("free/second")
			require.Equal(t, db.ips, second.ips)
			vpn.reach(t, second.ips[0])
			vpn.reach(t, second.ips[1])
			require.Regexp(t, netif.HostName("second", "eth0")+`" \. `+second.ips[1].String(), r.do(t, "nft list ruleset"))
			if !cnitest.Everything(t) {
				return
			}

			r.requireWaits("shop/web", "protects the namespace shop")

			r.api.Delete("networkpolicies", "shop/db")
			r.api.putJSON("NetworkPolicy", `{"metadata":{"namespace":"free","name":"all"},"spec":{"podSelector":{}}}`)
			r.enforce()
			r.awaitOutput(t, "nft list set inet cnikit_policy_cnikit isolated_ingress_v4", second.ips[0].String(), 1)
			vpn.requireCutOff(t, second.ips[0], "a pod that has started without the agent")
			r.awaitRestricted(free, reuser, second)

			r.stop(t)
			require.NoError(t, errors.Join(free.del(t), vpn.del(t), reuser.del(t), second.del(t)))
			r.uninstall(t, exitOK)
			require.NotRegexp(t, "policy|sources", r.do(t, "nft list tables"))
		})
	}
}

// install creates a namespace with a policy that denies all ingress, and a Pod of the same name.
func (r *gateRig) install(namespace string) {
	r.api.putNamespaces(namespace)
	r.api.putJSON("NetworkPolicy", fmt.Sprintf(`{"metadata":{"namespace":%q,"name":"all"},"spec":{}}`, namespace))
	r.api.putJSON("Pod", fmt.Sprintf(`{"metadata":{"namespace":%q,"name":%[1]q},"spec":{"nodeName":"a"}}`, namespace))
}

func TestPodsOfANewNamespaceNeverStartUnprotected(t *testing.T) {
	long(t)
	r := newGateRig(t)
	r.runWithPolicies()
	awaitFileText(t, r.gatePath(), `"closed":["*"],"open":["free","vpn"]`, 1)
	client := r.add("free/client")
	client.reach(t, r.add("missing/static").ips[0])

	r.kill(t)
	r.install("bank")
	r.requireWaits("bank/bank", "protects the namespace bank")
	client.reach(t, r.add("vpn/known").ips[0])

	r.runWithPolicies()
	client.requireCutOff(t, r.add("bank/bank").ips[0], "after the agent was down")

	r.api.Hold(func(fakeapi.Request) bool { return true }) // the agent cannot tell these watches from quiet ones
	r.install("mail")
	r.requireWaits("mail/mail", "the unknown namespace mail")
	r.api.Hold(nil)
	client.requireCutOff(t, r.add("mail/mail").ips[0], "after the agent was cut off")

	r.api.forbid(func(r fakeapi.Request) bool { return r.Resource == "networkpolicies" })
	r.api.EndWatches(nil)
	r.awaitFinding(t, policiesForbidden())
	r.install("wiki")
	r.api.putNamespaces("blog")
	r.api.Delete("namespaces", "vpn")
	awaitFileText(t, r.gatePath(), `"open":["free"]`, 1)

	r.api.permit()
	client.requireCutOff(t, r.add("wiki/wiki").ips[0], "after its Namespace came before its policy")
	awaitFileText(t, r.gatePath(), `"open":["blog","free"]`, 1)
}

// k3s-uninstall.sh kills all pods, and deletes their bridge and /var/lib/cni. The next network has its own bridge.
func TestUninstallCleansANodeWhoseClusterIsGone(t *testing.T) {
	long(t)
	r := newGateRig(t)
	r.runWithPolicies()
	db := r.add("shop/db")

	r.kill(t)
	r.do(t, "ip link del "+netif.HostName(db.name, "eth0"))
	r.do(t, "ip link del cni0")
	r.do(t, "ip link add cni0 type bridge")
	require.NoError(t, os.RemoveAll(r.path("leases")))
	require.Contains(t, r.do(t, "nft list ruleset"), db.ips[0].String())

	r.uninstall(t, exitOK, "-bridge=")
	require.NotContains(t, r.do(t, "nft list tables"), "_cnikit")
	r.do(t, "ip link show cni0")
}

func TestPoliciesFailClosedWithoutTheAPIServer(t *testing.T) {
	long(t)
	r := newGateRig(t)
	r.run()
	r.awaitStatus(t, isReady)
	old := r.add("free/old")
	r.stop(t)

	r.startForbidden()
	r.requireWaits("free/first", rbacFix)
	r.api.permit()
	r.awaitRestricted(old)
	r.awaitNoFinding(t, policiesForbidden())
	web, db := r.add("shop/web"), r.add("shop/db")

	r.do(t, "nft flush ruleset")
	r.awaitRestricted(old, web, db)

	gate := remote.GatePath(r.path("leases", ".cnikit-agent", "cnikit", "agent.sock"))
	require.NoError(t, os.WriteFile(gate, nil, 0o600))
	awaitFileText(t, gate, `"open":["free","vpn"]`, 1)

	r.kill(t)
	r.do(t, "nft flush ruleset")
	r.startForbidden()
	r.awaitRestricted(old, web, db)
	old.requireCutOff(t, db.ips[0], "after the loss of the rules")
	late := r.add("free/late")
	late.reach(t, web.ips[0])
	r.requireWaits("shop/other", rbacFix)

	r.api.permit()
	web.reach(t, db.ips[1])

	r.stop(t)
	r.api.Delete("networkpolicies", "shop/db")
	r.enforce()
	old.reach(t, db.ips[0])
	r.awaitRestricted(old, web, db, late)

	r.stop(t)
	r.run()
	awaitNoFile(t, gate)
}
