package agent_test

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

// startTenantNodes runs two agents with a policy of the tier Admin for the namespace shop.
func startTenantNodes(t *testing.T, rules string) (a, b *host, api *apiServer) {
	a, b = newPair(t)
	api = newAPIServer(t, a, nodeA(), nodeB())
	api.putJSON("Namespace", `{"metadata":{"name":"shop","labels":{"tenant":"red"}}}`, `{"metadata":{"name":"blue"}}`)
	api.putJSON("Pod", localPod("db"), shopPod("web", `"nodeName":"b"`, ""))
	api.putJSON("CustomResourceDefinition", `{"metadata":{"name":"`+clusterPolicyCRD+`"},
		"spec":{"versions":[{"name":"v1beta1","served":true}]},
		"status":{"conditions":[{"type":"Established","status":"True"}]}}`)
	api.putJSON("ClusterNetworkPolicy", `{"metadata":{"name":"red"},"spec":{"tier":"Admin","priority":1,
		"subject":{"namespaces":{"matchLabels":{"tenant":"red"}}},`+rules+`}}`)

	a.startOn(t, api, a.pluginFlags(t, "-network-policy", "-network-policy-cluster")...)
	b.startOn(t, api.alsoOn(b), b.pluginFlags(t)...)
	a.awaitStatus(t, policiesHold)
	b.awaitStatus(t, func(r report) bool { return r.Ready })
	return a, b, api
}

func TestDenyHoldsBeforeTheKubeletReportsAPod(t *testing.T) {
	long(t)
	a, b, api := startTenantNodes(t, `"ingress":[
		{"action":"Pass","from":[{"namespaces":{"matchLabels":{"tenant":"red"}}}]},
		{"action":"Deny","from":[{"namespaces":{}}]}]`)
	db, web, job := a.addAsKubelet(t, "db"), b.addPod(t, "web"), b.addPod(t, "job")
	api.putJSON("Pod", shopPod("web", `"nodeName":"b"`,
		`"podIPs":[{"ip":"`+web.ips[0].String()+`"},{"ip":"`+web.ips[1].String()+`"}]`))

	for _, ip := range db.ips {
		web.awaitReply(t, ip)
		job.requireCutOff(t, ip, "without a report")
		(&pod{host: b, ns: b.ns}).reach(t, ip) // a node is not a pod, although it sends from its Pod CIDR
	}
}

// The Deny would hit every pod of another node until the agent has listed them.
func TestRelabeledNamespaceLosesNoAllowedPacket(t *testing.T) {
	long(t)
	a, b, api := startTenantNodes(t, `"ingress":[]`)
	db, web, job := a.addAsKubelet(t, "db"), b.addPod(t, "web"), b.addPod(t, "job")
	for name, p := range map[string]*pod{"web": web, "job": job} {
		api.putJSON("Pod", shopPod(name, `"nodeName":"b"`,
			`"podIPs":[{"ip":"`+p.ips[0].String()+`"},{"ip":"`+p.ips[1].String()+`"}]`))
	}

	api.putJSON("ClusterNetworkPolicy", `{"metadata":{"name":"green"},"spec":{"tier":"Admin","priority":2,
		"subject":{"namespaces":{"matchLabels":{"tenant":"green"}}},"ingress":[{"action":"Deny",
		"from":[{"pods":{"namespaceSelector":{},"podSelector":{"matchLabels":{"app":"job"}}}}]}]}}`)
	api.Hold(func(r fakeapi.Request) bool {
		return r.Resource == "pods" && !strings.Contains(r.Query.Get("fieldSelector"), "spec.nodeName=a")
	})

	for _, ip := range db.ips {
		web.awaitReply(t, ip)
	}

	requireNoLoss(t, web, db, func() {
		api.putJSON("Namespace", `{"metadata":{"name":"shop","labels":{"tenant":"green"}}}`)
		a.awaitPage(t, "/metrics", "cnikit_policy_listed 0")
		requireNoLoss(t, job, db, func() {}) // the old rules are in force
		api.Hold(nil)
		require.Eventually(t, func() bool {
			return strings.Contains(a.do(t, "nft list table inet cnikit_policy_cnikit"), job.ips[0].String())
		}, patience, step)
	})
	job.requireCutOff(t, db.ips[0], "the Deny is in force")
}

func TestDeniedNodeIsClosedAtItsGatewayAndTunnel(t *testing.T) {
	long(t)
	a, b, api := startTenantNodes(t, `"egress":[{"action":"Deny","to":[{"nodes":{}}]}]`)
	db, web, free := a.addAsKubelet(t, "db"), b.addPod(t, "web"), a.newPod(t, "free").named("blue/free")
	api.putJSON("Pod", `{"metadata":{"namespace":"blue","name":"free"},"spec":{"nodeName":"a"}}`)
	require.NoError(t, free.add(t))

	db.awaitReply(t, web.ips[0])
	for _, address := range []string{"10.244.2.0", "10.244.2.1", "fd00:2::", "fd00:2::1"} {
		free.awaitReply(t, netip.MustParseAddr(address))
		db.requireCutOff(t, netip.MustParseAddr(address), "at an address of the node")
	}
}
