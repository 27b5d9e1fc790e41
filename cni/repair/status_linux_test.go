package repair_test

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/repair"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/reconcile"
)

// observe gives the node a keeper that repairs nothing, as in an agent's check command.
func (n *node) observe() {
	keeper := repair.NewKeeper(repair.Config{Network: "pods", Bridge: n.network.Bridge})
	keeper.SetPodCIDRs(n.podCIDRs, func(...reconcile.Target) {})
	keeper.SetConflist(n.conflist, n.podCIDRs)
	n.keeper = keeper
}

// requireStatusReported requires that STATUS fails with these words, and that the only finding has its message.
func (n *node) requireStatusReported(words string) {
	n.t.Helper()
	runner, list := n.runtime()
	var failure *cni.Error
	require.ErrorAs(n.t, runner.Status(n.t.Context(), list), &failure)
	require.ErrorContains(n.t, failure, words)

	require.Equal(n.t, []string{codes.PluginUnavailable + " cnikit-" + n.kind}, n.findings())
	finding := n.keeper.Findings(n.t.Context())[0]
	require.NotEmpty(n.t, finding.Fix)
	require.Contains(n.t, failure.Error(), finding.Fix)
	require.Contains(n.t, finding.Message, words)
}

func TestABridgeThatFailsStatusIsReported(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		testenv.Kernel(t, testenv.VXLAN)
		n.withKeys(`"ipMasq": true`)
		n.observe()
		require.Empty(t, n.findings())

		const own, foreign = "link set cni0 alias cnikit:bridge", "link set cni0 alias other"
		for _, c := range []struct {
			words  string
			faults []string
		}{
			{"narrow, a port", []string{own, "link add narrow mtu 1400 master cni0 type vxlan id 1 dstport 4789"}},
			{"has an MTU of only 1300", []string{foreign, "link set cni0 mtu 1300"}},
			{"10.7.0.9/24", []string{own, "addr add 10.7.0.9/24 dev cni0"}},
			{"fd00:1::9/64", []string{own, "addr add fd00:1::9/64 dev cni0"}},
			{"fd00:1::9/64", []string{foreign, "addr add fd00:1::9/64 dev cni0"}},
		} {
			n.ip("link add cni0 up type bridge")
			n.ip(c.faults...)
			n.requireStatusReported(c.words)

			n.ip("link del cni0")
			require.Empty(t, n.findings())
		}
	}, "bridge")
}

func TestAConflistThatFailsStatusIsReported(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		n.edit = strings.NewReplacer(`"mtu": {{.}}`, `"mtu": 1279`)
		n.configure("10.1.0.0/24", "fd00:1::/64")
		n.observe()
		n.requireStatusReported("mtu=1279")
	}, "bridge", "ptp")
}

func TestWhatOnlyLooksLikeAFailureOfStatusIsNotReported(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		n.network.ReadyFile, n.network.TunnelDevice, n.network.AddNeedsReady = "/run/status.json", "absent", true
		n.configure("10.1.0.0/24")
		n.observe()
		require.Empty(t, n.findings(), "the agent knows whether it is ready")

		n.ip("link add cni0 up type bridge", "link set cni0 alias cnikit:bridge", "addr add 10.7.0.1/24 dev cni0")
		require.Empty(t, n.findings(), "the keeper removes a former gateway")

		n.ip("addr flush dev cni0", "addr add 10.2.0.1/24 dev cni0")
		n.keeper.SetPodCIDRs([]netip.Prefix{netip.MustParsePrefix("10.2.0.0/24")}, func(...reconcile.Target) {})
		require.Empty(t, n.findings(), "the conflist for the new Pod CIDR follows")

		n.ip("link del cni0")
		n.observe()
		_, err := n.host.SetSysctl("net.ipv4.ip_forward", "0")
		require.NoError(t, err)
		const readOnly = unix.MS_REMOUNT | unix.MS_BIND | unix.MS_RDONLY | unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC
		require.NoError(t, unix.Mount("/proc/sys", "/proc/sys", "", unix.MS_BIND|unix.MS_REC, ""))
		require.NoError(t, unix.Mount("", "/proc/sys", "", readOnly, ""))
		require.Empty(t, n.findings(), "the plugin does not run in the agent's container")
	}, "bridge")
}
