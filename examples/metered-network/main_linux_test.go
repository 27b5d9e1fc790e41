package main

import (
	"bytes"
	"context"
	"crypto/md5"
	"os"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

func TestQuota(t *testing.T) {
	cnitest.Need(t, "bpf", "vxlan")
	nodes := overlaytest.Nodes(t, 2, cnitest.Build(t, "."))
	flags := []string{"-source=file", "-topology=" + overlaytest.TopologyFile, "-extension-link"}
	for _, node := range nodes {
		node.Start(flags...)
	}

	_, err := nodes[0].TryAddPod("shop/typo", withQuota("1GB"))
	require.ErrorContains(t, err, "use a number of bytes")
	limited, err := nodes[0].TryAddPod("shop/limited", withQuota("20000"))
	require.NoError(t, err)
	free, server := nodes[0].AddPod("shop/free"), nodes[1].AddPod("shop/server")
	limited.Reach(server)
	free.Reach(server)

	// The kernel goes on counting without the agent. Ten echoes of this size exceed the quota.
	nodes[0].Kill()
	for sent := 0; answers(t, limited, server); sent++ {
		require.Less(t, sent, 10)
	}
	require.True(t, answers(t, free, server))

	// The next agent keeps the counters, and a new pod gets its own.
	nodes[0].Start(flags...)
	require.False(t, answers(t, limited, server))
	status, err := nodes[0].Run("status")
	require.NoError(t, err)
	require.Regexp(t, `shop/limited +(1[89]\d\d\d|20000)\n`, status)

	// Without the pins, the counter starts again, and the quota comes from the pod's record.
	nodes[0].Kill()
	require.NoError(t, os.RemoveAll(nodes[0].Path("/sys/fs/bpf/cnikit-"+name)))
	nodes[0].Start(flags...)
	limited.Reach(server)
	for sent := 0; answers(t, limited, server); sent++ {
		require.Less(t, sent, 10)
	}

	// The chained plugin has tuned only the pod with a quota.
	require.Equal(t, "6", retries(t, limited))
	require.NotEqual(t, "6", retries(t, free))

	limited.Delete()
	quotas, err := ebpf.LoadPinnedMap(nodes[0].Path(extensions.MapPath(name, name+"/quotas")), nil)
	require.NoError(t, err)
	defer quotas.Close()
	require.ErrorIs(t, quotas.NextKey(nil, new(uint32)), ebpf.ErrKeyNotExist, "the quota goes with its pod")
	nodes[0].AddPod("shop/limited").Reach(server)

	// Another process hooks the pods, too.
	object := datapathtest.CompileObject(t, "testdata/drop.c")
	extensiontest.Start(t, nodes[1].Path("/run/cnikit/extensions/drop/plugin.sock"),
		func(ctx context.Context, socket string) error {
			return extension.Serve(ctx, extension.Server{Socket: socket, Object: object, Prepare: dropToPods})
		})
	require.Eventually(t, func() bool { return !answers(t, free, server) }, time.Minute, 100*time.Millisecond)
}

// The object's debug information has a checksum of its source.
func TestObjectIsCurrent(t *testing.T) {
	source, err := os.ReadFile("bpf/meter.c")
	require.NoError(t, err)
	sum := md5.Sum(source)
	require.True(t, bytes.Contains(object, sum[:]), `bpf/meter.c has changed; run "go generate"`)
}

func withQuota(quota string) map[string]any {
	return map[string]any{"io.kubernetes.cri.pod-annotations": map[string]string{annotation: quota}}
}

func retries(t *testing.T, pod *overlaytest.Pod) string {
	ns, err := netif.Open(pod.Path())
	require.NoError(t, err)
	defer ns.Close()

	value, err := ns.Sysctl("net.ipv4.tcp_retries2")
	require.NoError(t, err)
	return value
}

// answers sends one echo request of 1,000 bytes.
func answers(t *testing.T, from, to *overlaytest.Pod) bool {
	_, err := from.Ping(t.Context(), cnitest.Ping{To: to.IPs[0], Size: 1000, Timeout: time.Second})
	return err == nil
}

func dropToPods(_ context.Context, r *extension.Request) (answer extension.Answer, _ error) {
	if r.Context.Kind == extension.Pod {
		answer.Hooks = []extension.Hook{{Entrypoint: "to_pod", Kind: datapath.Pre, Program: "drop", After: []string{name}}}
	}
	return answer, nil
}
