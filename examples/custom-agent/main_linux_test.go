package main

import (
	"net"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay/overlaytest"
	"github.com/cnikit/cnikit/overlay/overlaytest/kube"
)

// deploy returns two nodes whose agents run as the manifest and the Dockerfile say, in a cluster with these objects.
func deploy(t *testing.T, objects string) (cluster *kube.Cluster, one, two *overlaytest.Node) {
	t.Helper()
	t.Parallel()
	cluster = kube.New(t, 2, name+".yaml", map[string]string{
		"bin/custom-agent":         ".",
		"bin/custom-agent-plugins": "./cmd/custom-agent-plugins",
	})
	cluster.Apply(objects)
	for _, n := range cluster.Nodes {
		cluster.Start(n)
	}
	return cluster, cluster.Nodes[0], cluster.Nodes[1]
}

func TestPodsTalkAndSurviveTheAgent(t *testing.T) {
	cluster, one, two := deploy(t, "")
	client, server := one.AddPod("default/client"), two.AddPod("default/server")
	client.Reach(server)
	client.Reach(one.AddPod("default/neighbor"))

	out, err := one.Run("check")
	require.NoError(t, err, out)
	assert.Contains(t, cluster.Get(one, "/metrics"), "cnikit_agent_ready")

	for _, end := range []func(){two.Stop, two.Kill} {
		end()
		client.Reach(server)
		cluster.Start(two)
		client.Reach(server)
		client.Reach(two.AddPod("default/newcomer"))
	}
}

func TestAPolicyHoldsFromTheFirstPacket(t *testing.T) {
	_, one, two := deploy(t, `
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: v1, kind: Pod, metadata: {name: db, namespace: shop}, spec: {nodeName: node2}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny-ingress, namespace: shop}
spec: {podSelector: {}, policyTypes: [Ingress]}`)
	client := one.AddPod("default/client")
	client.Reach(two.AddPod("default/server"))

	db := two.AddPod("shop/db")
	_, err := client.Ping(t.Context(), cnitest.Ping{To: db.IPs[0], Timeout: time.Second})
	require.ErrorIs(t, err, cnitest.ErrNoReply, "the policy denies ingress")
	db.Reach(client)

	two.Stop()
	_, err = two.TryAddPod("shop/web", nil)
	require.Error(t, err, "without the agent, the pod would be unprotected")
}

// The API never has the client's IP from a kubelet, as while its postStart hook runs.
func TestAPolicyAdmitsAStartingPodOfAnotherNode(t *testing.T) {
	_, one, two := deploy(t, `
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web, namespace: shop, labels: {app: web}}, spec: {nodeName: node1}}
---
{apiVersion: v1, kind: Pod, metadata: {name: db, namespace: shop}, spec: {nodeName: node2}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: from-web, namespace: shop}
spec: {podSelector: {}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}`)
	one.AddPod("shop/web").Reach(two.AddPod("shop/db"))
}

func TestAHostPortLeadsToItsPod(t *testing.T) {
	cnitest.Need(t, "nft_fib")
	_, one, two := deploy(t, "")
	ports := []map[string]any{{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}}
	web, err := two.TryAddPod("default/web", map[string]any{"portMappings": ports})
	require.NoError(t, err)

	var listener net.Listener
	require.NoError(t, web.Do(func() (err error) {
		listener, err = net.Listen("tcp4", ":80")
		return err
	}))
	defer listener.Close()
	require.NoError(t, one.Namespace.Do(func() error {
		conn, err := net.DialTimeout("tcp", net.JoinHostPort(two.Addresses[0], "8080"), time.Minute)
		if err != nil {
			return err
		}
		return conn.Close()
	}))
}

func TestInstallAndUninstall(t *testing.T) {
	cluster, one, two := deploy(t, "")
	pod := two.AddPod("default/client")
	pod.Reach(one.AddPod("default/server"))
	two.Stop()

	small, err := os.Stat(cnitest.Build(t, "./cmd/custom-agent-plugins"))
	require.NoError(t, err)
	installed, err := os.Stat(two.Path("/opt/cni/bin/loopback"))
	require.NoError(t, err, "containerd 1.x needs this plugin")
	assert.Equal(t, small.Size(), installed.Size(), "the Dockerfile must copy the small executable next to the agent")

	require.ErrorContains(t, cluster.Uninstall(two, "uninstall.yaml"), "delete the pods")
	pod.Delete()
	require.NoError(t, cluster.Uninstall(two, "uninstall.yaml"))
	assertClean(t, two)
}

func assertClean(t *testing.T, n *overlaytest.Node) {
	t.Helper()
	state, err := n.Namespace.State()
	require.NoError(t, err)
	assert.NotRegexp(t, `10\.1\.|fd00:1:|cnikit`, state.String()) // Pod CIDRs, and the SDK's tables
	for _, dir := range []string{"/etc/cni/net.d", "/opt/cni/bin"} {
		left, err := os.ReadDir(n.Path(dir))
		require.NoError(t, err)
		assert.Empty(t, left, dir)
	}
}
