package repair_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
)

func TestPodsOfEarlierReleasesSurviveAWildcardForARP(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		old := n.attach("old")
		n.ip("addr del 10.1.0.1/24 dev " + old.port)
		n.keep()
		require.Zero(t, rig.Repairs(t, n.engine), "an upgrade is not drift")

		_, err := n.host.Named(old.port).SetSetting("ipv4/conf/arp_ignore", "2")
		require.NoError(t, err)
		old.IP("neigh flush dev eth0")
		n.reach(old, n.far)
		require.NoError(t, n.check(old))
	}, "ptp")
}
