package agent_test

import (
	"encoding/base64"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// A growth is a command of the agent, and the state that it meets.
type growth struct {
	name  string // the command, a slash, and what grows
	usual int
	code  int

	// arrange prepares the host, and returns the command's flags.
	arrange func(b *testing.B, h *host, size int) []string
	// consumes means that the command removes the state, so that each run needs a new host.
	consumes bool
}

func (h *host) socketFlags(flags ...string) []string {
	return append([]string{"-status-file", h.statusFile()}, flags...)
}

func withNodes(b *testing.B, h *host, size int) []string {
	h.publish(b, append(absentNodes(size), nodeA())...)
	return h.fileFlags()
}

func withAgent(b *testing.B, h *host, nodes int) []string {
	withNodes(b, h, nodes)
	h.start(b)
	h.awaitStatus(b, isSettled)
	h.awaitSocket(b)
	return h.socketFlags()
}

func withStoppedAgent(b *testing.B, h *host, nodes int) []string {
	withAgent(b, h, nodes)
	h.stop(b)
	return h.socketFlags("-conf-dir", h.path("net.d"), "-bin-dir", h.path("bin"), "-data-dir", h.path("leases"))
}

// addRoutes adds a route for each node. The format gets the second and third byte of the node's Pod CIDR.
func (h *host) addRoutes(b *testing.B, nodes int, format string) {
	var batch strings.Builder
	for i := range nodes {
		fmt.Fprintf(&batch, "route add "+format+"\n", i>>8, i&255)
	}
	h.put(b, "routes", batch.String())
	h.do(b, "ip -batch "+h.path("routes"))
}

func withConflicts(b *testing.B, h *host, nodes int) []string {
	h.addRoutes(b, nodes, "10.%d.%d.0/25 dev eth0")
	return withNodes(b, h, nodes)
}

// withFlannelOrphans adds routes of flannel to as many machines as there are nodes.
func withFlannelOrphans(b *testing.B, h *host, nodes int) []string {
	dir := filepath.Join(h.run, "flannel")
	require.NoError(b, os.MkdirAll(dir, 0o755))
	env := "FLANNEL_NETWORK=10.0.0.0/7\nFLANNEL_SUBNET=10.244.1.1/24\n"
	require.NoError(b, os.WriteFile(filepath.Join(dir, "subnet.env"), []byte(env), 0o600))

	h.addRoutes(b, nodes, "11.%d.%d.0/24 via 192.0.2.2")
	return append(withNodes(b, h, nodes), "-flannel=bypass")
}

func withInvalidNodes(b *testing.B, h *host, size int) []string {
	nodes := absentNodes(size)
	for i := range nodes {
		nodes[i].PodCIDRs = absentNode(0).PodCIDRs
	}
	h.publish(b, append(nodes, nodeA())...)
	return h.fileFlags()
}

func withPods(plugin string, flags ...string) func(*testing.B, *host, int) []string {
	return func(b *testing.B, h *host, pods int) []string {
		h.publish(b, newNode("a", "192.0.2.1", "10.207.16.0/20", "fd00:207:16::/64"))
		h.startReady(b, h.pluginFlags(b, "-plugin", plugin, "-result-cache", h.path("cache")+","+h.path("libcni"))...)
		h.awaitSocket(b)
		for i := range pods {
			h.addPod(b, fmt.Sprint("pod", i))
		}
		return h.socketFlags(flags...)
	}
}

func withStaleLeases(b *testing.B, h *host, leases int) []string {
	flags := withPods("bridge", "-gc-grace=0s")(b, h, 0)
	for i := range leases {
		h.putLease(b, "cnikit", fmt.Sprintf("10.207.%d.%d", 17+i>>8, i&255), fmt.Sprint("gone", i, "\r\neth0"))
	}
	return flags
}

// withStaleResults also gives each lease an entry in the result cache of containerd.
func withStaleResults(b *testing.B, h *host, size int) []string {
	flags := withStaleLeases(b, h, size)
	config := base64.StdEncoding.EncodeToString([]byte(readText(b, h.conflist())))
	for i := range size {
		h.put(b, fmt.Sprint("libcni/results/cnikit-gone", i, "-eth0"), fmt.Sprintf(`{"kind":"cniCacheV1",
			"containerId":"gone%d","ifName":"eth0","networkName":"cnikit","netns":"/run/netns/gone%[1]d","config":%q,
			"result":{"cniVersion":"1.0.0"}}`, i, config))
	}
	return append(flags, "-cri-socket", serveCRI(b))
}

// withFirewall gives the host's firewall a chain for each Service, as kube-proxy has.
func withFirewall(b *testing.B, h *host, services int) []string {
	var rules strings.Builder
	rules.WriteString("add table ip host\n")
	for _, hook := range []string{"input", "forward"} {
		fmt.Fprintf(&rules, "add chain ip host %s { type filter hook %[1]s priority 0; }\n", hook)
		for i := range services {
			fmt.Fprintf(&rules, "add chain ip host s%d\nadd rule ip host s%[1]d tcp dport 80 reject\n", i)
			fmt.Fprintf(&rules, "add rule ip host %s ip daddr 10.96.%d.%d jump s%d\n", hook, i>>8, i&255, i)
		}
	}
	h.put(b, "rules", rules.String())
	h.do(b, "nft -f "+h.path("rules"))
	return withNodes(b, h, 1)
}

func withForeignPlugins(b *testing.B, h *host, files int) []string {
	for i := range files {
		h.put(b, fmt.Sprint("bin/other", i), "")
	}
	return []string{"-bin-dir", h.path("bin"), "-executables", imageDir(b)}
}

// withPolicies starts an agent in a cluster that has as many nodes and pods as policies.
func withPolicies(flags ...string) func(*testing.B, *host, int) []string {
	return func(b *testing.B, h *host, size int) []string {
		api := newAPIServer(b, h, append(absentNodes(size), nodeA())...)
		for i := range size {
			node, ip := "a", fmt.Sprint("10.244.1.", 2+i)
			if i >= 30 {
				node, ip = fmt.Sprint("n", i), fmt.Sprintf("10.%d.%d.2", i>>8, i&255)
			}
			api.putJSON("Pod", shopPod(fmt.Sprint("p", i), `"nodeName":"`+node+`"`, `"podIP":"`+ip+`"`))
			api.putJSON("NetworkPolicy", fmt.Sprintf(`{"metadata":{"namespace":"shop","name":"p%d"},"spec":{
				"podSelector":{"matchLabels":{"app":"p%[1]d"}},"ingress":[{"from":[{"podSelector":{}}]}]}}`, i))
		}

		h.startWithDefaultsOn(b, api, h.pluginFlags(b, "-network-policy")...)
		h.awaitStatus(b, func(r report) bool { return policiesHold(r) && isSettled(r) })
		h.awaitSocket(b)
		return h.socketFlags(flags...)
	}
}

func withAnnotations(b *testing.B, h *host, size int) []string {
	api := newAPIServer(b, h, absentNodes(size)...)
	api.Define("DaemonSet")
	return []string{"-kubeconfig", api.endpoint.Kubeconfig()}
}

func withEchoServers(b *testing.B, h *host, size int) []string {
	h.launch(b, h.prepare(b, "echo", "-listen=:8080", "-timeout=1h"))
	targets := make([]string, size)
	for i := range targets {
		targets[i] = fmt.Sprintf("127.0.0.%d:8080", 1+i)
	}
	return []string{"-to=" + strings.Join(targets, ",")}
}

// BenchmarkCommands runs each command at a usual size, and at ten times that. The CPU time is that of the command, its
// plugins and the running agent. Package policies has the benchmark of explain -f. The commands that are missing read
// nothing that grows.
func BenchmarkCommands(b *testing.B) {
	for _, g := range []growth{
		{name: "status/nodes", usual: 500, arrange: withAgent},
		{name: "status/policies", usual: 300, arrange: withPolicies()},
		{name: "ready/nodes", usual: 500, arrange: withAgent},
		{name: "explain/policies", usual: 300, arrange: withPolicies("shop/p40", "shop/p41", "80")},
		{name: "plan/new nodes", usual: 500, code: exitFindings, arrange: withNodes},
		{name: "plan/known nodes", usual: 500, arrange: withAgent},
		{name: "plan/invalid nodes", usual: 500, code: exitFindings, arrange: withInvalidNodes},
		{name: "plan/pods", usual: 20, arrange: withPods("bridge")},
		{name: "plan/policies", usual: 300, arrange: withPolicies()},
		{name: "check/nodes", usual: 500, arrange: withNodes},
		{name: "check/invalid nodes", usual: 500, arrange: withInvalidNodes},
		{name: "check/conflicting routes", usual: 500, code: exitFindings, arrange: withConflicts},
		{name: "check/routes of flannel", usual: 500, arrange: withFlannelOrphans},
		{name: "check/pods", usual: 20, arrange: withPods("bridge")},
		{name: "check/routed pods", usual: 20, arrange: withPods("ptp")},
		{name: "check/firewall rules", usual: 500, arrange: withFirewall},
		{name: "gc/pods", usual: 20, arrange: withPods("bridge")},
		{name: "gc/checked pods", usual: 20, arrange: withPods("bridge", "-check")},
		{name: "gc/stale leases", usual: 20, arrange: withStaleLeases, consumes: true},
		{name: "gc/stale results", usual: 20, arrange: withStaleResults, consumes: true},
		{name: "install/other plugins", usual: 20, arrange: withForeignPlugins, consumes: true},
		{name: "uninstall/nodes", usual: 500, arrange: withStoppedAgent, consumes: true},
		{name: "cleanup/nodes", usual: 500, arrange: withAnnotations, consumes: true},
		{name: "echo/addresses", usual: 10, arrange: withEchoServers},
	} {
		for _, size := range []int{g.usual, 10 * g.usual} {
			b.Run(fmt.Sprint(g.name, "/", size), func(b *testing.B) { g.measure(b, size) })
		}
	}
}

func (g growth) measure(b *testing.B, size int) {
	command, _, _ := strings.Cut(g.name, "/")
	program := agentProgram(b)

	var h *host
	var args []string
	var used time.Duration
	for b.Loop() {
		if h == nil || g.consumes {
			b.StopTimer()
			h = newHost(b)
			args = slices.Concat([]string{command}, g.arrange(b, h, size))
			b.StartTimer()
		}

		cmd, before := h.ns.Command(b.Context(), program, args...), h.agentCPU()
		out, _ := cmd.CombinedOutput() // the exit code is -1 if it has not started
		require.Equal(b, g.code, cmd.ProcessState.ExitCode(), "%.3000s", out)
		used += cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime() + h.agentCPU() - before
	}
	b.ReportMetric(used.Seconds()*1000/float64(b.N), "cpu-ms/op")
}

// agentCPU returns the CPU time of the running agent, or 0 if there is none.
func (h *host) agentCPU() time.Duration {
	var used unix.Timespec
	if h.agent != nil {
		clock := int32(^h.agent.Process.Pid<<3 | 2) // as clock_getcpuclockid(3) computes it
		_ = unix.ClockGettime(clock, &used)
	}
	return time.Duration(used.Nano())
}
