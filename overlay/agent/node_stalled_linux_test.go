package agent_test

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
)

// runStalled runs fn while the agent is stopped, so the plugins give up on their notices.
func (h *host) runStalled(t *testing.T, fn func()) {
	require.NoError(t, h.agent.Process.Signal(syscall.SIGSTOP))
	defer func() { require.NoError(t, h.agent.Process.Signal(syscall.SIGCONT)) }()
	fn()
}

// awaitPublished waits until the Pod "namespace/name" has a condition with the IPs of a sandbox. nil means none.
func (s *apiServer) awaitPublished(t *testing.T, name string, sandbox *pod) {
	t.Helper()
	want := ""
	if sandbox != nil {
		want = strings.Trim(fmt.Sprint(sandbox.ips), "[]")
	}

	published := func() string {
		for _, c := range s.Get("pods", name).(*corev1.Pod).Status.Conditions {
			if c.Type == "cnikit.io/Addresses" {
				return c.Message
			}
		}
		return ""
	}
	awaitText(t, step, published, func(got string) bool { return got == want }, "the published IPs ", want)
}

// newStalledRig returns a node on which shop/db admits only free/client, a pod that may start without the agent.
func newStalledRig(t *testing.T, flags ...string) *gateRig {
	r := newGateRig(t)
	r.api.putJSON("Namespace", `{"metadata":{"name":"free"}}`)
	r.api.putJSON("Pod", `{"metadata":{"namespace":"free","name":"client","labels":{"app":"web"}},"spec":{"nodeName":"a"}}`)
	r.api.putJSON("NetworkPolicy", `{"metadata":{"namespace":"shop","name":"db"},"spec":{"podSelector":{},
		"ingress":[{"from":[{"namespaceSelector":{},"podSelector":{"matchLabels":{"app":"web"}}}]}]}}`)
	r.runWithPolicies(flags...)
	return r
}

func TestPublishedIPsFollowTheSandboxWithoutNotices(t *testing.T) {
	long(t)
	r := newStalledRig(t)
	first := r.add("free/client")
	r.api.awaitPublished(t, "free/client", first)

	second := r.newPod(t, "second").named("free/client")
	r.runStalled(t, func() {
		require.NoError(t, first.del(t))
		require.NoError(t, second.add(t))
	})
	require.NotEqual(t, first.ips, second.ips)
	r.api.awaitPublished(t, "free/client", second)

	// The second sandbox gets no DEL, and the next agent finds both.
	r.kill(t)
	third := r.newPod(t, "third").named("free/client")
	require.NoError(t, third.add(t))
	r.runWithPolicies()
	r.api.awaitPublished(t, "free/client", third)

	second.vanish(t)
	third.vanish(t)
	r.api.awaitPublished(t, "free/client", nil)
}

func TestAStalledAgentDoesNotRestoreTheRulesOfAReusedIP(t *testing.T) {
	long(t)
	r := newStalledRig(t, "-resync=1s") // so that one is due when the agent continues
	client, db := r.add("free/client"), r.add("shop/db")
	client.reach(t, db.ips[0])

	var stranger *pod
	r.runStalled(t, func() {
		require.NoError(t, client.del(t))
		stranger = r.add("free/stranger")
	})
	require.Equal(t, client.ips, stranger.ips)
	stranger.requireCutOff(t, db.ips[0], "with the IP of an allowed pod")
	require.NotContains(t, r.log(), "repaired changes", "the plugin was right to remove the IP from the rules")
}
