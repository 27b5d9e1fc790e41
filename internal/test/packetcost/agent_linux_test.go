package packetcost

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	ptpFlag       = "-plugin=ptp"
	directFlag    = "-direct=same-link"
	flowtableFlag = "-flowtable"
)

// chartFlags returns the flags of a default installation, except for its paths.
func chartFlags() []string {
	return []string{
		"-source=kube", "-network-policy", "-network-policy-own-node", "-network-policy-cluster", "-accept-forward",
		"-plugin=auto", "-keep-plugin", "-network-policy-publish",
	}
}

func TestAgentsHaveTheDefaultsOfTheChart(t *testing.T) {
	manifest, err := os.ReadFile("../../../examples/bridge-vxlan/deploy/cnikit.yaml")
	require.NoError(t, err)
	_, container, _ := strings.Cut(string(manifest), "command: [/bin/cnikit-agent, run]")
	args, _, _ := strings.Cut(container, "env:")
	var flags []string
	for line := range strings.Lines(args) {
		if item, ok := strings.CutPrefix(strings.TrimSpace(line), "- "); ok && !strings.Contains(item, "=/") {
			flags = append(flags, item)
		}
	}
	require.ElementsMatch(t, flags, chartFlags())
}

// programs returns the paths of the agent, and of the executable that is each plugin.
func programs(t testing.TB) (agent, plugins string) {
	if *programsFlag == "" {
		const example = "../../../examples/bridge-vxlan/"
		return testenv.Build(t, example+"cnikit-agent"), testenv.Build(t, example+"cnikit-bridge")
	}
	dir, err := filepath.Abs(*programsFlag)
	require.NoError(t, err)
	return filepath.Join(dir, "cnikit-agent"), filepath.Join(dir, "cnikit-bridge")
}

// isolated adds a policy to the set-up of a row.
func isolated(setUp func(*cluster)) func(*cluster) {
	return func(c *cluster) {
		c.isolated = true
		setUp(c)
	}
}

// agents returns the set-up of a row with the chart's flags and these. The agents run until the test ends.
func agents(flags ...string) func(*cluster) {
	return func(c *cluster) {
		agent, plugins := programs(c.t)
		bin := c.t.TempDir()
		for _, name := range []string{"cnikit-bridge", "cnikit-ptp", "cnikit-ipam"} {
			require.NoError(c.t, os.Symlink(plugins, filepath.Join(bin, name)))
		}
		c.direct, c.offloads = slices.Contains(flags, directFlag), slices.Contains(flags, flowtableFlag)
		var attach []func()
		for _, n := range c.nodes {
			dir := c.runDir()
			ended := c.startAgent(n, agent, dir, slices.Concat(chartFlags(), flags, strings.Fields(*agentFlag)))
			attach = append(attach, func() {
				c.await("an agent is ready", func() bool {
					require.False(c.t, ended.Load(), "an agent has ended")
					return statusIn(dir).Ready
				})
				c.await("an agent has written its rules for policies", func() bool {
					return strings.Contains(n.feed(nil, "nft", "list tables"), "inet cnikit_policy_")
				})
				n.attachPods(bin, dir)
				c.await("the flowtable has all pods", func() bool {
					s := statusIn(dir).Features.Flowtable
					c.unsupported = s.Unsupported
					return !c.offloads || s.Unsupported != "" || s.Pods == n.podCount()
				})
			})
		}
		for _, do := range attach {
			do()
		}
	}
}

// runDir returns a directory for an agent, which refuses a status file outside of /run.
func (c *cluster) runDir() string {
	dir, err := os.MkdirTemp("/run", "cnikit-cost-")
	require.NoError(c.t, err)
	c.t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// startAgent starts the agent of the primary network.
func (c *cluster) startAgent(n *node, program, dir string, flags []string) (ended *atomic.Bool) {
	kubeconfig := fakeapi.New(c.t, c.objects()...).Listen(n.ns.Do).Kubeconfig()
	return c.startAnyAgent(n, program, dir,
		append([]string{"-kubeconfig", kubeconfig, "-conf-dir", filepath.Join(dir, "conf")}, flags...))
}

func (c *cluster) startAnyAgent(n *node, program, dir string, flags []string) (ended *atomic.Bool) {
	var log strings.Builder
	command := n.ns.Command(c.t.Context(), program, append([]string{
		"run", "-node", n.name(), "-http=", "-data-dir", dir, "-status-file", filepath.Join(dir, "status.json"),
	}, flags...)...)
	command.Stdout, command.Stderr = &log, &log
	require.NoError(c.t, command.Start())
	ended = &atomic.Bool{}
	var running sync.WaitGroup
	running.Go(func() {
		_ = command.Wait() // the context of the test ends it
		ended.Store(true)
	})
	c.t.Cleanup(func() {
		running.Wait()
		if c.t.Failed() {
			c.t.Logf("row %s, %s:\n%s", c.row, n.name(), &log)
		}
	})
	return ended
}

// status is a part of the status file of an agent.
type status struct {
	Ready    bool
	Features struct {
		Flowtable struct {
			Pods        int
			Unsupported string
		}
	}
}

// statusIn returns the zero value while the file is missing.
func statusIn(dir string) (s status) {
	text, _ := os.ReadFile(filepath.Join(dir, "status.json"))
	_ = json.Unmarshal(text, &s)
	return s
}

func (n *node) name() string { return fmt.Sprint("node", n.number) }

func (n *node) podName(index int) string { return fmt.Sprint(n.name(), "-pod", index) }

// attachPods plays the runtime. The addresses are given out in order.
func (n *node) attachPods(bin, dir string) {
	list, err := chain.LoadNetwork(filepath.Join(dir, "conf"), "cnikit")
	require.NoError(n.t, err)
	runner := chain.Runner{Executor: n.ns.Executor(cni.Exec{}), Path: []string{bin}, CacheDir: filepath.Join(dir, "cache")}
	for i := range n.podCount() {
		pod := newHost(n.t)
		added, err := runner.Add(n.t.Context(), list,
			chain.Attachment{ContainerID: n.podName(i), NetNS: pod.ns.Path(), IfName: "eth0"})
		require.NoError(n.t, err)
		require.Equal(n.t, n.address(firstPod+i), added.IPs[0].Address.Addr())
		n.pods = append(n.pods, pod)
	}
}

// objects returns the objects of the cluster. Its policy, if it has one, isolates all pods in both directions.
func (c *cluster) objects() []fakeapi.Object {
	object := func(namespace, name, rest string) string {
		return fmt.Sprintf(`{"metadata": {"namespace": %q, "name": %q, "uid": %[2]q,
			"creationTimestamp": "2025-01-01T00:00:00Z"}, %s}`, namespace, name, rest)
	}
	var nodes, pods []string
	for _, n := range c.nodes {
		nodes = append(nodes, object("", n.name(), fmt.Sprintf(`"spec": {"podCIDRs": ["%v"]},
			"status": {"addresses": [{"type": "InternalIP", "address": "%v"}]}`, n.cidr, n.addr)))
		for i := range n.podCount() {
			pods = append(pods, object("default", n.podName(i), fmt.Sprintf(`"spec": {"nodeName": %q},
				"status": {"phase": "Running", "podIPs": [{"ip": "%v"}]}`, n.name(), n.address(firstPod+i))))
		}
	}
	all := slices.Concat(fakeapi.Parse("Node", nodes...), fakeapi.Parse("Pod", pods...),
		fakeapi.Parse("Namespace", object("", "default", `"spec": {}`)))
	if !c.isolated {
		return all
	}
	ports := fmt.Sprintf(`[{"protocol": "TCP", "port": %d, "endPort": %d},
		{"protocol": "UDP", "port": %[1]d, "endPort": %[2]d}]`, firstPort, lastPort)
	policy := object("default", "isolate", fmt.Sprintf(`"spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"],
		"ingress": [{"from": [{"podSelector": {}}], "ports": %s}],
		"egress": [{"to": [{"podSelector": {}}, {"ipBlock": {"cidr": "192.0.2.0/24"}}], "ports": %[1]s}]}`, ports))
	return append(all, fakeapi.Parse("NetworkPolicy", policy)...)
}
