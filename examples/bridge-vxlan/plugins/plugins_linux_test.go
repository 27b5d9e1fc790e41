package plugins

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestAProgramsOwnNoticesRunBeforeTheLinkIsUp(t *testing.T) {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	for _, main := range []string{"mine-bridge", "mine-ptp"} {
		node, pod := newNamespace(t), newNamespace(t)
		links, err := netif.Open(node.Path())
		require.NoError(t, err)
		t.Cleanup(links.Close)

		var wasUp []bool
		all := For("mine")
		all["mine-notices"] = cni.Plugin[struct{}]{
			Type: "mine-notices", Status: cni.Ready[struct{}],
			Del: cni.NoState[struct{}], Check: cni.NoState[struct{}], GC: cni.NoState[struct{}],
			Add: func(_ context.Context, r *cni.Request[struct{}]) (*cni.Result, error) {
				link, err := links.Link(netif.HostName(r.ContainerID, r.IfName))
				wasUp = append(wasUp, link.Up)
				return r.PrevResult, err
			},
		}.Handler()

		config := fmt.Appendf(nil, `{"cniVersion": "1.1.0", "name": "pods", "type": %q, "notify": "cnikit-notices",
			"ipam": {"type": "cnikit-ipam", "subnet": "10.1.0.0/24", "dataDir": %q}}`, main, t.TempDir())
		add := cni.Invocation{Command: cni.CommandAdd, ContainerID: "a", IfName: "eth0", NetNS: pod.Path(), Config: config}
		require.NoError(t, node.Do(func() error {
			_, err := all.Execute(t.Context(), main, add)
			return err
		}))
		require.Equal(t, []bool{false}, wasUp, main)
	}
}
