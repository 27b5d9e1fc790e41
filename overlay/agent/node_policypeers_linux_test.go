package agent_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

func TestALaterListOfPodsIsReportedAndDoesNotDelayNewPods(t *testing.T) {
	long(t)
	h := newHost(t)
	api := newAPIServer(t, h, nodeA())
	api.putJSON("Pod", localPod("db"), shopPod("web", `"nodeName":"b"`, `"podIPs":[{"ip":"10.244.2.77"}]`))
	api.forbid(func(r fakeapi.Request) bool {
		return r.Resource == "pods" && !strings.Contains(r.Query.Get("fieldSelector"), "spec.nodeName=a")
	})
	h.startOn(t, api, h.pluginFlags(t, "-network-policy", "-serve=notices")...)
	h.status(t, policiesHold)
	h.serves(t, "/metrics", "cnikit_policy_listed 1")

	api.putJSON("NetworkPolicy",
		`{"metadata":{"namespace":"shop","name":"db"},"spec":{"ingress":[{"from":[{"podSelector":{}}]}]}}`)
	forbidden := finding("policy-source-error", "", "pods of other nodes: list pods")
	h.awaitWarning(t, forbidden, true)
	h.serves(t, "/metrics", "cnikit_policy_listed 0")
	db := h.addAsKubelet(t, "db")
	const list = "nft list table inet cnikit_policy_cnikit"
	require.Contains(t, h.do(t, list), db.ips[0].String())

	api.permit()
	h.awaitWarning(t, forbidden, false)
	h.serves(t, "/metrics", "cnikit_policy_listed 1")
	require.Eventually(t, func() bool { return strings.Contains(h.do(t, list), "10.244.2.77") }, patience, step)
}

func TestPublishingNeedsPolicies(t *testing.T) {
	h := newHost(t)
	require.Error(t, h.command(t, "run", "-node", "a", "-network-policy-publish").Run())
	require.Contains(t, h.log(), "give -network-policy as well")
}
