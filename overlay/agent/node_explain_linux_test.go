package agent_test

import (
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// connects reports whether a pod can open a TCP connection to a listener in another one within a time limit.
func (p *pod) connects(t *testing.T, server *pod, at netip.AddrPort, limit time.Duration) bool {
	defer listen(t, server.ns, "tcp", at.String()).Close()
	return dial(p.ns, at.String(), limit) == nil
}

// The policies do not have selectors for peers, so the agent does not watch the pods of the node b.
func TestExplainAgreesWithRealPackets(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	api.putJSON("Namespace", `{"metadata":{"name":"shop"}}`)
	api.putJSON("Pod", localPod("web"),
		shopPod("db", `"nodeName":"a","containers":[{"ports":[{"name":"sql","containerPort":5432}]}]`, ""),
		shopPod("far", `"nodeName":"b"`, `"podIPs":[{"ip":"10.244.2.7"},{"ip":"fd00:2::7"}]`),
		shopPod("edge", `"nodeName":"b","containers":[{"ports":[{"containerPort":80,"hostPort":8080}]}]`, ""),
		shopPod("proxy", `"nodeName":"b","hostNetwork":true`, `"podIPs":[{"ip":"192.0.2.2"}]`))
	api.putJSON("NetworkPolicy",
		`{"metadata":{"namespace":"shop","name":"db"},"spec":{"podSelector":{"matchLabels":{"app":"db"}},"ingress":[
			{"from":[{"ipBlock":{"cidr":"10.244.0.0/16","except":["10.244.2.0/29"]}}],"ports":[{"port":"sql"}]},
			{"from":[{"ipBlock":{"cidr":"fd00::/16"}}],"ports":[{"port":22}]}]}}`,
		`{"metadata":{"namespace":"shop","name":"far"},"spec":{"podSelector":{"matchLabels":{"app":"far"}}}}`)

	agent := h.prepare(t, slices.Concat([]string{"run"}, h.flags,
		h.pluginFlags(t, "-network-policy", "-source", "kube", "-kubeconfig", api.endpoint.Kubeconfig()))...)
	agent.Env = append(agent.Environ(), "KUBERNETES_PORT_443_TCP_ADDR=10.43.0.1")
	h.launch(t, agent)
	h.awaitStatus(t, policiesHold)
	h.awaitSocket(t)
	awaitFileText(t, h.conflist(), `"gate"`, 1)

	web, db := h.addAsKubelet(t, "web"), h.addAsKubelet(t, "db")
	explain := func(code int, line string) string {
		t.Helper()
		return h.runCommand(t, code, "explain", strings.Fields("-namespace=shop "+line)...)
	}

	for i, family := range []string{"ipv4", "ipv6"} {
		for j, port := range []uint16{5432, 22} {
			allowed, code, limit := i == j, exitFindings, 500*time.Millisecond
			if allowed {
				code, limit = exitOK, patience
			}
			explain(code, fmt.Sprint("web db ", port, " -family=", family))
			assert.Equal(t, allowed, web.connects(t, db, netip.AddrPortFrom(db.ips[i], port), limit), "%s %d", family, port)
		}
	}
	assert.Contains(t, explain(exitOK, fmt.Sprint(web.ips[0], " db sql")),
		"allowed: by ingress[0] of NetworkPolicy shop/db")
	assert.Contains(t, explain(exitOK, "10.244.1.1 db 22"), "a node always reaches its own pods")
	assert.Contains(t, explain(exitFindings, "far db sql"), "excludes 10.244.2.0/29, which contains 10.244.2.7")
	assert.Contains(t, explain(exitFindings, "proxy db sql"), "pod shop/proxy (10.244.2.0 on b, hostNetwork)")
	assert.Contains(t, explain(exitFindings, "web fd00:2::7 80"), "ingress denied (predicted): pod shop/far is isolated")
	assert.Contains(t, explain(exitFailed, "web 10.244.2.99 80"), "ingress unknown")
	assert.Contains(t, explain(exitFailed, "web absent 80"), "pod shop/absent: is not known")
	assert.Contains(t, explain(exitOK, "pod/web shop/po/db sql -family=ipv4"), "to pod shop/db")
	assert.Contains(t, explain(exitFailed, "deploy/web db sql"),
		"shop/deploy/web: the running agent reads neither workloads")
	assert.Contains(t, explain(exitFailed, "web 10.43.7.7 80"), "may be the address of a Service")
	assert.Contains(t, explain(exitOK, "web 10.44.7.7 80"), "unless a Service")
	assert.Contains(t, explain(exitFailed, "web 192.0.2.2 30080"), "may be a NodePort")
	assert.Contains(t, explain(exitFailed, "web 192.0.2.2 8080"), "is a hostPort for 80/tcp of shop/edge")
	assert.Contains(t, explain(exitOK, "web 192.0.2.1 8080"), "policies do not apply to a node")

	assert.Regexp(t, fmt.Sprintf(`\nISOLATED POD .*\nshop/db +%v,%v +db +- +enforce\n`, db.ips[0], db.ips[1]),
		h.runCommand(t, exitOK, "status"))
	file, err := os.ReadFile(h.statusFile())
	require.NoError(t, err)
	assert.NotContains(t, string(file), "shop/db", "a pod does not change the status file")
	h.awaitPage(t, "/policies/explain?namespace=shop&from=web&to=db&port=22", "404 Not Found")

	api.forbidPolicies() // the watches continue
	assert.Contains(t, explain(exitFailed, "web 10.244.2.7 80"), "cannot ask the API server for pods: it answers 403")
	assert.Contains(t, explain(exitFailed, "web 192.0.2.1 8080"), "may be a hostPort")
	assert.Contains(t, explain(exitFindings, "web db 80"), "nearest rule")
}
