package agent_test

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// The API server never has the addresses of the pods, so all rules come from notices and their records.
func TestPoliciesHoldFromTheFirstPacketAndThroughRestarts(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newShopAPI(t, h)
	start := func(flags ...string) {
		h.startOn(t, api, h.pluginFlags(t, append(flags, "-serve=notices")...)...)
	}

	start("-network-policy")
	h.awaitStatus(t, policiesHold)

	other, web, db := h.addAsKubelet(t, "other"), h.addAsKubelet(t, "web"), h.addAsKubelet(t, "db")
	other.requireCutOff(t, db.ips[0], "directly after the ADD")
	web.reach(t, db.ips[1])
	if !cnitest.Everything(t) {
		return
	}

	flow, err := cnitest.OpenTCP(t.Context(), web.ns, db.ns, db.ips[0], step)
	require.NoError(t, err)
	defer flow.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go flow.Run(ctx)

	const list = "nft --handle --stateless list table inet cnikit_policy_cnikit"
	before := h.do(t, list)
	unchanged := func(when string) {
		other.requireCutOff(t, db.ips[1], when)
		back := flow.Report().Back
		require.Eventually(t, func() bool { return flow.Report().Back > back }, patience, step, when)
		require.Equal(t, before, h.do(t, list), when)
	}

	h.kill(t)
	unchanged("without an agent")

	api.forbidPolicies()
	start("-network-policy")
	h.awaitFinding(t, policiesForbidden())
	require.ErrorContains(t, h.newPod(t, "late").add(t), rbacFix)
	unchanged("without RBAC permissions")

	api.permit()
	h.awaitStatus(t, func(r report) bool { return policiesHold(r) && !policiesForbidden().in(r.warnings()) })
	unchanged("after the takeover")
	h.awaitSocket(t)
	require.Contains(t, h.runCommand(t, exitFindings, "plan", "-bridge=other"), "~ cnikit_policy_cnikit with")
	h.stop(t)

	h.startOn(t, api, "-network-policy") // the records also count without notices
	awaitFileText(t, h.conflist(), `"gate"`, 1)
	h.awaitStatus(t, policiesHold)
	unchanged("with the gate")
	h.stop(t)

	api.forbidPolicies() // a manifest without flag and permissions
	start()
	h.awaitOutput(t, "nft list tables", "policy", 0)
}

// The test prints the memory of the agent. The cluster has 5,000 pods on 250 nodes and 1,000 policies.
func TestPoliciesOfALargeClusterAndUninstall(t *testing.T) {
	long(t)
	const pods = 5000
	h := newHost(t)
	api := newAPIServer(t, h, nodeA())

	for i := range pods {
		meta := fmt.Sprintf(`"metadata":{"namespace":"n%d","name":"p%d","uid":"%036[2]d","labels":{"app":"a%d"},"annotations":{"bulk":"%04000d"}}`,
			i/100, i, i/5, 0)
		api.putJSON("Pod",
			fmt.Sprintf(`{%s,"spec":{"nodeName":"%x"},"status":{"podIPs":[{"ip":"10.128.%d.%d"},{"ip":"fd01::%x"}]}}`,
				meta, i%250, i/256, i%256, i))
		if i%5 == 0 {
			api.putJSON("NetworkPolicy",
				fmt.Sprintf(`{%s,"spec":{"podSelector":{"matchLabels":{"app":"a%d"}},
				"ingress":[{"from":[{"namespaceSelector":{}}],"ports":[{"port":80}]}],"egress":[{"to":[{"podSelector":{}}]}]}}`,
					meta, i/5))
		}
	}

	for _, on := range []bool{false, true} {
		h.startOn(t, api, fmt.Sprint("-network-policy=", on))
		h.awaitStatus(t, func(r report) bool { return r.Ready && policiesHold(r) == on })
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", h.agent.Process.Pid))
		require.NoError(t, err)
		h.stop(t)
		cpu := h.agent.ProcessState.UserTime() + h.agent.ProcessState.SystemTime()
		t.Logf("%d pods, policies %v: %s, CPU %v",
			pods, on, regexp.MustCompile(`(VmHWM|RssAnon).*`).FindAll(status, -1), cpu.Round(time.Millisecond))
	}

	require.Contains(t, h.do(t, "nft list table inet cnikit_policy_cnikit"), fmt.Sprintf("fd01::%x", pods-1))
	h.uninstall(t, exitOK)
	require.Empty(t, h.do(t, "nft list tables"))
}

func TestAMissingFirstListIsAMetric(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA())
	api.forbidPolicies()
	h.startOn(t, api, "-network-policy")
	h.awaitPage(t, "/metrics", "cnikit_policy_listed 0")

	api.permit()
	h.awaitPage(t, "/metrics", "cnikit_policy_listed 1")
}

func TestPoliciesNeedKubernetes(t *testing.T) {
	h := newHost(t)
	require.Error(t, h.prepare(t, "run", "-node", "a", "-network-policy").Run())
	require.Contains(t, h.log(), "-network-policy: policies come from the Kubernetes API")
}
