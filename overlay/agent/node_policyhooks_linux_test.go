package agent_test

import (
	"regexp"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

const listPolicyTable = "nft list table inet cnikit_policy_cnikit"

func TestPoliciesHaveNoHooksUntilTheyAreUsed(t *testing.T) {
	long(t)
	h := newHost(t)
	api := newShopAPI(t, h)
	h.startOn(t, api, h.pluginFlags(t, "-network-policy", "-network-policy-own-node")...)
	h.awaitStatus(t, policiesHold)
	other := h.addAsKubelet(t, "other")
	h.awaitOutput(t, listPolicyTable, " hook ", 0)

	db := h.addAsKubelet(t, "db")
	other.requireCutOff(t, db.ips[0], "directly after the ADD of the first isolated pod")
	h.awaitOutput(t, listPolicyTable, " hook ", 2)

	api.Delete("networkpolicies", "shop/db")
	h.awaitOutput(t, listPolicyTable, " hook ", 0)
	h.awaitOutput(t, "nft list tables", "cnikit_sources", 0)
	h.awaitOutput(t, "nft list tables", "bridge cnikit_policy", 0)
	other.reach(t, db.ips[0])
}

// testTakeOverOfHooks changes between this release and one that always has all four hooks.
func testTakeOverOfHooks(t *testing.T, old release) {
	h, this := newHost(t), thisRelease(t)
	api := newShopAPI(t, h)
	start := func(r release, hooks int) {
		if h.agent != nil {
			h.stop(t)
		}
		agent := h.prepare(t, slices.Concat([]string{"run"}, h.flags, []string{
			"-source=kube", "-kubeconfig", api.endpoint.Kubeconfig(), "-network-policy", "-network-policy-own-node",
			"-bin-dir", h.path("bin"), "-executables", r.plugins, "-log-level=debug",
		})...)
		logged := len(h.log())
		agent.Path = r.agent
		h.launch(t, agent)
		h.awaitLogAfter(t, logged, `target="policy rules" converged=true`)
		h.awaitStatus(t, policiesHold)
		h.awaitOutput(t, listPolicyTable, " hook ", hooks)
	}

	start(old, 4)
	other := h.addAsKubelet(t, "other")
	start(this, 0)
	start(old, 4)
	start(this, 0)

	db := h.addAsKubelet(t, "db")
	handles := func() []string {
		listing := h.do(t, "nft --handle list table inet cnikit_policy_cnikit")
		return regexp.MustCompile(`(table .*|chain ingress|chain egress) \{ # handle \d+`).FindAllString(listing, -1)
	}
	before := handles()
	require.Len(t, before, 3)

	start(old, 4)
	other.requireCutOff(t, db.ips[0], "after the rollback")
	start(this, 2)
	other.requireCutOff(t, db.ips[0], "after the upgrade")
	require.Equal(t, before, handles(), "the hooks have stayed")
	require.NotRegexp(t, "level=WARN .*NetworkPolic.* lost", h.log())
}
