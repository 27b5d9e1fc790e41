package agent_test

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
)

// savedHost is a node with five pods as the first release has left it. testdata/state-v1.tar.gz has its files,
// scripts in place of its plugins, and in kernel.sh the state of its kernel. Do not update the archive.
type savedHost struct {
	*host
	runner chain.Runner
	this   release
}

// restoreHost needs its own mounts, because the files have absolute paths. They may hide the clone, so this release
// is looked up first.
func restoreHost(t *testing.T) savedHost {
	h := savedHost{host: newHost(t), this: thisRelease(t)}
	require.NoError(t, os.Remove(h.run)) // before it is hidden
	h.dir = "/var/tmp/cnikit-state-v1"
	for _, dir := range []string{"/run", "/var/tmp"} {
		require.NoError(t, unix.Mount("tmpfs", dir, "tmpfs", 0, ""))
	}
	h.do(t,
		"tar -C /var/tmp -xzf testdata/state-v1.tar.gz", "ip link set eth0 down", "ip link set eth0 name u0 up",
		"sh -e "+h.path("kernel.sh"),
		"sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1",
		"install -D "+h.path("status.json")+" "+defaultStatus,
	)
	h.flags = []string{"-node", "node-a", "-conf-dir", h.path("net.d"), "-data-dir", h.path("networks")}
	h.runner = h.node.Runner(t, h.this.plugins, h.path("chain"))
	return h
}

func TestTheStateOfTheFirstReleaseIsTakenOver(t *testing.T) {
	long(t)
	if !cnitest.OwnMounts(t) {
		return
	}

	h := restoreHost(t)
	h.requireIntact(t)
	saved := map[string]any{}
	for _, path := range []string{defaultStatus, h.conflist(), h.path("bin", ".cnikit-agent.cnikit-installed")} {
		saved[path] = readJSON(t, path)
	}

	h.takeOver(t, h.this, "conflist")
	awaitFileText(t, defaultStatus, `"device"`, 1)
	h.runner.Path = []string{h.path("bin")}
	h.requireIntact(t)
	for path, old := range saved {
		requireKeys(t, path, old, readJSON(t, path))
	}

	h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24", "10.244.3.0/24"}})
	h.do(t, `sed -i s/244\.3\./244.4./ `+h.path("topology.json"))
	h.awaitRoutes(t, routes{
		present: []string{"10.244.2.0/24", "10.244.4.0/24"},
		absent:  []string{"10.244.3.0/24"},
	})

	h.deletePods(t)
	h.stop(t)
	h.runScript(t, "%s uninstall -conf-dir %s -bin-dir %s -data-dir %s",
		h.this.agent, h.path("net.d"), h.path("bin"), h.path("networks"))
	require.NotContains(t, h.do(t, "ip -br link"), "cni")
	require.Empty(t, h.do(t, "find "+h.path("bin")+" "+h.path("net.d")+" -type f"))
}

func (h savedHost) list(t *testing.T) *chain.List {
	list, err := chain.Load(h.conflist())
	require.NoError(t, err)
	return list
}

// requireIntact reads results, leases and status, and checks all pods.
func (h savedHost) requireIntact(t *testing.T) {
	cached, err := h.runner.Cached(nil)
	require.NoError(t, err)
	var text strings.Builder
	for _, c := range cached {
		capabilities, _ := json.Marshal(c.Capabilities)
		fmt.Fprintf(&text, "%s %s %s netns=%s args=%q caps=%s err=%v result=%v\n",
			c.Network, c.ContainerID, c.IfName, c.NetNS, c.Args.String(), capabilities, c.Err, c.Result)
		list, err := chain.Parse(c.Config)
		require.NoError(t, err)
		require.NoError(t, h.runner.Check(t.Context(), list, c.Attachment))
	}

	require.Equal(t, h.do(t, "cat "+h.path("expected-cached")), text.String())
	h.requireLeases(t, ".")
	require.NoError(t, h.runner.Status(t.Context(), h.list(t)))
	h.do(t, h.this.agent+" ready")
}

// requireLeases requires exactly the saved leases that match a pattern.
func (h savedHost) requireLeases(t *testing.T, pattern string) {
	paths, _ := filepath.Glob(h.path("networks", "cnikit", "[0-9f]*"))
	var has []string
	for _, path := range paths {
		owner, err := os.ReadFile(path)
		require.NoError(t, err)
		has = append(has, filepath.Base(path)+" "+strings.Join(strings.Fields(string(owner)), "/")+"\n")
	}
	require.ElementsMatch(t, slices.Collect(strings.Lines(h.do(t, "grep -E "+pattern+" "+h.path("expected-leases")))), has)
}

// deletePods adds and deletes a new pod, and removes the saved ones by DEL and GC.
func (h savedHost) deletePods(t *testing.T) {
	ctx, list := t.Context(), h.list(t)
	del := func(id, ifName string) {
		require.NoError(t, h.runner.Del(ctx, list, chain.Attachment{ContainerID: id, IfName: ifName}))
	}

	_, err := h.runner.Add(ctx, list, h.newPod(t, "new").attachment())
	require.NoError(t, err)
	del("new", "eth0")
	h.requireLeases(t, ".")

	del("pod-1", "eth0")
	h.do(t, "ip netns del ns2")
	del("pod-2", "eth0")

	require.NoError(t, h.runner.GC(ctx, list,
		[]cni.Attachment{{ContainerID: "pod-4", IfName: "net1@x+y"}, {ContainerID: "owner-01", IfName: "eth0"}}))
	h.requireLeases(t, "(pod-4|owner-01)/")
	h.awaitOutput(t, "ip link", "alias cnikit:cnikit:", 1)

	del("pod-4", "net1@x+y")
	h.requireLeases(t, "owner-01/")
}

func readJSON(t *testing.T, path string) (value any) {
	data, err := os.ReadFile(path)
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(data, &value))
	return value
}

// requireKeys requires that the first release finds all its keys again, with their types.
func requireKeys(t *testing.T, where string, old, now any) {
	require.IsType(t, old, now, where)
	switch old := old.(type) {
	case map[string]any:
		for key, value := range old {
			requireKeys(t, where+"."+key, value, now.(map[string]any)[key])
		}
	case []any:
		require.GreaterOrEqual(t, len(now.([]any)), len(old), where)
		for i, value := range old {
			requireKeys(t, fmt.Sprint(where, ".", i), value, now.([]any)[i])
		}
	}
}
