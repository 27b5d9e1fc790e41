package ipamtest

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/cnikit/cnikit/ipam"
)

// SharedAllocator checks that the allocators of two nodes can share their leases, in a subtest for each rule. It fails
// for pools that lack [ipam.PoolOptions].Node, or have the same one. fresh creates a new and empty database, and
// returns the allocators of two nodes over it, made by the same code as in your plugin. fresh may stop the test and
// register cleanups.
func SharedAllocator(t *testing.T, fresh func(t *testing.T, sets ...ipam.RangeSet) (a, b ipam.Allocator)) {
	t.Helper()
	for _, r := range nodeRules() {
		t.Run(r.name, func(t *testing.T) {
			a, b := fresh(t, set("10.1.0.0/24"))
			if err := r.check(t.Context(), a, b); err != nil {
				t.Errorf("%v\nthe nodes must share a store, and each must set its own name in ipam.PoolOptions.Node", err)
			}
		})
	}
}

// nodeRule is one rule for the allocators of two nodes. It gets a database of its own.
type nodeRule struct {
	name  string
	steps func(a, b allocatorTrial)
}

func (r nodeRule) check(ctx context.Context, a, b ipam.Allocator) error {
	return try(ctx, func(t *trial) { r.steps(allocatorTrial{t, a}, allocatorTrial{t, b}) })
}

func nodeRules() []nodeRule {
	return []nodeRule{
		{"add/no address twice", checkAddOnNodes},
		{"del/keeps the leases of another node", checkDelOnNodes},
		{"gc/keeps the leases of another node", checkRetainOnNodes},
	}
}

// checkAddOnNodes uses the same container IDs on both nodes.
func checkAddOnNodes(a, b allocatorTrial) {
	const each = 8
	nodes := []allocatorTrial{a, b}
	got := make([][]netip.Addr, 2*each)
	runAtOnce(len(got), func(i int) { got[i] = nodes[i/each].allocate(owner(fmt.Sprint("c", i%each))) })
	a.expect(distinct(got) && len(slices.Concat(got...)) == len(got), "addresses were given twice: %v", got)
}

func checkDelOnNodes(a, b allocatorTrial) {
	web := a.allocate(owner("web"))
	db := b.allocate(owner("db"))

	a.release(owner("db"))
	b.release(owner("web"))
	a.has(owner("web"), web...)
	b.has(owner("db"), db...)
}

func checkRetainOnNodes(a, b allocatorTrial) {
	web := a.allocate(owner("web"))
	b.allocate(owner("lost"))
	b.retain()
	a.has(owner("web"), web...)
	b.has(owner("lost"))

	db := b.allocate(owner("db"))
	a.retain()
	a.has(owner("web"))
	b.has(owner("db"), db...)
}
