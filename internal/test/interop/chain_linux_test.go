package interop_test

import (
	"encoding/json"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/containernetworking/cni/libcni"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

const commonChain = `{"cniVersion": "1.0.0", "name": "pods", "plugins": [
	{"type": "bridge", "bridge": "cni0", "isGateway": true, "ipMasq": true, "hairpinMode": true, "macspoofchk": true, "ipam": {
		"type": "host-local", "ranges": [[{"subnet": "10.1.0.0/24"}], [{"subnet": "fd00:1::/64"}]], "routes": [{"dst": "0.0.0.0/0"}]}},
	{"type": "tuning", "sysctl": {"net.ipv4.conf.IFNAME.arp_filter": "1"}},
	{"type": "portmap", "snat": true, "capabilities": {"portMappings": true}},
	{"type": "firewall", "backend": "iptables"}
]}`

// TestCommonChain runs the usual chain of a node with this project's plugins in the places of
// some reference plugins. While a container runs, each plugin changes places with its
// counterpart, and the new plugins attach a second container.
func TestCommonChain(t *testing.T) {
	if !onNode(t) {
		return
	}
	testenv.Tool(t, "iptables")
	reference, _ := executables(t)
	built := buildOurs(t)
	replaceable := []string{"bridge", "host-local", "portmap"}
	plugins := func(t *testing.T, ours ...string) string {
		dir := t.TempDir()
		require.NoError(t, os.CopyFS(dir, os.DirFS(reference)))
		for _, name := range ours {
			require.NoError(t, os.Remove(filepath.Join(dir, name)))
			require.NoError(t, os.Symlink(filepath.Join(built, name), filepath.Join(dir, name)))
		}
		return dir
	}
	var chain configuration
	require.NoError(t, json.Unmarshal([]byte(commonChain), &chain))
	for _, ours := range [][]string{nil, {"bridge"}, {"host-local"}, {"portmap"}, replaceable} {
		t.Run("ours: "+strings.Join(ours, " "), func(t *testing.T) {
			others := slices.DeleteFunc(slices.Clone(replaceable), func(name string) bool { return slices.Contains(ours, name) })
			cache := t.TempDir()
			before := libcni.NewCNIConfigWithCacheDir([]string{plugins(t, ours...)}, cache, nil)
			after := libcni.NewCNIConfigWithCacheDir([]string{plugins(t, others...)}, cache, nil)
			a := newAttachment(t, "")
			a.runtime, a.ContainerID = before, "container-of-the-chain"

			_, err := a.add(t, chain)
			require.NoError(t, err)
			a.check(t, chain)
			a.answers(t, "127.0.0.1:8080", true)

			b := newAttachment(t, "")
			b.node, b.runtime, b.ContainerID = a.node, after, "second-container"
			b.CapabilityArgs["portMappings"] = []map[string]any{{"hostPort": 8081, "containerPort": 80, "protocol": "tcp"}}
			_, err = b.add(t, chain)
			require.NoError(t, err)
			b.check(t, chain)
			a.answers(t, "127.0.0.1:8080", true)
			b.answers(t, "127.0.0.1:8081", true)

			a.runtime = after
			a.del(t, chain)
			a.answers(t, "127.0.0.1:8080", false)
			b.answers(t, "127.0.0.1:8081", true)
			b.del(t, chain)
			state, err := a.pod.State()
			require.NoError(t, err)
			require.NotContains(t, state.String(), "eth0")
			leases, err := filepath.Glob("/var/lib/cni/networks/pods/*1*")
			require.NoError(t, err)
			assert.Empty(t, slices.DeleteFunc(leases, func(file string) bool { return strings.Contains(file, "last_reserved") }))

			if len(ours) == 0 { // this project's plugins remove the rules of the reference plugins
				node, err := a.node.State()
				require.NoError(t, err)
				require.NotRegexp(t, "cni-br-iface|CNI-(DN-)?[0-9a-f]{20}", node.String())
			}

			a.runtime = before // for the rules that only the plugin that made them removes
			a.del(t, chain)
			require.NotContains(t, a.look(t), a.ContainerID)
		})
	}
}

// answers requires that a port of the node leads to a server in the container, or does not.
func (a *attachment) answers(t *testing.T, address string, want bool) {
	t.Helper()
	var server net.Listener
	require.NoError(t, a.pod.Do(func() (err error) { server, err = net.Listen("tcp", ":80"); return err }))
	defer server.Close()
	go func() {
		if conn, err := server.Accept(); err == nil {
			_, _ = conn.Write([]byte("container"))
			_ = conn.Close()
		}
	}()
	err := a.node.Do(func() error {
		conn, err := (&net.Dialer{
			Timeout: map[bool]time.Duration{true: time.Minute, false: time.Second}[want],
		}).DialContext(t.Context(), "tcp", address)
		if err != nil {
			return err
		}
		defer conn.Close()
		answer := make([]byte, len("container"))
		_, err = conn.Read(answer)
		return err
	})
	if want {
		require.NoError(t, err)
	} else {
		require.Error(t, err)
	}
}
