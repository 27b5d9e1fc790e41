package main

// This file imports an internal package, so cnikit-init does not copy it into a project.

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/examples/custom-agent/internal/plugins"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

const conflistFile = "/etc/cni/net.d/10-routed.conflist"

// newAPIServer has the nodes, and a namespace whose pods on the second one refuse all connections.
func newAPIServer(t *testing.T, nodes []*overlaytest.Node) *fakeapi.Server {
	api := fakeapi.New(t)
	for _, n := range nodes {
		api.Put(fakeapi.Parse("Node", fmt.Sprintf(`{"metadata": {"name": %q, "uid": %q}, "spec": {"podCIDRs": [%q]},
			"status": {"addresses": [{"type": "InternalIP", "address": %q}]}}`,
			n.Name, n.UID, n.PodCIDRs[0], n.Addresses[0]))...)
	}
	api.Put(fakeapi.Parse("Namespace", `{"metadata": {"name": "open"}}`, `{"metadata": {"name": "closed"}}`)...)
	api.Put(fakeapi.Parse("Pod",
		`{"metadata": {"name": "pod", "namespace": "closed"}, "spec": {"nodeName": "node2"}}`)...)
	api.Put(fakeapi.Parse("NetworkPolicy",
		`{"metadata": {"name": "deny", "namespace": "closed"}, "spec": {"policyTypes": ["Ingress"]}}`)...)
	return api
}

// join starts the agent of a node with an API server.
func join(n *overlaytest.Node, api *fakeapi.Server, flags ...string) {
	n.Start(append(flags, "-kubeconfig", api.Listen(n.Namespace.Do).Kubeconfig())...)
}

// newCluster returns two nodes whose agents have the flags.
func newCluster(t *testing.T, flags ...string) (one, two *overlaytest.Node) {
	nodes := overlaytest.Nodes(t, 2, cnitest.Build(t, "."))
	api := newAPIServer(t, nodes)
	for _, n := range nodes {
		join(n, api, flags...)
	}
	return nodes[0], nodes[1]
}

// requirePolicy starts an isolated pod and an open one on the second node. The API never has their IPs.
func requirePolicy(t *testing.T, one, two *overlaytest.Node) (open, closed *overlaytest.Pod) {
	t.Helper()
	client, open := one.AddPod("open/pod"), two.AddPod("open/pod")
	client.Reach(open)
	closed = two.AddPod("closed/pod")
	_, err := client.Ping(t.Context(), cnitest.Ping{To: closed.IPs[0], Timeout: time.Second})
	require.ErrorIs(t, err, cnitest.ErrNoReply, "the policy holds")
	closed.Reach(open)
	return open, closed
}

// await polls in the test's goroutine, because the methods of nodes may fail the test.
func await(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); !holds(); time.Sleep(20 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "waiting until %s", what)
	}
}

// requireUninstall removes the network from a node without agent and pods.
func requireUninstall(t *testing.T, n *overlaytest.Node) {
	t.Helper()
	_, err := n.Run("uninstall")
	require.NoError(t, err)
	assertClean(t, n)
}

func pluginTypes(t *testing.T, n *overlaytest.Node) []string {
	list, err := chain.Load(n.Path(conflistFile))
	require.NoError(t, err)
	return list.PluginTypes()
}

func TestTheAgentHasUnder100Lines(t *testing.T) {
	lines := 0
	for _, file := range []string{"main.go", "internal/plugins/plugins.go", "cmd/custom-agent-plugins/main.go"} {
		source, err := os.ReadFile(file)
		require.NoError(t, err)
		lines += bytes.Count(source, []byte("\n"))
	}
	require.Less(t, lines, 100)
}

func TestThePluginsOfAnotherNetworkStay(t *testing.T) {
	testenv.Long(t)
	nodes := overlaytest.Nodes(t, 1, cnitest.Build(t, "."))
	n, others := nodes[0], []string{"cnikit-ipam", "cnikit-portmap", "cnikit-ptp"}
	bin := n.Path("/opt/cni/bin")
	require.NoError(t, os.MkdirAll(bin, 0o755))
	for _, other := range others {
		require.NoError(t, os.WriteFile(filepath.Join(bin, other), []byte("other"), 0o755))
	}
	join(n, newAPIServer(t, nodes))
	n.AddPod("open/pod").Delete()
	assert.Subset(t, pluginTypes(t, n), []string{name + "-ptp", name + "-notices", name + "-portmap"})
	await(t, "loopback is installed", func() bool {
		_, err := os.Stat(filepath.Join(bin, "loopback"))
		return err == nil
	})

	n.Stop()
	_, err := n.Run("uninstall")
	require.NoError(t, err)
	left, err := os.ReadDir(bin)
	require.NoError(t, err)
	require.Len(t, left, len(others))
	for _, other := range others {
		content, err := os.ReadFile(filepath.Join(bin, other))
		require.NoError(t, err)
		assert.Equal(t, "other", string(content))
	}
}

func TestPoliciesHoldWithAnotherMainPlugin(t *testing.T) {
	testenv.Long(t)
	nodes := overlaytest.Nodes(t, 2, cnitest.Build(t, "."),
		cnitest.Build(t, "../point-to-point"), cnitest.Build(t, "../bridge-vxlan/cnikit-ipam"))
	template := filepath.Join(t.TempDir(), "template")
	require.NoError(t, os.WriteFile(template, []byte(`{"cniVersion": "1.1.0", "name": {{json .Name}}, "plugins": [{
		"type": "point-to-point",
		"ipam": {"type": "cnikit-ipam", "subnet": {{json (index .Subnets 0).Prefix}}, "routes": [{"dst": "0.0.0.0/0"}]}
	}]}`), 0o600))
	api := newAPIServer(t, nodes)
	for _, n := range nodes {
		join(n, api, "-conflist-template", template)
	}
	requirePolicy(t, nodes[0], nodes[1])
}

func TestTheAgentCanAssignTheIPs(t *testing.T) {
	testenv.Long(t)
	one, two := newCluster(t, "-serve=ipam,notices")
	open, _ := requirePolicy(t, one, two)
	open.Delete()

	out, err := two.Run("status")
	require.NoError(t, err, out)
	assert.Regexp(t, `^node node2: ready, MTU 1460\n\nNAME .*\nnode1 +192.0.2.1 +10.1.1.0/25 +direct `, out)
	out, err = two.Run("plan")
	require.NoError(t, err, out)

	config := fmt.Appendf(nil, `{"cniVersion": "1.1.0", "name": "routed", "agent": {"socket": %q},
		"ipam": {"type": "cnikit-ipam", "remote": true, "subnet": "10.1.1.0/25"}}`, filepath.Join(t.TempDir(), "absent"))
	_, err = plugins.All()[name+"-ptp"].Handle(t.Context(), cni.Invocation{Command: cni.CommandStatus, Config: config})
	require.ErrorContains(t, err, "absent", "the plugin asks the agent")
}

// The generated Makefile runs check after the rollout.
func TestANodeOnAnotherLinkFailsTheCheck(t *testing.T) {
	testenv.Long(t)
	nodes := overlaytest.Nodes(t, 2, cnitest.Build(t, "."))
	nodes[1].Addresses = []string{"198.51.100.2"}
	join(nodes[0], newAPIServer(t, nodes))
	await(t, "the check names the lost pods", func() bool {
		out, err := nodes[0].Run("check", "-host-root", t.TempDir())
		return err != nil && regexp.MustCompile(`(?m)^FAIL .*10\.1\.2\.0/25.* not on a link`).MatchString(out)
	})
}

// The runtime deletes a pod with the conflist of the moment, or with the one of its ADD.
func TestPodsOfAnEarlierReleaseStayAndCanBeDeleted(t *testing.T) {
	testenv.Soak(t, "rest")
	released := testenv.Released(t, "4992cb1f42", `
		go build -ldflags=-w -o "$BIN" ./examples/custom-agent ./examples/bridge-vxlan/cnikit-ptp
		cd "$BIN"; ln -f cnikit-ptp cnikit-ipam; ln -f cnikit-ptp cnikit-portmap`)

	program := filepath.Join(t.TempDir(), name)
	require.NoError(t, os.Symlink(filepath.Join(released, name), program))
	nodes := overlaytest.Nodes(t, 2, program)
	one, two, api := nodes[0], nodes[1], newAPIServer(t, nodes)
	join(one, api)
	join(two, api)
	open, closed := requirePolicy(t, one, two)
	require.Contains(t, pluginTypes(t, two), "cnikit-ptp")

	two.Stop()
	require.NoError(t, os.Remove(program))
	require.NoError(t, os.Symlink(cnitest.Build(t, "."), program))
	join(two, api)
	await(t, "the conflist is new", func() bool { return slices.Contains(pluginTypes(t, two), name+"-ptp") })
	assert.FileExists(t, two.Path("/opt/cni/bin/cnikit-ptp"))
	newcomer := two.AddPod("open/newcomer")
	newcomer.Reach(open)
	one.AddPod("open/client").Reach(open)
	_, err := newcomer.Ping(t.Context(), cnitest.Ping{To: closed.IPs[0], Timeout: time.Second})
	require.ErrorIs(t, err, cnitest.ErrNoReply, "the policy still holds")

	for _, pod := range []*overlaytest.Pod{open, closed, newcomer} {
		lease := two.Path("/var/lib/cni/networks/routed/" + pod.IPs[0].String())
		require.FileExists(t, lease)
		pod.Delete()
		require.NoFileExists(t, lease)
	}
	two.Stop()
	requireUninstall(t, two)
}
