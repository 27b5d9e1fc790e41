package plugin_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/ipamtest"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// database stands in for a database that all nodes share.
type database map[string]*ipam.Memory

func (db database) store(network string) ipam.Store {
	if db[network] == nil {
		db[network] = ipam.NewMemory(ipam.MemoryOptions{})
	}
	return db[network]
}

func openPool(db database, node string) plugin.Open {
	return func(r *cni.Request[plugin.Config], sets []ipam.RangeSet) (ipam.Allocator, error) {
		if node == "" {
			return nil, errors.New("the node has no name; set one, or its GC frees the leases of all nodes")
		}
		return ipam.NewPool(db.store(r.Network), ipam.PoolOptions{Node: node}, sets...)
	}
}

// Nodes that share a store name themselves, so that the GC of one node keeps the leases of the others.
func ExampleOver_cluster() {
	db := database{}
	serve := func(node string) cni.Handler { return plugin.Over("cluster-ipam", openPool(db, node)).Handler() }

	const config = `{"cniVersion": "1.1.0", "name": "lan", "ipam": {"subnet": "10.1.0.0/24"}`
	_, errAdd := serve("a").Handle(context.Background(), cni.Invocation{
		Command: cni.CommandAdd, ContainerID: "4d1f", IfName: "net1", NetNS: "/proc/self/ns/net",
		Args: "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web", Config: []byte(config + `}`),
	})

	gc := cni.Invocation{Command: cni.CommandGC, Config: []byte(config + `, "cni.dev/valid-attachments": []}`)}
	_, errGC := serve("b").Handle(context.Background(), gc)
	_, errUnnamed := serve("").Handle(context.Background(), gc)

	fmt.Println(errAdd, errGC)
	fmt.Println(errUnnamed)
	fmt.Print(db.store("lan"))
	// Output:
	// <nil> <nil>
	// the node has no name; set one, or its GC frees the leases of all nodes
	// 10.1.0.2 4d1f/net1 of pod shop/web on node a
}

func TestTheExampleKeepsNodesApart(t *testing.T) {
	ipamtest.SharedAllocator(t, func(t *testing.T, sets ...ipam.RangeSet) (a, b ipam.Allocator) {
		db, r := database{}, &cni.Request[plugin.Config]{Network: "lan"}
		a, errA := openPool(db, "a")(r, sets)
		b, errB := openPool(db, "b")(r, sets)
		require.NoError(t, errors.Join(errA, errB))
		return a, b
	})
}
