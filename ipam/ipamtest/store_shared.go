package ipamtest

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/cnikit/cnikit/ipam"
)

// SharedStore checks a store that several nodes share, in a subtest for each rule; run [Store] and
// [SharedAllocator] too. fresh creates a new and empty database, which keeps release times for the
// duration rest, and returns the stores through which two nodes use it. They must not share more than real
// nodes do: give each its own connection, cache and lock. fresh may stop the test and register cleanups.
func SharedStore(t *testing.T, fresh func(t *testing.T, rest time.Duration) (a, b ipam.Store)) {
	t.Helper()
	for _, r := range sharedRules() {
		t.Run(r.name, func(t *testing.T) {
			a, b := fresh(t, r.rest)
			if err := r.check(t.Context(), a, b); err != nil {
				t.Error(err)
			}
		})
	}
}

// sharedRule is one rule of the contract. It gets the stores of two nodes over a database of its own.
type sharedRule struct {
	name  string
	rest  time.Duration
	steps func(a, b storeTrial)
}

func (r sharedRule) check(ctx context.Context, a, b ipam.Store) error {
	return try(ctx, func(t *trial) { r.steps(storeTrial{t, a}, storeTrial{t, b}) })
}

func sharedRules() []sharedRule {
	return []sharedRule{
		{name: "record/keeps node and pod", steps: checkKeepsNode},
		{name: "owned/of every node and pod", steps: checkOwnedOfNodes},
		{name: "release/keeps the address of another node", steps: checkReleaseOfNode},
		{name: "view/sees the changes of another node", steps: checkSeesOthers},
		{name: "reserve/refuses an address that another node took", steps: checkReserveOfNodes},
		{name: "update/one node at a time", steps: checkOneNode},
		{name: "rest/after a release by another node", rest: time.Hour, steps: checkRestOfNodes},
		{name: "pools/no address twice, and GC keeps to its node", steps: checkPoolsOfNodes},
	}
}

// onNode returns the same attachment for every node.
func onNode(node string) ipam.Owner {
	return ipam.Owner{ContainerID: "web", IfName: "eth0", Node: node, Pod: "default/web-" + node}
}

func checkKeepsNode(a, b storeTrial) {
	want := []ipam.Reservation{
		record("10.1.0.5", onNode("a")), record("10.1.0.6", owner("old")),
		record("fd00::5", ipam.Owner{ContainerID: "db", IfName: "eth0", Node: "a.example.org"}),
	}
	for _, r := range want {
		a.reserve(r.Address.String(), r.Owner)
		b.holds(r.Address.String(), r.Owner)
	}
	b.view(func(tx reader) { tx.allAre(want...) })
}

func checkOwnedOfNodes(a, b storeTrial) {
	a.reserve("10.1.0.5", onNode("a"))
	b.reserve("10.1.0.6", onNode("b"))
	b.view(func(tx reader) {
		tx.ownedIs(owner("web"), record("10.1.0.5", onNode("a")), record("10.1.0.6", onNode("b")))
	})
}

func checkReleaseOfNode(a, b storeTrial) {
	a.reserve("10.1.0.5", onNode("a"))
	other := onNode("a")
	other.Node = "b"
	b.release("10.1.0.5", other)
	b.release("10.1.0.5", owner("web"))
	b.holds("10.1.0.5", onNode("a"))
}

// checkSeesOthers reads before each change, so that a cache has the old state.
func checkSeesOthers(a, b storeTrial) {
	sees := func(next string, want ...ipam.Reservation) {
		b.view(func(tx reader) {
			_, taken, err := tx.Get(addr("10.1.0.5"))
			tx.note(err, expect(taken == (len(want) > 0), "10.1.0.5: taken is %t", taken))
			tx.allAre(want...)
			tx.ownedIs(owner("a"), want...)
			tx.countIs("10.1.0.5", "10.1.0.9", uint64(len(want)))
			tx.nextIs("10.1.0.5", "10.1.0.9", next)
		})
	}

	sees("10.1.0.5")
	a.reserve("10.1.0.5", owner("a"))
	sees("10.1.0.6", record("10.1.0.5", owner("a")))
	a.release("10.1.0.5", owner("a"))
	sees("10.1.0.5")
}

func checkReserveOfNodes(a, b storeTrial) {
	b.reserve("10.1.0.4", owner("b"))
	a.reserve("10.1.0.5", owner("a"))

	b.update(func(tx writer) {
		ok, err := tx.write.Reserve(addr("10.1.0.5"), owner("b"))
		tx.note(err, expect(!ok, "two nodes have reserved 10.1.0.5"))
	})

	a.holds("10.1.0.4", owner("b"))
	a.holds("10.1.0.5", owner("a"))
}

func checkOneNode(a, b storeTrial) {
	letIn, err := a.duringUpdate(b.updating)
	b.expect(!letIn, "the updates of two nodes run at once")
	b.note(failsWith("Update during the update of another node, whose context ends,", err, context.DeadlineExceeded))
}

func checkRestOfNodes(a, b storeTrial) {
	a.reserveAndRelease("10.1.0.2")
	b.view(func(tx reader) { tx.nextSince("10.1.0.2", "10.1.0.9", longAgo(), "10.1.0.3") })
}

// checkPoolsOfNodes uses the same container IDs on both nodes.
func checkPoolsOfNodes(a, b storeTrial) {
	t := a.trial
	poolA, errA := ipam.NewPool(a.store, ipam.PoolOptions{Node: "a"}, set("10.1.0.0/24"))
	poolB, errB := ipam.NewPool(b.store, ipam.PoolOptions{Node: "b"}, set("10.1.0.0/24"))
	t.note(errA, errB)
	if t.failed() {
		return
	}

	const each = 8
	nodes := []allocatorTrial{{t, poolA}, {t, poolB}}
	got := make([][]netip.Addr, 2*each) // of a, then of b
	id := func(i int) ipam.Owner { return owner(fmt.Sprint("c", i%each)) }
	runAtOnce(len(got), func(i int) { got[i] = nodes[i/each].allocate(id(i)) })
	t.expect(distinct(got) && len(slices.Concat(got...)) == len(got), "addresses were given twice: %v", got)

	nodes[0].retain()
	for i := range each {
		nodes[0].has(id(i))
		nodes[1].has(id(i), got[each+i]...)
	}
}
