package main

import (
	"bufio"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

// apiServer has the Node "own" and its blocks. internal/test/e2e/blocks tests the plugin with a real API server.
func apiServer(t *testing.T) http.Handler {
	api := fakeapi.New(t, fakeapi.Parse("Node", `{"metadata": {"name": "own"}}`)...)
	api.Define("AddressBlock")
	return api
}

// target returns the plugin behind a main plugin, or alone. Each node of the kit has an API server on its
// loopback: the node's Setup reports its process, and waits until the server listens in its namespace.
func target(t *testing.T, main string) cnitest.Target {
	cnitest.NeedRoot(t)
	dir := t.TempDir()
	require.NoError(t, os.Symlink(cnitest.Build(t, "."), dir+"/block-ipam"))
	require.NoError(t, os.WriteFile(dir+"/kubeconfig", []byte(`{current-context: c,
		contexts: [{name: c, context: {cluster: c}}], clusters: [{name: c, cluster: {server: "http://127.0.0.1:8080"}}]}`),
		0o600))
	require.NoError(t, syscall.Mkfifo(dir+"/nodes", 0o600))
	nodes, err := os.OpenFile(dir+"/nodes", os.O_RDWR, 0)
	require.NoError(t, err)
	var servers sync.WaitGroup
	t.Cleanup(func() { nodes.Close(); servers.Wait() })
	servers.Go(func() {
		for pids := bufio.NewScanner(nodes); pids.Scan(); {
			if l, err := listenBeside(pids.Text()); assert.NoError(t, err) {
				defer l.Close()
				servers.Go(func() { _ = http.Serve(l, apiServer(t)) })
			}
			assert.NoError(t, os.WriteFile(filepath.Join(dir, pids.Text()), nil, 0o600))
		}
	})
	return cnitest.Target{
		Path:  []string{dir},
		Setup: fmt.Sprintf(`cd %q; echo $$ >nodes; until [ -e $$ ]; do sleep 0.02; done; rm $$`, dir),
		Config: fmt.Appendf(nil, `{"type": %q, "ipam": {
			"type": "block-ipam", "node": "own", "kubeconfig": "%s/kubeconfig", "dataDir": "{{dir}}",
			"ranges": [[{"subnet": "10.88.0.0/16"}], [{"subnet": "fd00:88::/64"}]]
		}}`, main, dir),
	}
}

func listenBeside(pid string) (l net.Listener, err error) {
	node, err := cnitest.OpenNamespace("/proc/" + pid + "/ns/net")
	if err != nil {
		return nil, err
	}
	defer node.Close()
	err = node.Do(func() error {
		l, err = net.Listen("tcp", "127.0.0.1:8080")
		return err
	})
	return l, err
}

func TestConformance(t *testing.T) {
	plugin := target(t, "block-ipam")
	plugin.Profile = cnitest.ProfileIPAM
	o := cnitest.Options{Strict: true, Parallel: true, Kills: cnitest.Scale(t, 4)}
	if !cnitest.Everything(t) {
		o.Run = "^ipam/"
	}
	cnitest.Run(t, plugin, o)
}

// The kit sends packets only with a plugin that makes an interface.
func TestPacketsReachAContainer(t *testing.T) {
	cnitest.Need(t, "veth")
	network := target(t, "cnikit-ptp")
	ptp := cnitest.Build(t, "../bridge-vxlan/cnikit-ptp")
	require.NoError(t, os.Symlink(ptp, network.Path[0]+"/cnikit-ptp"))
	cnitest.Run(t, network, cnitest.Options{Strict: true, Run: "^add/reachable$"})
}

func TestRefusedConfigurations(t *testing.T) {
	for keys, want := range map[string]string{
		`"subnet": "10.88.0.0/16", "kubeconfig": "/nowhere"`: `ipam.kubeconfig="/nowhere"`,
		`"subnet": "10.88.0.0/16", "node": 1`:                "read ipam.kubeconfig, ipam.node",
		`"subnet": "10.88.0.0/16", "blockSize": 26`:          "ipam.blockSize=26",
		`"kubeconfig": "/nowhere"`:                           "ipam.ranges=null",
	} {
		call := cni.Invocation{Config: fmt.Appendf(nil, `{"ipam": {"dataDir": %q, %s}}`, t.TempDir(), keys)}
		_, err := cnitest.Invoke(t, handler(), call)
		require.ErrorContains(t, err, want)
		assert.Equal(t, cni.CodeInvalidConfig, cni.AsError(err).Code)
		call.Command = cni.CommandDel
		_, err = cnitest.Invoke(t, handler(), call)
		require.NoError(t, err, keys)
	}
}
