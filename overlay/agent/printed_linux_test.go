package agent_test

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

// printedAgent builds the program that ExampleMain, the README and the guide show. It is a copy, because a guest can
// run only programs that were built from the tree.
func printedAgent(t *testing.T) string {
	_, body, found := strings.Cut(readText(t, "testdata/my-agent/main.go"), "func main() ")
	require.True(t, found)
	require.Contains(t, readText(t, "example_test.go"), "func ExampleMain() "+body)

	statements := strings.TrimSuffix(strings.TrimPrefix(body, "{\n"), "}\n")
	for _, page := range []string{"README.md", "docs/sdk/build-a-node-agent.md"} {
		block := "```go" + strings.ReplaceAll("\n"+statements, "\n\t", "\n") + "```"
		require.True(t, strings.Contains(readText(t, "../../"+page), block), "%s must show:\n%s", page, block)
	}

	return cnitest.Build(t, "./testdata/my-agent")
}

// withoutBinDir removes the flag that overlaytest adds, so that the program's own configuration counts.
func withoutBinDir(cmd *exec.Cmd) error {
	if i := slices.Index(cmd.Args, "-bin-dir"); i >= 0 {
		cmd.Args = slices.Delete(cmd.Args, i, i+2)
	}
	return nil
}

// The nodes have no plugins, and the agents get no flag but -kubeconfig.
//
// The test is not parallel: on a shared emulated CPU, hashing the agent's executable exceeds the timeout of a store.
func TestThePrintedAgentStartsPods(t *testing.T) {
	program := printedAgent(t)
	cnitest.Need(t, "vxlan", "nft_fib")
	testenv.BridgeNetfilter(t)

	api := &apiServer{Server: fakeapi.New(t)}
	api.putJSON("Namespace", `{"metadata": {"name": "default"}}`, `{"metadata": {"name": "shop"}}`)
	api.putJSON("Pod", shopPod("db", `"nodeName": "node2"`, ""))
	api.putJSON("NetworkPolicy",
		`{"metadata": {"name": "deny", "namespace": "shop"}, "spec": {"policyTypes": ["Ingress"]}}`)

	nodes := overlaytest.Nodes(t, 2, program)
	for _, n := range nodes {
		api.put(n.Node)
	}
	for _, n := range nodes {
		n.Prepare = withoutBinDir
		n.Start("-kubeconfig", api.Listen(n.Namespace.Do).Kubeconfig())
	}
	one, two := nodes[0], nodes[1]

	client, server := one.AddPod("default/client"), two.AddPod("default/server")
	client.Reach(server)
	server.Reach(client)
	assert.Contains(t, readText(t, two.Path("/etc/cni/net.d/10-cnikit.conflist")), `"type": "cnikit-bridge"`)
	assert.FileExists(t, two.Path("/opt/cni/bin/loopback"), "containerd 1.x needs this plugin")

	db := two.AddPod("shop/db")
	db.Reach(client)
	_, err := client.Ping(t.Context(), cnitest.Ping{To: db.IPs[0], Timeout: time.Second})
	require.ErrorIs(t, err, cnitest.ErrNoReply, "the policy denies ingress")

	out, err := two.Run("check", "-host-root", t.TempDir())
	require.NoError(t, err, out)

	two.Stop()
	server.Delete()
	db.Delete()
	_, err = two.Run("uninstall")
	require.NoError(t, err)
	left, err := os.ReadDir(two.Path("/opt/cni/bin"))
	require.NoError(t, err)
	assert.Empty(t, left)
}
