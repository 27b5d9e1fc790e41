package ipamtest

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/cnikit/cnikit/ipam"
)

// SharedStore checks a store that several nodes share, in a subtest for each rule; run [Store] too. fresh
// creates a new and empty database, which keeps times of release for the duration rest, and returns the
// stores through which two nodes use it. They must not share more than real nodes do: give each its own
// connection, cache and lock. fresh may stop the test and register cleanups.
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

// sharedRule is one rule of the contract. check gets the stores of two nodes over a database of its own.
type sharedRule struct {
	name  string
	rest  time.Duration
	check func(ctx context.Context, a, b ipam.Store) error
}

func sharedRules() []sharedRule {
	return []sharedRule{
		{name: "record/keeps node and pod", check: checkKeepsNode},
		{name: "owned/of every node and pod", check: checkOwnedOfNodes},
		{name: "release/keeps the address of another node", check: checkReleaseOfNode},
		{name: "view/sees the changes of another node", check: checkSeesOthers},
		{name: "reserve/refuses an address that another node took", check: checkReserveOfNodes},
		{name: "update/one node at a time", check: checkOneNode},
		{name: "rest/after a release by another node", rest: time.Hour, check: checkRestOfNodes},
		{name: "pools/no address twice, and GC keeps to its node", check: checkPoolsOfNodes},
	}
}

// onNode returns the same attachment for every node.
func onNode(node string) ipam.Owner {
	return ipam.Owner{ContainerID: "web", IfName: "eth0", Node: node, Pod: "default/web-" + node}
}

func release(ctx context.Context, s ipam.Store, text string, o ipam.Owner) error {
	return s.Update(ctx, func(tx ipam.Tx) error { return tx.Release(addr(text), o) })
}

func checkKeepsNode(ctx context.Context, a, b ipam.Store) error {
	want := []ipam.Reservation{
		record("10.1.0.5", onNode("a")), record("10.1.0.6", owner("old")),
		record("fd00::5", ipam.Owner{ContainerID: "db", IfName: "eth0", Node: "a.example.org"}),
	}
	for _, r := range want {
		if err := reserve(ctx, a, r.Address.String(), r.Owner); err != nil {
			return err
		}
		if err := holds(ctx, b, r.Address.String(), r.Owner); err != nil {
			return err
		}
	}
	return b.View(ctx, func(tx ipam.ReadTx) error {
		got, err := collect(tx)
		return errors.Join(err, same("all", got, want))
	})
}

func checkOwnedOfNodes(ctx context.Context, a, b ipam.Store) error {
	if err := errors.Join(reserve(ctx, a, "10.1.0.5", onNode("a")), reserve(ctx, b, "10.1.0.6", onNode("b"))); err != nil {
		return err
	}
	return b.View(ctx, func(tx ipam.ReadTx) error {
		return ownedIs(tx, owner("web"), record("10.1.0.5", onNode("a")), record("10.1.0.6", onNode("b")))
	})
}

func checkReleaseOfNode(ctx context.Context, a, b ipam.Store) error {
	if err := reserve(ctx, a, "10.1.0.5", onNode("a")); err != nil {
		return err
	}
	other := onNode("a")
	other.Node = "b"
	if err := errors.Join(release(ctx, b, "10.1.0.5", other), release(ctx, b, "10.1.0.5", owner("web"))); err != nil {
		return err
	}
	return holds(ctx, b, "10.1.0.5", onNode("a"))
}

// checkSeesOthers reads before each change, so that a cache has the old state.
func checkSeesOthers(ctx context.Context, a, b ipam.Store) error {
	sees := func(next string, want ...ipam.Reservation) error {
		return b.View(ctx, func(tx ipam.ReadTx) error {
			_, taken, errGet := tx.Get(addr("10.1.0.5"))
			all, errAll := collect(tx)
			return errors.Join(errGet, errAll, expect(taken == (len(want) > 0), "10.1.0.5: taken is %t", taken),
				same("all", all, want), ownedIs(tx, owner("a"), want...),
				countIs(tx, "10.1.0.5", "10.1.0.9", uint64(len(want))), nextIs(tx, "10.1.0.5", "10.1.0.9", next))
		})
	}
	if err := sees("10.1.0.5"); err != nil {
		return err
	}
	if err := reserve(ctx, a, "10.1.0.5", owner("a")); err != nil {
		return err
	}
	if err := sees("10.1.0.6", record("10.1.0.5", owner("a"))); err != nil {
		return err
	}
	if err := release(ctx, a, "10.1.0.5", owner("a")); err != nil {
		return err
	}
	return sees("10.1.0.5")
}

func checkReserveOfNodes(ctx context.Context, a, b ipam.Store) error {
	if err := reserve(ctx, b, "10.1.0.4", owner("b")); err != nil {
		return err
	}
	if err := reserve(ctx, a, "10.1.0.5", owner("a")); err != nil {
		return err
	}
	err := b.Update(ctx, func(tx ipam.Tx) error {
		ok, err := tx.Reserve(addr("10.1.0.5"), owner("b"))
		return errors.Join(err, expect(!ok, "two nodes have reserved 10.1.0.5"))
	})
	return errors.Join(err, holds(ctx, a, "10.1.0.4", owner("b")), holds(ctx, a, "10.1.0.5", owner("a")))
}

func checkOneNode(ctx context.Context, a, b ipam.Store) error {
	letIn, err := during(ctx, a, updateWith(b))
	if letIn {
		return errors.New("the updates of two nodes run at once")
	}
	return failsWith("Update during the update of another node, whose context ends,", err, context.DeadlineExceeded)
}

func checkRestOfNodes(ctx context.Context, a, b ipam.Store) error {
	if err := used(ctx, a, "10.1.0.2"); err != nil {
		return err
	}
	return b.View(ctx, func(tx ipam.ReadTx) error { return nextSince(tx, "10.1.0.2", "10.1.0.9", longAgo(), "10.1.0.3") })
}

// checkPoolsOfNodes uses the same container IDs on both nodes.
func checkPoolsOfNodes(ctx context.Context, a, b ipam.Store) error {
	poolA, errA := ipam.NewPool(a, ipam.PoolOptions{Node: "a"}, set("10.1.0.0/24"))
	poolB, errB := ipam.NewPool(b, ipam.PoolOptions{Node: "b"}, set("10.1.0.0/24"))
	if err := errors.Join(errA, errB); err != nil {
		return err
	}
	const each = 8
	got := make([][]netip.Addr, 2*each) // of a, then of b
	id := func(i int) ipam.Owner { return owner(fmt.Sprint("c", i%each)) }
	err := runAtOnce(len(got), func(i int) (err error) {
		got[i], err = allocate(ctx, []*ipam.Pool{poolA, poolB}[i/each], id(i))
		return err
	})
	if err != nil {
		return err
	}
	all := slices.SortedFunc(slices.Values(slices.Concat(got...)), netip.Addr.Compare)
	if len(slices.Compact(all)) != len(got) {
		return fmt.Errorf("addresses were given twice: %v", got)
	}
	errs := []error{poolA.Retain(ctx, nil)}
	for i := range each {
		errs = append(errs, has(ctx, poolA, id(i)), has(ctx, poolB, id(i), got[each+i]...))
	}
	return errors.Join(errs...)
}
