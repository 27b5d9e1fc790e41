package overlaytest

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/reconcile"
)

// hookedNodes returns nodes for the agent in testdata/hooked.
func hookedNodes(t *testing.T, count int) []*Node {
	cnitest.Need(t, "bpf")
	nodes := referenceNodes(t, count)
	for _, n := range nodes {
		n.Program = cnitest.Build(t, "./testdata/hooked")
	}
	return nodes
}

// chainQuota gives the runtime a copy of the agent's conflist that ends with the plugin "quota". If chainNotices is
// set, the agent hears of pods from a chained plugin instead of the main one.
func chainQuota(t *testing.T, n *Node, chainNotices bool) {
	paths, err := filepath.Glob(n.Path(confDir + "/*.conflist"))
	require.NoError(t, err)
	content, err := os.ReadFile(paths[0])
	require.NoError(t, err)
	var list map[string]any
	require.NoError(t, json.Unmarshal(content, &list))

	plugins := list["plugins"].([]any)
	if main := plugins[0].(map[string]any); chainNotices {
		require.Contains(t, main, "notify")
		delete(main, "notify")
		plugins = append(plugins, map[string]any{"type": "cnikit-notices", "agent": main["agent"]})
		plugin := cnitest.Build(t, "../../examples/bridge-vxlan/cnikit-bridge")
		require.NoError(t, os.Symlink(plugin, n.Path(binDir+"/cnikit-notices")))
	}
	list["plugins"] = append(plugins, map[string]any{"type": "quota", "capabilities": map[string]bool{annotations: true}})

	content, err = json.Marshal(list)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(n.Path(confDir+"/00-quota.conflist"), content, 0o600))
	require.NoError(t, os.Symlink(n.Program, n.Path(binDir+"/quota")))
}

const annotations = "io.kubernetes.cri.pod-annotations"

func addPodWithQuota(t *testing.T, n *Node, quota string) (p *Pod, linkIndex uint32) {
	p, err := n.TryAddPod("shop/web", map[string]any{annotations: map[string]string{"example.com/quota": quota}})
	require.NoError(t, err)

	host, err := netif.Open(n.Namespace.Path())
	require.NoError(t, err)
	defer host.Close()
	link, err := host.Link(netif.HostName(p.attachment.ContainerID, "eth0"))
	require.NoError(t, err)
	return p, uint32(link.Index)
}

// quotas returns the content of a node's pinned map.
func quotas(t *testing.T, n *Node) map[uint32]uint32 {
	m, err := ebpf.LoadPinnedMap(n.Path("/sys/fs/bpf/quotas"), nil)
	require.NoError(t, err)
	defer func() { _ = m.Close() }()

	all := map[uint32]uint32{}
	var link, quota uint32
	for entries := m.Iterate(); entries.Next(&link, &quota); {
		all[link] = quota
	}
	return all
}

// The plugin fails unless PodAdded has made an entry for its link.
func TestPodAddedRunsBeforeChainedPlugins(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"bridge", "ptp", "ptp with chained notices"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			plugin, _, chainNotices := strings.Cut(name, " ")
			if plugin == "bridge" {
				testenv.BridgeNetfilter(t)
			}
			n := hookedNodes(t, 1)[0]
			n.Start("-topology", TopologyFile, "-plugin", plugin)
			chainQuota(t, n, chainNotices)

			pod, link := addPodWithQuota(t, n, "7")
			assert.Equal(t, map[uint32]uint32{link: 7}, quotas(t, n))
			pod.Delete()
			assert.Empty(t, quotas(t, n))
		})
	}
}

func TestEachNodeHasABPFFSThatOutlivesItsAgents(t *testing.T) {
	t.Parallel()
	nodes := hookedNodes(t, 2)
	one, two := nodes[0], nodes[1]
	flags := []string{"-topology", TopologyFile, "-plugin=ptp"}
	for _, n := range nodes {
		n.Start(flags...)
		chainQuota(t, n, false)
	}
	client, clientLink := addPodWithQuota(t, one, "1")
	server, serverLink := addPodWithQuota(t, two, "2")
	ended, _ := addPodWithQuota(t, two, "3")
	assert.Equal(t, map[uint32]uint32{clientLink: 1}, quotas(t, one))
	assert.NoFileExists(t, "/sys/fs/bpf/quotas")

	two.Kill()
	ended.Delete() // the plugin queues this DEL
	assert.Len(t, quotas(t, two), 2)
	two.Start(flags...)
	rig.Await(t, "the entry of the deleted pod is gone", func() bool { return len(quotas(t, two)) == 1 })
	assert.Equal(t, map[uint32]uint32{serverLink: 2}, quotas(t, two))
	client.Reach(server)
}

func TestAnExtensionInTheTestHooksOneNode(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"linked", "slots"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			n := hookedNodes(t, 1)[0]
			flags := []string{"-topology", TopologyFile, "-plugin=ptp", "-extension-points=pod", "-extension-policy=Always"}
			if mode == "linked" {
				flags = append(flags, "-extension-link")
			} else {
				support, _ := attach.Probe()
				testenv.Optional(t, "program extensions", "overlay", support.Freplace)
			}

			tooLong := n.Path("/run/cnikit/extensions/" + strings.Repeat("m", 40) + "/plugin.sock")
			meter := &extensiontest.Extension{}
			stop := extensiontest.Start(t, tooLong, meter.Serve)
			n.Start(flags...)
			client, server := n.AddPod("client"), n.AddPod("server")
			client.Reach(server)
			runs := meter.Runs()
			require.NotZero(t, runs)

			stop()
			n.Kill()
			extensiontest.Start(t, tooLong, meter.Serve)
			n.Start(flags...)
			rig.Await(t, "the next process has the counter", func() bool { return meter.Runs() >= runs })
		})
	}
}

// The machine's kernel may forbid slots.
func TestSlotsOnANodeInGuests(t *testing.T) {
	testenv.Soak(t, "overlay")
	testenv.Guest(t)
	hookedNodes(t, 1) // the guest cannot compile

	guest.Test(t, "^TestAnExtensionInTheTestHooksOneNode$/slots", guest.Options{
		Kernel: guest.Usual, Host: true, Memory: 1024, Timeout: 20 * time.Minute,
	})
}

func TestTryStartNamesARefusedProgram(t *testing.T) {
	t.Parallel()
	n := hookedNodes(t, 1)[0]
	flags := []string{"-topology", TopologyFile, "-plugin=ptp"}
	n.Start(flags...)
	client, server := n.AddPod("client"), n.AddPod("server")
	n.Stop()

	err := n.TryStart(append(flags, "-unsafe")...)
	require.ErrorContains(t, err, "makes no progress")
	assert.ErrorContains(t, err, "R7 !read_ok")
	assert.ErrorContains(t, err, codes.ExtensionsUnavailable)
	assert.ErrorAs(t, err, new(reconcile.Finding))

	out, _ := n.Run("status")
	assert.Contains(t, out, "node node1: degraded")
	client.Reach(server)

	n.Kill()
	n.Start(flags...)
	client.Reach(n.AddPod("new"))
}
