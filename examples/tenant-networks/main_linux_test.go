package main

import (
	"fmt"
	"io/fs"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay/overlaytest"
	"github.com/cnikit/cnikit/overlay/overlaytest/kube"
)

// newCluster returns two nodes without Pod CIDRs, whose agents will run as the manifest and the Dockerfile say.
func newCluster(t *testing.T) (cluster *kube.Cluster, one, two *overlaytest.Node) {
	t.Helper()
	t.Parallel()
	cnitest.Need(t, "vxlan")
	cluster = kube.New(t, 2, name+".yaml", map[string]string{
		"bin/tenant-networks":         ".",
		"bin/tenant-networks-plugins": "./cmd/tenant-networks-plugins",
	})
	for _, n := range cluster.Nodes {
		n.PodCIDRs = nil
	}
	return cluster, cluster.Nodes[0], cluster.Nodes[1]
}

// deploy returns two nodes with running agents, in a cluster with the networks blue/lan and red/lan.
func deploy(t *testing.T) (cluster *kube.Cluster, one, two *overlaytest.Node) {
	t.Helper()
	cluster, one, two = newCluster(t)
	cluster.Apply(network("blue/lan", `"vni": 100`))
	cluster.Apply(network("red/lan", `"vni": 200`))
	cluster.Start(one)
	cluster.Start(two)
	return cluster, one, two
}

// network returns a NetworkAttachmentDefinition with a conflist, whose plugin has a subnet and further keys.
func network(definition, keys string) string {
	return withConfig(definition, fmt.Sprintf(`{"cniVersion": "1.1.0", "plugins": [{
		"type": %q, %s, "capabilities": {"ips": true, "mac": true},
		"ipam": {"type": "cnikit-ipam", "subnet": "192.168.100.0/24", "gateway": "none"}}]}`, name, keys))
}

func withConfig(definition, config string) string {
	namespace, object, _ := strings.Cut(definition, "/")
	return fmt.Sprintf(`{apiVersion: k8s.cni.cncf.io/v1, kind: NetworkAttachmentDefinition,
  metadata: {namespace: %s, name: %s}, spec: {config: %q}}`, namespace, object, config)
}

// host requests the IP and the MAC address with a number, as a pod's annotation does.
func host(number int) map[string]any {
	return map[string]any{
		"ips": []string{fmt.Sprintf("192.168.100.%d/24", number)},
		"mac": fmt.Sprintf("02:00:00:00:00:%02x", number),
	}
}

// join starts a pod on a network of its namespace.
func join(cluster *kube.Cluster, n *overlaytest.Node, definition string, number int) *overlaytest.Pod {
	namespace, _, _ := strings.Cut(definition, "/")
	pod := n.NewPod(fmt.Sprint(namespace, "/pod-", number))
	return cluster.Attach(pod, definition, "net1", host(number))
}

func assertNoReply(t *testing.T, from, to *overlaytest.Pod) {
	t.Helper()
	_, err := from.Ping(t.Context(), cnitest.Ping{To: to.IPs[0], Timeout: 500 * time.Millisecond})
	assert.ErrorIs(t, err, cnitest.ErrNoReply)
}

// await polls in the test's goroutine, because the methods of nodes may fail the test.
func await(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); !holds(); time.Sleep(20 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "waiting until %s", what)
	}
}

// awaitStatus returns the output of the status command once it has a text.
func awaitStatus(t *testing.T, n *overlaytest.Node, text string) (status string) {
	t.Helper()
	await(t, "the status has "+text, func() bool {
		status, _ = n.Run("status") // It fails if the agent has a fault.
		return strings.Contains(status, text)
	})
	return status
}

func TestTwoTenantsShareASubnet(t *testing.T) {
	cluster, one, two := newCluster(t)
	tenants, err := os.ReadFile("two-tenants.yaml")
	require.NoError(t, err)
	cluster.Apply(string(tenants))
	cluster.Start(one)
	cluster.Start(two)

	blueClient := cluster.Attach(one.NewPod("blue/client"), "blue/lan", "net1", host(1))
	blueServer := cluster.Attach(two.NewPod("blue/server"), "blue/lan", "net1", host(2))
	redClient := cluster.Attach(one.NewPod("red/client"), "red/lan", "net1", host(1))
	redServer := cluster.Attach(two.NewPod("red/server"), "red/lan", "net1", host(3))

	blueClient.Reach(blueServer)
	redClient.Reach(redServer)
	assertNoReply(t, blueClient, redServer)
	assertNoReply(t, redClient, blueServer)

	out, err := one.Run("check")
	require.NoError(t, err, out)
	assert.Contains(t, cluster.Get(one, "/metrics"), "cnikit_agent_ready")
}

func TestATenantStaysInItsOwnNetworks(t *testing.T) {
	cluster, one, two := deploy(t)
	client, server := join(cluster, one, "blue/lan", 1), join(cluster, two, "blue/lan", 2)

	// A pod names the other tenant's definition, and then one of its own with the other's VNI.
	cluster.Apply(network("red/stolen", `"vni": 100, "name": "lan"`))
	awaitStatus(t, one, "red/stolen")
	intruder := one.NewPod("red/intruder")
	for _, definition := range []string{"blue/lan", "red/stolen"} {
		_, err := cluster.TryAttach(intruder, definition, "net1", host(9))
		require.ErrorContains(t, err, `is not a network of the namespace "red"`)
		assert.NotContains(t, err.Error(), "blue/")
	}
	require.NoError(t, one.GC())
	client.Reach(server)

	// These keys would move the socket, or connect the segment to the node.
	cluster.Apply(network("red/open", `"vni": 300, "agent": {"socket": "/run/elsewhere.sock"},
		"segment": false, "bridge": "cni0", "isGateway": true, "ipMasq": true`))
	onOpen := cluster.Attach(intruder, "red/open", "net1", host(9))
	require.NoError(t, onOpen.Check())
	state, err := one.Namespace.State()
	require.NoError(t, err)
	assert.NotRegexp(t, `cni0|192\.168\.100\.`, state.String())

	// A bad definition gets a finding, and another plugin's gets none.
	cluster.Apply(withConfig("red/macvlan", `{"cniVersion": "1.0.0", "type": "macvlan"}`))
	cluster.Apply(network("red/typo", `"vni": "400"`))
	assert.NotContains(t, awaitStatus(t, one, "red/typo"), "red/macvlan")
	_, err = cluster.TryAttach(intruder, "red/typo", "net2", nil)
	require.ErrorContains(t, err, "vni")

	// Running pods return to a definition that is deleted and created again, here with another VNI.
	cluster.Delete("NetworkAttachmentDefinition", "red/open")
	await(t, "the pod has left its segment", func() bool { return onOpen.Check() != nil })
	cluster.Apply(network("red/open", `"vni": 301`))
	onOpen.Reach(join(cluster, two, "red/open", 8))

	// When the VNI passes to the other tenant, the former one's pods stay behind.
	cluster.Delete("NetworkAttachmentDefinition", "blue/lan")
	heir := join(cluster, one, "red/stolen", 3)
	heir.Reach(join(cluster, two, "red/stolen", 4))
	assertNoReply(t, heir, client)
	assertNoReply(t, heir, server)
	assertNoReply(t, client, server)
	require.Error(t, client.Check())
	client.Delete()
}

func TestPodsSurviveTheAPIServerAndTheAgent(t *testing.T) {
	cluster, one, two := deploy(t)
	client, server := join(cluster, one, "blue/lan", 1), join(cluster, two, "blue/lan", 2)
	client.Reach(server)

	startAPIServer := cluster.StopAPIServer()
	cluster.Apply(network("blue/new", `"vni": 300`))
	leaving := join(cluster, two, "blue/lan", 3)
	client.Reach(leaving)
	startAPIServer()
	join(cluster, one, "blue/new", 1).Reach(join(cluster, two, "blue/new", 2))

	two.Kill()
	client.Reach(server)
	require.NoError(t, server.Check())
	leaving.Delete()
	_, err := cluster.TryAttach(two.NewPod("blue/early"), "blue/lan", "net1", host(3))
	require.Error(t, err)
	assert.Equal(t, cni.CodeTryAgain, cni.AsError(err).Code)

	cluster.Start(two)
	client.Reach(server)
	client.Reach(join(cluster, two, "blue/lan", 3))
}

func TestAnAgentThatStartsDuringAnOutageSaysSo(t *testing.T) {
	cluster, one, two := deploy(t)
	client, server := join(cluster, one, "blue/lan", 1), join(cluster, two, "blue/lan", 2)
	one.Stop()
	cluster.StopAPIServer()
	require.Error(t, cluster.TryStart(one))
	client.Reach(server)

	status := awaitStatus(t, one, "blue/lan")
	assert.Regexp(t, `blue/lan .* kept +list-not-received`, status)
	assert.NotContains(t, status, "POD CIDRS")
	assert.NotContains(t, status, "no node is known")
	assert.Equal(t, 1, strings.Count(status, "list nodes at"), status)

	check, err := one.Run("check")
	require.Error(t, err)
	assert.Regexp(t, `(?m)^FAIL +features .*network-attachment-definitions`, check)
	assert.NotContains(t, check, "preview")

	// The other agent has its lists, so the earlier lines of its check have all of its faults.
	awaitStatus(t, two, "api-unreachable")
	check, _ = two.Run("check")
	assert.Regexp(t, `(?m)^ok +agent +runs`, check)

	_, err = cluster.TryAttach(one.NewPod("blue/early"), "blue/lan", "net1", host(3))
	require.ErrorContains(t, err, "has not received the list of segments")
	assert.Equal(t, cni.CodeTryAgain, cni.AsError(err).Code)
}

func TestGCAndUninstall(t *testing.T) {
	cluster, one, two := newCluster(t)
	before, err := one.Namespace.State()
	require.NoError(t, err)
	cluster.Apply(network("blue/lan", `"vni": 100`))
	cluster.Apply(network("red/lan", `"vni": 200`))
	cluster.Apply(withConfig("red/bare", `{"cniVersion": "1.0.0", "type": "`+name+`", "vni": 300}`))
	cluster.Start(one)
	cluster.Start(two)

	small, err := os.Stat(cnitest.Build(t, "./cmd/tenant-networks-plugins"))
	require.NoError(t, err)
	installed, err := os.Stat(one.Path("/opt/cni/bin/" + name))
	require.NoError(t, err)
	assert.Equal(t, small.Size(), installed.Size(), "the Dockerfile must copy the small executable next to the agent")

	// The two definitions have one name, and the two pods one IP.
	lost, kept := join(cluster, one, "blue/lan", 1), join(cluster, one, "red/lan", 1)
	require.NoError(t, one.GC(lost))
	require.Error(t, lost.Check())
	require.NoError(t, kept.Check())
	join(cluster, one, "blue/lan", 1).Delete()

	bare := cluster.Attach(kept, "red/bare", "net2", nil)
	assert.Empty(t, bare.IPs)
	require.NoError(t, bare.Check())
	bare.Delete()

	one.Stop()
	require.ErrorContains(t, cluster.Uninstall(one, "uninstall.yaml"), "nothing is removed")
	kept.Delete()
	require.NoError(t, cluster.Uninstall(one, "uninstall.yaml"))

	after, err := one.Namespace.State()
	require.NoError(t, err)
	assert.Empty(t, before.Diff(after))
	for _, pattern := range []string{"opt/cni/bin/*", "var/lib/cni/networks/[^.]*", "var/lib/cni/networks/.cnikit/*"} {
		left, err := fs.Glob(os.DirFS(one.Path("/")), pattern)
		require.NoError(t, err)
		assert.Empty(t, left)
	}
}
