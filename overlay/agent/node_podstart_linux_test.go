package agent_test

import (
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// newBusyHost returns a host whose agent enforces a policy for all pods of "shop". start starts the agent, and
// addPod starts one more pod.
func newBusyHost(t testing.TB, pods int, start func(h *host, flags ...string)) (h *host, addPod func()) {
	h = newHost(t)
	api := newAPIServer(t, h, nodeA())
	api.putJSON("NetworkPolicy", `{"metadata":{"namespace":"shop","name":"deny"},"spec":{"podSelector":{}}}`)
	start(h, h.pluginFlags(t, "-source=kube", "-kubeconfig", api.endpoint.Kubeconfig(), "-network-policy")...)
	h.status(t, policiesHold)
	h.awaitConflist(t, `"gate"`, true)
	added := 0
	addPod = func() {
		added++
		name := fmt.Sprint("p", added)
		api.putJSON("Pod", localPod(name))
		ips := h.addAsKubelet(t, name).ips
		api.putJSON("Pod", shopPod(name, `"nodeName":"a"`, fmt.Sprintf(`"podIPs":[{"ip":%q},{"ip":%q}]`, ips[0], ips[1])))
	}
	for range pods {
		addPod()
	}
	time.Sleep(aftermath)
	return h, addPod
}

// aftermath is the time in which a new pod causes events: the kernel reports its link-local addresses up to two
// seconds after the ADD. No condition tells that the agent will stay idle.
const aftermath = 3 * time.Second

// forwardDelay is the time after which a bridge reports a new port once more.
const forwardDelay = 15 * time.Second

// cpu returns the CPU time of the agent's threads.
func (h *host) cpu() time.Duration {
	return time.Duration(total(fmt.Sprintf("/proc/%d/task/*/schedstat", h.agent.Process.Pid), `^(\d+)`))
}

// BenchmarkPodStart reports the CPU time of the agent for one isolated pod that starts beside 110 others, without the
// time that it uses when it is idle. The Pod CIDR limits -benchtime to 140x.
func BenchmarkPodStart(b *testing.B) {
	h, addPod := newBusyHost(b, 110, func(h *host, flags ...string) { h.startAgent(b, flags...) })
	time.Sleep(forwardDelay)
	settled := h.cpu()
	time.Sleep(forwardDelay)
	before, began := h.cpu(), time.Now()
	idleShare := float64(before-settled) / float64(forwardDelay)
	for b.Loop() {
		addPod()
		time.Sleep(aftermath)
	}
	time.Sleep(forwardDelay)
	used := float64(h.cpu()-before) - idleShare*float64(time.Since(began))
	b.ReportMetric(used/float64(time.Millisecond)/float64(b.N), "cpu-ms/op")
	b.ReportMetric(idleShare*1000, "idle-cpu-ms/s")
	b.ReportMetric(0, "ns/op")
}

func TestAPodStartCostsFewLinkDumps(t *testing.T) {
	long(t)
	trace := filepath.Join(t.TempDir(), "trace")
	_, addPod := newBusyHost(t, 10, func(h *host, flags ...string) {
		// With -D the agent is the child of the test, and strace ends with it.
		traced := []string{"-D", "-f", "-qq", "-e", "trace=sendto,sendmsg", "-o", trace, agentProgram(t), "run"}
		h.launch(t, h.node.Logged(t, cnitest.Tool(t, "strace"), slices.Concat(traced, h.flags, flags)...))
	})
	linkDump := regexp.MustCompile(`nlmsg_type=(RTM_GETLINK|0x12 ).{0,60}(DUMP|0x300)`)
	dumps := func() int { return len(linkDump.FindAllString(readText(t, trace), -1)) }
	before := dumps()
	require.NotZero(t, before, "an agent that starts dumps the links")
	addPod()
	time.Sleep(aftermath)
	count := dumps() - before
	t.Log("link dumps:", count)
	require.LessOrEqual(t, count, 8)
}
