package ifconfig_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

// The conformance test of examples/point-to-point covers CreatePair.
func TestOnlyOwnPairsAreDeleted(t *testing.T) {
	s := newSpace(t)
	ns, node := s.ns, s.Namespace
	marks := map[string]string{
		"own": "mine:net:own:eth0", "valid": "mine:net:valid:eth0", "stale": "mine:net:stale:eth0", "killed": "",
		"network": "mine:other:network:eth0", "plugin": "other:net:plugin:eth0",
	}
	for id, mark := range marks {
		_, _, err := node.CreateVeth(netif.Veth{Name: netif.HostName(id, "eth0"), Alias: mark, Peer: id}, node)
		require.NoError(t, err)
	}
	left := func() (ids []string) {
		for id := range marks {
			if _, err := node.Link(id); err == nil {
				ids = append(ids, id)
			}
		}
		return ids
	}
	r := &cni.Request[struct{}]{Command: cni.CommandDel, Network: "net", IfName: "eth0"}
	for _, r.ContainerID = range []string{"own", "own", "killed", "network", "plugin"} {
		require.NoError(t, ns.Do(func() error { return ifconfig.DeletePair(r, "mine") }))
	}
	gc := func() error { return ifconfig.DeleteStalePairs(r, "mine") }
	require.ErrorContains(t, ns.Do(gc), "use DeletePair in DEL")
	require.ElementsMatch(t, []string{"valid", "stale", "network", "plugin"}, left())

	r.Command, r.Valid = cni.CommandGC, []cni.Attachment{{ContainerID: "valid", IfName: "eth0"}}
	require.NoError(t, ns.Do(gc))
	require.ElementsMatch(t, []string{"valid", "network", "plugin"}, left())
}
