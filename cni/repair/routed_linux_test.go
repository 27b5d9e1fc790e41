package repair_test

import (
	"fmt"
	"os"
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

// sandbox moves a pod's IPs into a second namespace behind its interface, as gVisor moves them into its own stack.
func (n *node) sandbox(p *pod) {
	stack := n.newPod(p.id + "-stack")
	p.IP("addr flush dev eth0", "link add guest type veth peer name eth0 netns "+stack.Path(),
		"link add wire up type bridge mcast_snooping 0", "link set eth0 master wire", "link set guest master wire up")
	stack.IP("link set eth0 up",
		fmt.Sprintf("addr add %s/24 dev eth0", p.Addrs[0]), "route add default via 10.1.0.1",
		fmt.Sprintf("addr add %s/64 dev eth0 nodad", p.Addrs[1]), "route add default via fd00:1::1")
}

func TestTheLinkOfASandboxedPodIsRepaired(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		box := n.attach("box")
		n.sandbox(box)
		for name, damage := range n.damages(box) {
			t.Log(name, "while no keeper runs")
			damage()
			stop := n.keep()
			n.reach(n.far, box)
			require.Empty(t, n.findings())
			stop()
		}

		n.configure("10.2.0.0/24")
		n.keep()
		require.NotContains(t, n.state(), "10.1.0.", "the range is no longer the node's")
	}, "ptp")
}

func TestASandboxedPodWithoutALeaseIsKnownByItsRoutes(t *testing.T) {
	onNode(t, func(t *testing.T, n *node) {
		box := n.attach("box")
		n.sandbox(box)
		require.NoError(t, os.RemoveAll(n.network.DataDir))
		n.ip("route add 10.9.9.9 dev " + box.port) // the administrator's

		stop := n.keep()
		require.Empty(t, n.findings())
		require.Contains(t, n.state(), "10.9.9.9")
		n.ip("route flush dev " + box.port)
		n.reach(n.far, box)
		require.NotContains(t, n.state(), "10.9.9.9")
		stop()

		n.ip("route flush dev " + box.port)
		n.keep()
		require.Equal(t, []string{"pod-address-unknown " + box.port}, n.findings())
	}, "ptp")
}
