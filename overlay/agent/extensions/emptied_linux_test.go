package extensions_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

// A bpfNode is a node whose agent has eBPF maps.
type bpfNode struct {
	*overlaytest.Node
	t       *testing.T
	network string
}

func (n bpfNode) start(flags ...string) {
	n.Start(append(flags, "-topology", overlaytest.TopologyFile, "-plugin=ptp")...)
}

func (n bpfNode) killAndLosePins() {
	n.Kill()
	require.NoError(n.t, os.RemoveAll(n.Path("/sys/fs/bpf/cnikit-"+n.network)))
}

func (n bpfNode) addAnnotated(name, key, value string) *overlaytest.Pod {
	pod, err := n.TryAddPod(name, map[string]any{"io.kubernetes.cri.pod-annotations": map[string]string{key: value}})
	require.NoError(n.t, err)
	return pod
}

func (n bpfNode) status() string {
	out, _ := n.Run("status") // A warning is an exit code.
	return out
}

func (n bpfNode) awaitWarning(pods string) {
	n.t.Helper()
	rig.Await(n.t, "the warning names "+pods, func() bool {
		return strings.Contains(n.status(), "started empty beside running pods ("+pods)
	})
	assert.Contains(n.t, n.status(), codes.BPFMapsEmptied)
}

// list is written before an agent is ready, whereas the warning follows it by a moment.
func (n bpfNode) list() string {
	return n.Path("/var/lib/cni/networks/.cnikit-agent/" + n.network + "/pods-older-than-maps")
}

func newChainedNode(t *testing.T) bpfNode {
	t.Parallel()
	cnitest.Need(t, "bpf", "vxlan")
	return bpfNode{overlaytest.Nodes(t, 1, cnitest.Build(t, "./testdata/chained"))[0], t, "chained"}
}

func TestMapsThatStartEmptyBesideRunningPodsAreReported(t *testing.T) {
	n := newChainedNode(t)
	n.start()
	old := n.AddPod("shop/old")
	n.Kill()
	n.start()
	assert.NoFileExists(t, n.list(), "neither an installation nor a restart loses entries")

	n.killAndLosePins()
	n.start()
	n.awaitWarning("1, such as shop/old")

	n.AddPod("shop/new")
	n.Kill()
	n.start()
	n.awaitWarning("1, such as shop/old")

	old.Delete()
	rig.Await(t, "the warning ends", func() bool { return !strings.Contains(n.status(), codes.BPFMapsEmptied) })
	assert.NoFileExists(t, n.list())
}

func TestEmptyMapsAfterARebootAreNoLoss(t *testing.T) {
	testenv.Long(t)
	n := newChainedNode(t)
	n.start()
	pod := n.AddPod("shop/web")

	n.killAndLosePins()
	require.NoError(t, pod.Remove())
	records, _ := filepath.Glob(filepath.Dir(n.list()) + "/attachments/*.json")
	require.Len(t, records, 1)
	record, err := os.ReadFile(records[0])
	require.NoError(t, err)
	require.Contains(t, string(record), `"boot":"`)
	require.NoError(t, os.WriteFile(records[0], []byte(strings.Replace(string(record), `"boot":"`, `"boot":"0`, 1)), 0o600))
	rig.Await(t, "the pod's link is gone", func() bool {
		links, err := n.Namespace.Command(t.Context(), "ip", "-o", "link", "show", "type", "veth").Output()
		return err == nil && strings.Count(string(links), "\n") == 1
	})

	n.start()
	assert.NoFileExists(t, n.list())
}

func TestOnlyPodsWithoutRecordedAnnotationsLoseTheirEntries(t *testing.T) {
	testenv.Long(t)
	n := newChainedNode(t)
	n.start("-annotated")
	n.addAnnotated("shop/limited", "example.com/limit", "1")
	n.AddPod("shop/of-a-runtime-without-annotations")
	n.killAndLosePins()
	n.start("-annotated")
	assert.NoFileExists(t, n.list())

	n.Kill()
	n.start()
	n.AddPod("shop/old")
	n.killAndLosePins()
	n.start("-annotated", "-unchained")
	n.awaitWarning("1, such as shop/old")

	// A program with neither a plugin nor annotations fills its maps by itself.
	n.Kill()
	n.start("-unchained")
	assert.Never(t, func() bool { return strings.Contains(n.status(), codes.BPFMapsEmptied) },
		time.Second, 200*time.Millisecond)
}

// The last release of the example may have kept its quotas only in the map.
func TestUpgradeAndRollbackOfTheMeteredNetwork(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	cnitest.Need(t, "bpf", "vxlan")
	released := testenv.Released(t, `go build -ldflags=-w -o "$BIN" ./examples/metered-network`) + "/metered-network"
	current := cnitest.Build(t, "../../../examples/metered-network")

	n := bpfNode{overlaytest.Nodes(t, 1, released)[0], t, "metered"}
	run := func(program string, flags ...string) {
		n.Program = program
		n.start(append(flags, "-source=file", "-extension-link")...)
	}
	run(released)
	server := n.AddPod("shop/server")
	addLimited := func(name string) *overlaytest.Pod {
		pod := n.addAnnotated(name, "example.com/quota-bytes", "5000")
		pod.Reach(server)
		return pod
	}
	requireLimited := func(pod *overlaytest.Pod) {
		t.Helper()
		for sent := 0; ; sent++ {
			if _, err := pod.Ping(t.Context(), cnitest.Ping{To: server.IPs[0], Size: 1000, Timeout: time.Second}); err != nil {
				return
			}
			require.Less(t, sent, 3)
		}
	}

	// CRI-O deletes a pod with the conflist of its ADD.
	path := n.Path("/etc/cni/net.d/10-metered.conflist")
	deleter := func(pod *overlaytest.Pod) func() {
		conflist, err := os.ReadFile(path)
		require.NoError(t, err)
		return func() {
			first := n.Path("/etc/cni/net.d/00-of-the-add.conflist")
			require.NoError(t, os.WriteFile(first, conflist, 0o600))
			pod.Delete()
			require.NoError(t, os.Remove(first))
		}
	}

	old := addLimited("shop/old")
	deleteOld := deleter(old)
	n.Stop()
	run(current)
	requireLimited(old)
	deleteOld()

	young := addLimited("shop/young")
	deleteYoung := deleter(young)

	// An empty -bin-dir leaves the plugins of the other release in place.
	n.Stop()
	run(released, "-bin-dir=")
	requireLimited(young)
	assert.Contains(t, n.status(), "shop/young", "the older release replays the record")
	requireLimited(addLimited("shop/of-new-plugins"))

	n.Stop()
	run(released)
	n.Stop()
	run(current, "-bin-dir=")
	mixed := addLimited("shop/of-old-plugins")

	n.killAndLosePins()
	run(current)
	for _, pod := range []*overlaytest.Pod{young, mixed} {
		pod.Reach(server)
		requireLimited(pod)
	}

	n.Stop()
	run(released)
	deleteYoung()
	assert.NotContains(t, n.status(), "shop/young")
}
