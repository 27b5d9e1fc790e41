package packetcost

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// These are the places of a server in the client's layer 2 segment.
const (
	segmentAcross = "segment-across"
	segmentLocal  = "segment-local"
)

const (
	segmentsRow     = "segments"
	segmentsProgram = "./testdata/segments"
)

func (n *node) tenantAddress(index int) netip.Addr {
	return netip.AddrFrom4([4]byte{10, 0, byte(n.number), byte(firstPod + index)})
}

// withPlainSegment is likeFlannel with a segment that has no rules.
func (c *cluster) withPlainSegment() {
	c.likeFlannel()
	for i, n := range c.nodes {
		n.ip("link add plain up type bridge",
			fmt.Sprintf("link add plain-vxlan master plain up type vxlan id 100 local %v dstport 4799", n.addr))
		n.feed(nil, "bridge", "fdb", "append", "00:00:00:00:00:00", "dev", "plain-vxlan", "dst", c.nodes[1-i].addr.String())
		n.addTenants("plain", 0)
	}
}

// withSegmentsAgent is likeFlannel with the segment of a secondary agent.
func (c *cluster) withSegmentsAgent() {
	c.likeFlannel()

	var entries []string
	for _, n := range c.nodes {
		entries = append(entries, fmt.Sprintf(
			`{"name": %q, "uid": %[1]q, "created": "2025-01-01T00:00:00Z", "addresses": ["%v"]}`, n.name(), n.addr))
	}
	topology := filepath.Join(c.t.TempDir(), "nodes.json")
	text := `{"version": 1, "nodes": [` + strings.Join(entries, ",") + "]}"
	require.NoError(c.t, os.WriteFile(topology, []byte(text), 0o600))

	links := segment.Of("tenants")
	for _, n := range c.nodes {
		dir := c.runDir()
		ended := c.startAnyAgent(n, testenv.Build(c.t, segmentsProgram), dir, []string{"-topology", topology})
		c.await("an agent has created its segment", func() bool {
			require.False(c.t, ended.Load(), "an agent has ended")
			return statusIn(dir).Ready && strings.Contains(n.feed(nil, "ip", "link"), "master "+links.Bridge("blue"))
		})

		require.Contains(c.t, n.feed(nil, "nft", "list tables"), "ip cnikit_segments_tenants")
		n.addTenants(links.Bridge("blue"), links.Group())
	}
}

func (n *node) addTenants(bridge string, group uint32) {
	for k := range n.podCount() {
		pod := newHost(n.t)
		n.ip(fmt.Sprintf("link add tenant%d mtu 1450 group %d master %s up type veth peer name eth0 mtu 1450 netns %s",
			k, group, bridge, pod.ns.Path()))
		pod.ip("link set eth0 up", fmt.Sprintf("address add %v/16 dev eth0", n.tenantAddress(k)))
		n.tenants = append(n.tenants, pod)
	}
}

// segmentPaths waits until the cluster's segment works, and returns its paths. Most rows have none.
func (c *cluster) segmentPaths() []*path {
	a, b := c.nodes[0], c.nodes[1]
	if len(a.tenants) == 0 {
		return nil
	}

	client, near, far := a.tenants[0], a.tenants[1], b.tenants[0]
	c.await("a tenant reaches the other node's", func() bool {
		return client.seenBy(far, b.tenantAddress(0), firstPort) == a.tenantAddress(0)
	})
	return []*path{
		{c.t, segmentAcross, c.row, client.ns, far.ns, b.tenantAddress(0), &c.port},
		{c.t, segmentLocal, c.row, client.ns, near.ns, a.tenantAddress(1), &c.port},
	}
}
