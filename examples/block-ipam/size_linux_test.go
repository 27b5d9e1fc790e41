package main

import (
	"fmt"
	"net/netip"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
)

// cluster has the range 10.88.0.0/24, and the Nodes n0 to n39.
type cluster struct {
	*testing.T
	api             *fakeapi.Server
	endpoint        *fakeapi.Endpoint
	dir, kubeconfig string
	given           map[netip.Addr]bool
}

func newCluster(t *testing.T) *cluster {
	c := &cluster{T: t, api: fakeapi.New(t), dir: t.TempDir(), given: map[netip.Addr]bool{}}
	c.api.Define("AddressBlock")
	for n := range 40 {
		c.api.Put(fakeapi.Parse("Node", fmt.Sprintf(`{"metadata": {"name": "n%d"}}`, n))...)
	}
	c.endpoint = c.api.Listen(nil)
	c.kubeconfig = c.endpoint.Kubeconfig()
	return c
}

// add starts a pod on a node. It fails the test if another pod has the address.
func (c *cluster) add(node, blockSize int) (netip.Addr, error) {
	out, err := handler().Handle(c.Context(), cni.Invocation{
		Command: cni.CommandAdd, ContainerID: fmt.Sprint("pod", len(c.given)), IfName: "eth0", NetNS: "/proc/self/ns/net",
		Config: fmt.Appendf(nil, `{"cniVersion": "1.1.0", "name": "net", "ipam": {"subnet": "10.88.0.0/24",
			"dataDir": "%s/n%d", "node": "n%[2]d", "kubeconfig": %q, "blockSize": %d}}`, c.dir, node, c.kubeconfig, blockSize),
	})
	if err != nil {
		return netip.Addr{}, err
	}
	result, err := cni.ParseResult(out, "1.1.0")
	require.NoError(c, err)
	addr := result.IPs[0].Address.Addr()
	require.False(c, c.given[addr], "%s is given twice", addr)
	c.given[addr] = true
	return addr, nil
}

func TestDefaultBlockSize(t *testing.T) {
	for subnet, want := range map[string]int{
		"10.0.0.0/28": 4, "10.0.0.0/24": 8, "10.0.0.0/22": 32, "10.0.0.0/21": 64, "10.0.0.0/8": 64, "fd00::/64": 64,
	} {
		r, err := ipam.Range{Subnet: netip.MustParsePrefix(subnet)}.Normalize()
		require.NoError(t, err)
		require.Equal(t, want, 1<<new(api).hostBitsFor(r), subnet)
	}
}

func TestSmallRangeServesManyNodes(t *testing.T) {
	c := newCluster(t)
	for node := range 32 {
		_, err := c.add(node, 0)
		require.NoError(t, err)
	}
	_, err := c.add(32, 0)
	require.ErrorContains(t, err, "belong to other nodes")

	c.endpoint.Down()
	_, err = c.add(1, 0)
	require.NoError(t, err, "the record has the block")
}

func TestBlocksOfSeveralSizesNeverOverlap(t *testing.T) {
	testenv.Long(t)
	c := newCluster(t)
	sizes := []int{64, 16, 4, 16}
	for node, size := range sizes {
		_, err := c.add(node, size)
		require.NoError(t, err)
	}
	for node, size := range sizes {
		var err error
		for err == nil {
			_, err = c.add(node, size)
		}
		require.ErrorContains(t, err, "belong to other nodes")
	}
	require.Len(t, c.given, 253)
}

// Object and record are those of a release that had only blocks of 64 addresses.
func TestEarlierBlocksStay(t *testing.T) {
	c, block := newCluster(t), netip.MustParsePrefix("10.88.0.64/26")
	c.api.Put(fakeapi.Parse("AddressBlock",
		`{"metadata": {"name": "10.88.0.64"}, "spec": {"block": "10.88.0.64/26", "node": "n0", "network": "net"}}`)...)
	record, err := hostlocal.New(filepath.Join(c.dir, "n0", ".blocks"), "net", hostlocal.Options{})
	require.NoError(t, err)
	require.NoError(t, record.Update(t.Context(), func(tx ipam.Tx) error {
		_, err := tx.Reserve(block.Addr(), ipam.Owner{ContainerID: "n0", IfName: "block"})
		return err
	}))
	for node := range 25 {
		addr, err := c.add(node, 0)
		require.NoError(t, err)
		require.Equal(t, node == 0, block.Contains(addr), "%s of node %d", addr, node)
	}
	c.endpoint.Down()
	for range 9 {
		addr, err := c.add(0, 0)
		require.NoError(t, err)
		require.True(t, block.Contains(addr), addr)
	}
}

func TestTheGatewayOfAnotherRangeIsNotAssigned(t *testing.T) {
	subnet := netip.MustParsePrefix("10.88.0.0/24")
	sets, err := ipam.NormalizeSets([]ipam.RangeSet{{
		{Subnet: subnet, End: netip.MustParseAddr("10.88.0.127"), Gateway: netip.MustParseAddr("10.88.0.254")},
		{Subnet: subnet, Start: netip.MustParseAddr("10.88.0.128"), Gateway: netip.MustParseAddr("10.88.0.8")},
	}})
	require.NoError(t, err)
	leases, err := hostlocal.New(t.TempDir(), "net", hostlocal.Options{})
	require.NoError(t, err)

	a := allocator{sets: sets, leases: leases}
	blocks := []netip.Prefix{netip.MustParsePrefix("10.88.0.8/29")}
	got, err := a.allocateFrom(t.Context(), blocks, ipam.Owner{ContainerID: "web", IfName: "eth0"}, ipam.Options{})
	require.NoError(t, err)
	require.Equal(t, "10.88.0.9/24", got[0].Address.String())
}
