package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

const patience, step = time.Minute, 20 * time.Millisecond

// newAPIServer has two nodes, and a namespace whose pods refuse all connections.
func newAPIServer(t *testing.T) *fakeapi.Server {
	api := fakeapi.New(t, fakeapi.Parse("Node",
		`{"metadata": {"name": "n1", "uid": "1"}, "spec": {"podCIDRs": ["10.1.1.0/24"]},
			"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}}`,
		`{"metadata": {"name": "n2", "uid": "2"}, "spec": {"podCIDRs": ["10.1.2.0/24"]},
			"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.2"}]}}`)...)
	api.Put(fakeapi.Parse("Namespace", `{"metadata": {"name": "open"}}`, `{"metadata": {"name": "closed"}}`)...)
	api.Put(fakeapi.Parse("Pod", `{"metadata": {"name": "pod", "namespace": "closed"}, "spec": {"nodeName": "n2"}}`)...)
	api.Put(fakeapi.Parse("NetworkPolicy",
		`{"metadata": {"name": "deny", "namespace": "closed"}, "spec": {"policyTypes": ["Ingress"]}}`)...)
	return api
}

// A node is a namespace with a running agent.
type node struct {
	*cnitest.Namespace
	dir, statusFile string
	agent           *cnitest.Cmd
}

func newNamespace(t *testing.T) *cnitest.Namespace {
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	return ns
}

func startNode(t *testing.T, underlay *cnitest.Underlay, number int) *node {
	run, err := os.MkdirTemp("/run", "custom-agent-test-")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(run) })
	n := &node{Namespace: newNamespace(t), dir: t.TempDir(), statusFile: run + "/status.json"}
	require.NoError(t, underlay.Join(t.Context(), n.Namespace,
		"eth0", netip.MustParsePrefix(fmt.Sprintf("192.0.2.%d/24", number))))

	kubeconfig := newAPIServer(t).Listen(n.Do).Kubeconfig()
	image := t.TempDir()
	for _, name := range []string{"cnikit-ptp", "cnikit-ipam", "cnikit-portmap"} {
		require.NoError(t, os.Symlink(cnitest.Build(t, "../bridge-vxlan/cnikit-ptp"), filepath.Join(image, name)))
	}
	flags := append(n.paths(), fmt.Sprint("-node=n", number), "-kubeconfig", kubeconfig, "-executables", image)
	n.agent = n.Command(t.Context(), cnitest.Build(t, "."), flags...)
	n.agent.Stderr = t.Output()
	require.NoError(t, n.agent.Start())
	t.Cleanup(func() { _ = n.agent.Wait() })
	return n
}

func (n *node) paths() []string {
	return []string{
		"-conf-dir", n.dir + "/conf", "-bin-dir", n.dir + "/bin", "-data-dir", filepath.Dir(n.statusFile) + "/data",
		"-status-file", n.statusFile,
	}
}

func (n *node) command(t *testing.T, args ...string) (string, error) {
	out, err := n.Command(t.Context(), cnitest.Build(t, "."), args...).CombinedOutput()
	return string(out), err
}

func (n *node) get(page string) string {
	dial := func(_ context.Context, network, address string) (conn net.Conn, _ error) {
		err := n.Do(func() (err error) { conn, err = net.Dial(network, address); return err })
		return conn, err
	}
	transport := &http.Transport{DisableKeepAlives: true, DialContext: dial}
	answer, err := (&http.Client{Transport: transport}).Get("http://127.0.0.1:9655" + page)
	if err != nil {
		return err.Error()
	}
	defer answer.Body.Close()
	body, _ := io.ReadAll(answer.Body)
	return string(body)
}

// A pod is attached to a node.
type pod struct {
	*cnitest.Namespace
	address netip.Addr
	del     func() error
}

func (n *node) addPod(t *testing.T, namespace string) pod {
	list, err := chain.LoadNetwork(n.dir+"/conf", "routed")
	require.NoError(t, err)
	runner := chain.Runner{Path: []string{n.dir + "/bin"}, CacheDir: n.dir + "/cache", Executor: n.Executor(cni.Exec{})}
	ns := newNamespace(t)
	a := chain.Attachment{ContainerID: namespace, NetNS: ns.Path(), IfName: "eth0", Args: cni.Args{
		{Key: "K8S_POD_NAMESPACE", Value: namespace}, {Key: "K8S_POD_NAME", Value: "pod"},
	}}
	result, err := runner.Add(t.Context(), list, a)
	require.NoError(t, err)
	return pod{ns, result.IPs[0].Address.Addr(), func() error { return runner.Del(t.Context(), list, a) }}
}

func TestTheAgentHasUnder100Lines(t *testing.T) {
	source, err := os.ReadFile("main.go")
	require.NoError(t, err)
	require.Less(t, bytes.Count(source, []byte("\n")), 100)
}

func TestFromTheStartToUninstall(t *testing.T) {
	cnitest.Need(t, "veth", "bridge")
	underlay, err := cnitest.NewUnderlay(newNamespace(t), 1400)
	require.NoError(t, err)
	one, two := startNode(t, underlay, 1), startNode(t, underlay, 2)
	for _, n := range []*node{one, two} {
		require.Eventually(t, func() bool {
			if _, err := n.command(t, "ready", "-status-file", n.statusFile); err != nil {
				return false // the plugin needs the file, which follows the metric by one round
			}
			page := n.get("/metrics")
			return strings.Contains(page, "cnikit_agent_ready 1") && strings.Contains(page, "cnikit_policy_listed 1")
		}, patience, step)
	}

	client, open, closed := one.addPod(t, "open"), two.addPod(t, "open"), two.addPod(t, "closed")
	_, err = client.Ping(t.Context(), cnitest.Ping{To: closed.address, Timeout: time.Second})
	require.ErrorIs(t, err, cnitest.ErrNoReply, "the policy holds")
	for _, from := range []pod{client, closed} {
		_, err = from.Ping(t.Context(), cnitest.Ping{To: open.address, Timeout: patience})
		require.NoError(t, err)
	}

	out, err := two.command(t, "status", "-status-file", two.statusFile)
	require.NoError(t, err, out)
	assert.Regexp(t, `^node n2: ready, MTU 1400\n\nNAME .*\nn1 +192.0.2.1 +10.1.1.0/24 +direct `, out)
	out, err = two.command(t, "check", "-status-file", two.statusFile, "-host-root", t.TempDir())
	require.NoError(t, err, out)
	assert.Contains(t, out, "is ready: custom-agent")
	out, err = two.command(t, "plan", "-status-file", two.statusFile)
	require.NoError(t, err, out)

	require.NoError(t, two.agent.Process.Signal(syscall.SIGTERM))
	require.NoError(t, two.agent.Wait())
	uninstall := append([]string{"uninstall"}, two.paths()...)
	out, err = two.command(t, uninstall...)
	require.Error(t, err)
	assert.Contains(t, out, "2 interfaces of pods")
	require.NoError(t, open.del())
	require.NoError(t, closed.del())
	out, err = two.command(t, uninstall...)
	require.NoError(t, err, out)
	state, err := two.State()
	require.NoError(t, err)
	assert.NotRegexp(t, `10\.1\.|cnikit`, state.String())
	for _, dir := range []string{"/conf", "/bin"} {
		left, err := os.ReadDir(two.dir + dir)
		require.NoError(t, err)
		assert.Empty(t, left)
	}
}
