package overlaytest

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
)

// addNodes creates count dual-stack nodes on one new underlay. It does not start their agents.
func (c *cluster) addNodes(count int, program string) {
	c.Helper()
	underlay, _ := rig.NewUnderlay(c, underlayMTU)
	for i := 1; i <= count; i++ {
		address4, address6 := ipv4.address(i), ipv6.address(i)
		// Without a link-local address, the kernel does not solicit a neighbor for the packets that it forwards.
		machine := rig.NewNode(c, underlay, address4.String(), address6.String(), fmt.Sprintf("fe80::%d/64", i))
		machine.Isolate(c)
		machine.LinkSys(c)

		n := &Node{Program: program, Namespace: machine.NS, cluster: c, machine: machine, Node: overlay.Node{
			Name: fmt.Sprint("node", i), UID: fmt.Sprint("uid-", i),
			Addresses: []string{address4.Addr().String(), address6.Addr().String()},
			PodCIDRs:  []string{ipv4.podCIDR(i).String(), ipv6.podCIDR(i).String()},
		}}
		n.networks = map[string]*chain.List{}
		for _, dir := range []string{filepath.Dir(TopologyFile), "/run/netns"} {
			c.must(os.MkdirAll(n.Path(dir), 0o755), "prepare a node")
		}

		c.Cleanup(func() { // an agent's children survive it
			_, err := machine.NS.EndProcesses(0)
			c.must(err, "clean up")
		})
		c.nodes = append(c.nodes, n)
	}
}
