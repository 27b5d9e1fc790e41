package repair

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	ipamplugin "github.com/cnikit/cnikit/ipam/plugin"
)

func TestLeasesOfOurIPAMUnderAnotherType(t *testing.T) {
	config := fmt.Appendf(nil, `{"cniVersion": "1.0.0", "name": "pods", "type": "cnikit-ptp",
		"ipam": {"type": "acme-ipam", "subnet": "10.1.0.0/24", "dataDir": %q}}`, t.TempDir())
	_, err := ipamplugin.Plugin().Handler().Handle(t.Context(), cni.Invocation{
		Command: cni.CommandAdd, ContainerID: "web", IfName: "eth0", NetNS: "/proc/self/ns/net", Config: config,
	})
	require.NoError(t, err)

	a := addressing{plugin: pluginsOf(config)[0]}
	addr := netip.MustParseAddr("10.1.0.2")
	web := netif.Owner{Network: "pods", ContainerID: "web", IfName: "eth0"}
	assert.Equal(t, []netip.Addr{addr}, a.leasesOf(t.Context(), web))

	all, err := a.readLeases(t.Context(), "pods")
	require.NoError(t, err)
	assert.Contains(t, all.holders, addr)
}
