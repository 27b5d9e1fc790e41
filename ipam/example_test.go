package ipam_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/cnikit/cnikit/ipam"
)

// A pool assigns an owner one address of each range set, and the same addresses when it asks again.
func Example() {
	ctx := context.Background()
	pool, err := ipam.NewPool(ipam.NewMemory(ipam.MemoryOptions{}), ipam.PoolOptions{},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/29")}},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("fd00:1::/64")}},
	)
	if err != nil {
		fmt.Println(err)
		return
	}
	for _, id := range []string{"web", "db", "web"} {
		leases, err := pool.Allocate(ctx, ipam.Owner{ContainerID: id, IfName: "eth0"}, ipam.Options{Network: "pods"})
		if err != nil {
			fmt.Println(err)
			return
		}
		for _, l := range leases {
			fmt.Println(l, "via", l.Gateway)
		}
	}
	fmt.Println("release:", pool.Release(ctx, "pods", ipam.Owner{ContainerID: "web", IfName: "eth0"}))
	// Output:
	// 10.1.0.2/29 web/eth0 via 10.1.0.1
	// fd00:1::2/64 web/eth0 via fd00:1::1
	// 10.1.0.3/29 db/eth0 via 10.1.0.1
	// fd00:1::3/64 db/eth0 via fd00:1::1
	// 10.1.0.2/29 web/eth0 via 10.1.0.1
	// fd00:1::2/64 web/eth0 via fd00:1::1
	// release: <nil>
}

// Errors contain the fault and a fix.
func ExampleParseRange() {
	_, err := ipam.ParseRange("10.1.0.0/24", "", "", "10.2.0.1")
	fmt.Println(err)

	r, err := ipam.ParseRange("10.1.0.0/24", "10.1.0.100", "", "")
	fmt.Println(r, r.Gateway, err)
	// Output:
	// gateway="10.2.0.1": is outside the subnet 10.1.0.0/24; use an address in the subnet or omit it for the default
	// 10.1.0.100-10.1.0.254 10.1.0.1 <nil>
}

// Status reports an exhausted range set before an Allocate fails.
func ExamplePool_Status() {
	ctx := context.Background()
	pool, _ := ipam.NewPool(ipam.NewMemory(ipam.MemoryOptions{}), ipam.PoolOptions{},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/30")}})
	fmt.Println(pool.Status(ctx))
	_, _ = pool.Allocate(ctx, ipam.Owner{ContainerID: "web", IfName: "eth0"}, ipam.Options{})
	err := pool.Status(ctx)
	fmt.Println(errors.Is(err, ipam.ErrExhausted), err)
	// Output:
	// <nil>
	// true range set 0 (10.1.0.1-10.1.0.2): no free address: all 1 that may be handed out are taken (1 reserved as gateway, excluded, network or broadcast address); release stale leases (GC) or widen the range
}

// An owner can request an address; it gets that address or an error.
func ExampleOptions() {
	ctx := context.Background()
	pool, _ := ipam.NewPool(ipam.NewMemory(ipam.MemoryOptions{}), ipam.PoolOptions{},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/24")}})
	want := ipam.Options{Requested: []netip.Addr{netip.MustParseAddr("10.1.0.50")}}
	for _, id := range []string{"web", "db"} {
		leases, err := pool.Allocate(ctx, ipam.Owner{ContainerID: id, IfName: "eth0"}, want)
		fmt.Println(leases, errors.Is(err, ipam.ErrTaken))
	}
	// Output:
	// [10.1.0.50/24 web/eth0] false
	// [] true
}

// Parts of a subnet can be excluded, addresses can rest after their release, and an owner that asks twice
// can be refused.
func ExamplePoolOptions() {
	ctx := context.Background()
	routers, _ := ipam.ParseExclude("10.1.0.4/30")
	pool, err := ipam.NewPool(ipam.NewMemory(ipam.MemoryOptions{Rest: time.Hour}),
		ipam.PoolOptions{Quarantine: time.Hour, RefuseHeld: true},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/29"), Exclude: []netip.Prefix{routers}}})
	if err != nil {
		fmt.Println(err)
		return
	}
	web, db := ipam.Owner{ContainerID: "web", IfName: "eth0"}, ipam.Owner{ContainerID: "db", IfName: "eth0"}
	fmt.Println(pool.Allocate(ctx, web, ipam.Options{}))
	fmt.Println(pool.Allocate(ctx, web, ipam.Options{}))
	fmt.Println(pool.Release(ctx, "", web))
	fmt.Println(pool.Allocate(ctx, web, ipam.Options{}))
	_, err = pool.Allocate(ctx, db, ipam.Options{})
	var full *ipam.ExhaustedError
	fmt.Println(errors.As(err, &full), full.Size, full.Resting, time.Until(full.Next) > 50*time.Minute)
	// Output:
	// [10.1.0.2/29 web/eth0] <nil>
	// [] owner already holds an address: web/eth0 has 10.1.0.2; delete its attachment first
	// <nil>
	// [10.1.0.3/29 web/eth0] <nil>
	// true 2 1 true
}

// A pool reports the addresses in use, including leases outside of a changed configuration.
func ExamplePool_Usage() {
	ctx := context.Background()
	store := ipam.NewMemory(ipam.MemoryOptions{})
	before, _ := ipam.NewPool(store, ipam.PoolOptions{}, ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/24")}})
	for _, id := range []string{"web", "db", "cache"} {
		_, _ = before.Allocate(ctx, ipam.Owner{ContainerID: id, IfName: "eth0"}, ipam.Options{})
	}
	after, _ := ipam.NewPool(store, ipam.PoolOptions{}, ipam.RangeSet{
		{
			Subnet: netip.MustParsePrefix("10.1.0.0/24"), Start: netip.MustParseAddr("10.1.0.4"),
			End: netip.MustParseAddr("10.1.0.9"),
		},
		{Subnet: netip.MustParsePrefix("10.2.0.0/16")},
	})
	usage, err := after.Usage(ctx)
	fmt.Print(usage)
	fmt.Println(usage.Sets[0].Free(), err)
	// Output:
	// set 0: 10.1.0.4-10.1.0.9: 1 of 6 used
	// set 0: 10.2.0.1-10.2.255.254: 0 of 65533 used
	// outside: 10.1.0.2/32 web/eth0
	// outside: 10.1.0.3/32 db/eth0
	// 65538 <nil>
}

// Nodes that share a store name themselves. The garbage collection of one node keeps the leases of the others.
func ExamplePoolOptions_node() {
	ctx := context.Background()
	shared := ipam.NewMemory(ipam.MemoryOptions{})
	lan := ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/24"), NoGateway: true}}
	a, _ := ipam.NewPool(shared, ipam.PoolOptions{Node: "a"}, lan)
	b, _ := ipam.NewPool(shared, ipam.PoolOptions{Node: "b"}, lan)
	_, _ = a.Allocate(ctx, ipam.Owner{ContainerID: "4d1f", IfName: "net1"}, ipam.Options{Pod: "shop/web"})
	_, _ = b.Allocate(ctx, ipam.Owner{ContainerID: "93ab", IfName: "net1"}, ipam.Options{Pod: "shop/db"})
	fmt.Print(shared)
	fmt.Println("GC on a:", a.Retain(ctx, "", nil))
	fmt.Print(shared)
	// Output:
	// 10.1.0.1 4d1f/net1 of pod shop/web on node a
	// 10.1.0.2 93ab/net1 of pod shop/db on node b
	// GC on a: <nil>
	// 10.1.0.2 93ab/net1 of pod shop/db on node b
}

// A controller gives each node a Pod CIDR. After a restart it first reserves the blocks that nodes have.
func ExampleBlocks() {
	blocks, err := ipam.NewBlocks(ipam.Range{Subnet: netip.MustParsePrefix("10.244.0.0/16")}, ipam.BlockOptions{Bits: 24})
	if err != nil {
		fmt.Println(err)
		return
	}
	fmt.Println(blocks.Reserve(netip.MustParsePrefix("10.244.0.0/23"), "a"))
	fmt.Println(blocks.Allocate("a", 1))
	fmt.Println(blocks.Allocate("b", 1))
	fmt.Println(blocks.Allocate("b", 2))
	// Output:
	// <nil>
	// [10.244.0.0/23] <nil>
	// [10.244.2.0/24] <nil>
	// [10.244.2.0/24 10.244.3.0/24] <nil>
}
