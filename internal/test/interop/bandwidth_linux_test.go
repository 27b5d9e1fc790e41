package interop_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bandwidth"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A node switches from the reference plugin while a container runs.
func TestBandwidthTakesOverFromTheReferencePlugin(t *testing.T) {
	cnitest.Need(t, "veth", "ifb")
	newNamespace := func() *cnitest.Namespace {
		ns, err := cnitest.NewNamespace()
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, ns.Remove()) })
		return ns
	}
	node, pod := newNamespace(), newNamespace()
	ip := func(args ...string) string {
		out, err := node.Command(t.Context(), cnitest.Tool(t, "ip"), args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	path := []string{testenv.Peers(t, "github.com/containernetworking/plugins/plugins/meta/bandwidth")}
	call := func(plugin cni.Executor, command cni.Command, limits string) error {
		_, err := node.Executor(plugin).Execute(t.Context(), "bandwidth", cni.Invocation{
			Command: command, ContainerID: "c1", IfName: "eth0", NetNS: pod.Path(), Path: path,
			Config: fmt.Appendf(nil, `{"cniVersion": "1.0.0", "name": "pods", "type": "bandwidth", %s, "prevResult": {
				"cniVersion": "1.0.0", "interfaces": [{"name": "end"}, {"name": "eth0", "sandbox": %q}]}}`, limits, pod.Path()),
		})
		return err
	}
	const limits = `"ingressRate": 2000000, "ingressBurst": 800000, "egressRate": 1000000, "egressBurst": 800000`
	reference, ours := cni.Exec{}, cni.Builtin{"bandwidth": bandwidth.Handler()}
	ip("link", "add", "end", "up", "type", "veth", "peer", "eth0", "netns", pod.Path())

	require.NoError(t, call(reference, cni.CommandAdd, limits))
	require.Contains(t, ip("link"), "bwp")
	require.NoError(t, call(ours, cni.CommandCheck, limits))
	require.Error(t, call(ours, cni.CommandCheck, `"egressRate": 3000000`))
	require.NoError(t, call(ours, cni.CommandDel, `"x": 0`))
	require.NotContains(t, ip("link"), "bwp")
}
