package agent_test

import (
	"fmt"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/rig"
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
	h.awaitStatus(t, policiesHold)
	h.awaitPage(t, "/metrics", "cnikit_policy_listed 1")

	api.putJSON("NetworkPolicy",
		`{"metadata":{"namespace":"shop","name":"db"},"spec":{"ingress":[{"from":[{"podSelector":{}}]}]}}`)
	forbidden := finding{Code: codes.PolicySourceError, Text: []string{"pods of other nodes: list pods"}}
	h.awaitFinding(t, forbidden)
	h.awaitPage(t, "/metrics", "cnikit_policy_listed 0")

	db := h.addAsKubelet(t, "db")
	const list = "nft list table inet cnikit_policy_cnikit"
	require.Contains(t, h.do(t, list), db.ips[0].String())

	api.permit()
	h.awaitNoFinding(t, forbidden)
	h.awaitPage(t, "/metrics", "cnikit_policy_listed 1")
	require.Eventually(t, func() bool { return strings.Contains(h.do(t, list), "10.244.2.77") }, patience, step)
}

func TestPublishingNeedsPolicies(t *testing.T) {
	h := newHost(t)
	require.Error(t, h.prepare(t, "run", "-node", "a", "-network-policy-publish").Run())
	require.Regexp(t, "-network-policy-publish: .* -network-policy[^-]", h.log())

	h.startOn(t, newAPIServer(t, h, nodeA()), "-network-policy", "-network-policy-publish", "-network-policy=false")
	h.awaitPage(t, "/readyz")
}

func TestTheLogNamesAPodThatIsInNoWatch(t *testing.T) {
	long(t)
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	api.putJSON("Pod", localPod("db"), shopPod("far", `"nodeName":"b"`, `"podIPs":[{"ip":"10.244.2.77"}]`))
	const policy = `{"metadata":{"namespace":"shop","name":"db"},"spec":{"policyTypes":["Egress"],"egress":[%s]}}`
	api.putJSON("NetworkPolicy", fmt.Sprintf(policy, ""))
	h.startOn(t, api, h.pluginFlags(t, "-network-policy", "-network-policy-log")...)
	h.awaitLog(t, "logging denied packets", 1)
	h.awaitStatus(t, policiesHold)

	db := h.addAsKubelet(t, "db")
	sendDatagram(t, db.ns, netip.MustParseAddrPort("10.244.2.77:53"), []byte{0})
	h.awaitLog(t, "from_pod=shop/db to=10.244.2.77 to_pod=shop/far", 1)
	require.NotContains(t, h.log(), "all Pods")

	api.putJSON("NetworkPolicy", fmt.Sprintf(policy, `{"ports":[{"port":"dns"}]}`))
	h.awaitLog(t, `"watching all Pods of the cluster" reason="NetworkPolicy shop/db has a named egress port`, 1)
	require.Eventually(t, func() bool { return strings.Contains(h.runCommand(t, exitOK, "status"), "[all-pods-watched]") },
		patience, step)
}

// This is the manual's advice. With one direction denied, each node could take the other's packets for replies.
func TestIsolatingAPodBothWaysStopsATwoWayUDPFlow(t *testing.T) {
	long(t)
	c := newCluster(t, 2)
	api := newAPIServer(t, c.hosts[0], c.nodes...)
	api.putJSON("Pod", localPod("a"), shopPod("b", `"nodeName":"b"`, ""))
	for i, endpoint := range []*apiServer{api, api.alsoOn(c.hosts[1])} {
		h := c.hosts[i]
		require.NoError(t, os.Remove(h.path("bin")))
		(&gateRig{host: h, t: t, api: endpoint}).runWithPolicies()
		c.pods = append(c.pods, h.addAsKubelet(t, c.nodes[i].Name))
	}

	var ends []*echoClient
	for i, p := range c.pods {
		for family, ip := range c.pods[1-i].ips {
			end, err := dialEcho(p.ns, "udp", p.ips[family], 7000, netip.AddrPortFrom(ip, 7000), patience)
			require.NoError(t, err)
			t.Cleanup(end.abort)
			ends = append(ends, end)
		}
	}
	exchange := func() (arrived int) {
		for _, end := range ends {
			_, _ = end.Write([]byte{0})
			_ = end.SetReadDeadline(time.Now().Add(step))
			n, _ := end.Read(make([]byte, 1))
			arrived += n
		}
		return arrived
	}
	rig.Await(t, "the flows pass", func() bool { return exchange() == len(ends) })

	api.putJSON("NetworkPolicy", `{"metadata":{"namespace":"shop","name":"b"},
		"spec":{"podSelector":{"matchLabels":{"app":"b"}},"policyTypes":["Ingress","Egress"]}}`)
	c.hosts[1].awaitOutput(t, "nft list set inet cnikit_policy_cnikit isolated_egress_v4", c.pods[1].ips[0].String(), 1)
	rig.Await(t, "the flows stop", func() bool { return exchange() == 0 })

	// The agent deletes their conntrack entries after five seconds.
	for began := time.Now(); time.Since(began) < 10*time.Second; {
		require.Zero(t, exchange())
	}
}

func TestAnAgentThatMayNotPublishWarnsAndWorks(t *testing.T) {
	h := newHost(t)
	api := newShopAPI(t, h)
	api.forbid(func(r fakeapi.Request) bool { return r.Verb == "patch" })
	h.startWithDefaultsOn(t, api, h.pluginFlags(t)...)
	h.awaitStatus(t, isSettled)

	web, db := h.addAsKubelet(t, "web"), h.addAsKubelet(t, "db")
	refused := finding{Code: codes.PodIPNotPublished, Text: []string{"patch on pods/status"}}
	h.awaitFinding(t, refused)
	h.awaitPage(t, "/readyz/strict")
	web.reach(t, db.ips[0])

	api.permit()
	h.addAsKubelet(t, "other")
	h.awaitNoFinding(t, refused)
	require.Contains(t, fmt.Sprint(api.Get("pods", "shop/web")), web.ips[0].String())
}
