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

// Store checks that a store meets the contract of [ipam.Store], in a subtest for each rule. fresh
// returns a new and empty store, which keeps times of release for the duration rest. fresh may
// stop the test and register cleanups.
func Store(t *testing.T, fresh func(t *testing.T, rest time.Duration) ipam.Store) {
	t.Helper()
	for _, r := range storeRules() {
		t.Run(r.name, func(t *testing.T) {
			if err := r.check(t.Context(), fresh(t, r.rest)); err != nil {
				t.Error(err)
			}
		})
	}
}

// storeRule is one rule of the contract. check gets a store of its own.
type storeRule struct {
	name  string
	rest  time.Duration
	check func(ctx context.Context, s ipam.Store) error
}

func storeRules() []storeRule {
	return slices.Concat(reservationRules(), lookupRules(), lockRules(), restRules())
}

// update runs a function without a return value inside the store's lock.
func update(fn func(tx ipam.Tx) error) func(context.Context, ipam.Store) error {
	return func(ctx context.Context, s ipam.Store) error { return s.Update(ctx, fn) }
}

func reservationRules() []storeRule {
	return []storeRule{
		{name: "reserve/takes a free address", check: checkReserve},
		{name: "reserve/refuses a taken address", check: checkReserveTaken},
		{name: "release/frees the owner's address", check: checkRelease},
		{name: "release/keeps another owner's address", check: checkReleaseOther},
		{name: "release/absent is nil", check: update(func(tx ipam.Tx) error {
			return tx.Release(addr("10.1.0.5"), owner("a"))
		})},
		{name: "last/returns the recorded address of each set", check: checkLast},
		{name: "empty/reads as empty", check: checkEmpty},
	}
}

func checkReserve(ctx context.Context, s ipam.Store) error {
	var errs []error
	for _, text := range []string{"10.1.0.5", "fd00::5"} {
		errs = append(errs, reserve(ctx, s, text, owner("a")), holds(ctx, s, text, owner("a")))
	}
	return errors.Join(errs...)
}

func checkReserveTaken(ctx context.Context, s ipam.Store) error {
	if err := reserve(ctx, s, "10.1.0.5", owner("a")); err != nil {
		return err
	}
	err := s.Update(ctx, func(tx ipam.Tx) error {
		for _, o := range []ipam.Owner{owner("b"), owner("a")} {
			ok, err := tx.Reserve(addr("10.1.0.5"), o)
			if err := errors.Join(err, expect(!ok, "a taken address was reserved again, for %s", o)); err != nil {
				return err
			}
		}
		return nil
	})
	return errors.Join(err, holds(ctx, s, "10.1.0.5", owner("a")))
}

func checkRelease(ctx context.Context, s ipam.Store) error {
	if err := errors.Join(reserve(ctx, s, "10.1.0.5", owner("a")), reserve(ctx, s, "10.1.0.6", owner("a"))); err != nil {
		return err
	}
	if err := s.Update(ctx, func(tx ipam.Tx) error { return tx.Release(addr("10.1.0.5"), owner("a")) }); err != nil {
		return err
	}
	if err := errors.Join(holds(ctx, s, "10.1.0.6", owner("a")), isFree(ctx, s, "10.1.0.5")); err != nil {
		return err
	}
	return reserve(ctx, s, "10.1.0.5", owner("b"))
}

func checkReleaseOther(ctx context.Context, s ipam.Store) error {
	if err := reserve(ctx, s, "10.1.0.5", owner("a")); err != nil {
		return err
	}
	for _, o := range []ipam.Owner{owner("b"), {ContainerID: "a", IfName: "net1"}, {ContainerID: "a"}} {
		if err := s.Update(ctx, func(tx ipam.Tx) error { return tx.Release(addr("10.1.0.5"), o) }); err != nil {
			return err
		}
		if err := holds(ctx, s, "10.1.0.5", owner("a")); err != nil {
			return err
		}
	}
	return nil
}

func checkLast(ctx context.Context, s ipam.Store) error {
	err := s.Update(ctx, func(tx ipam.Tx) error {
		if err := tx.SetLast(0, addr("10.1.0.9")); err != nil {
			return err
		}
		if err := tx.SetLast(2, addr("fd00::9")); err != nil {
			return err
		}
		return tx.SetLast(0, addr("10.1.0.8"))
	})
	return errors.Join(err, s.View(ctx, func(tx ipam.ReadTx) error {
		var got []netip.Addr
		for set := range 3 {
			last, err := tx.Last(set)
			if err != nil {
				return err
			}
			got = append(got, last)
		}
		return same("last of sets 0 to 2", got, []netip.Addr{addr("10.1.0.8"), {}, addr("fd00::9")})
	}))
}

func checkEmpty(ctx context.Context, s ipam.Store) error {
	return s.View(ctx, func(tx ipam.ReadTx) error {
		_, taken, errGet := tx.Get(addr("10.1.0.5"))
		owned, errOwned := tx.Owned(owner("a"))
		last, errLast := tx.Last(0)
		n, errCount := tx.Count(addr("0.0.0.0"), addr("255.255.255.255"))
		next, errNext := tx.NextFree(addr("10.1.0.2"), addr("10.1.0.6"), time.Time{})
		all, errAll := collect(tx)
		return errors.Join(errGet, errOwned, errLast, errCount, errNext, errAll,
			expect(!taken && len(owned) == 0 && !last.IsValid() && n == 0 && len(all) == 0, "an empty store has something"),
			expect(next == addr("10.1.0.2"), "next free address of an empty store: got %s, want 10.1.0.2", next))
	})
}

// reserve reserves an address that must be free.
func reserve(ctx context.Context, s ipam.Store, text string, o ipam.Owner) error {
	return s.Update(ctx, func(tx ipam.Tx) error { return reserveIn(tx, text, o) })
}

func reserveIn(tx ipam.Tx, text string, o ipam.Owner) error {
	ok, err := tx.Reserve(addr(text), o)
	return errors.Join(err, expect(ok || err != nil, "%s is free and was not reserved", text))
}

// holds checks the owner of an address in a View of its own.
func holds(ctx context.Context, s ipam.Store, text string, want ipam.Owner) error {
	return s.View(ctx, func(tx ipam.ReadTx) error {
		o, taken, err := tx.Get(addr(text))
		return errors.Join(err, expect(taken && o == want, "%s: held by %s (taken: %t), want %s", text, o, taken, want))
	})
}

func isFree(ctx context.Context, s ipam.Store, text string) error {
	return s.View(ctx, func(tx ipam.ReadTx) error {
		o, taken, err := tx.Get(addr(text))
		return errors.Join(err, expect(!taken, "%s: held by %s, want it free", text, o))
	})
}

// collect returns every reservation by ascending address.
func collect(tx ipam.ReadTx) ([]ipam.Reservation, error) {
	var all []ipam.Reservation
	var errs []error
	for r, err := range tx.All() {
		if err != nil {
			errs = append(errs, fmt.Errorf("record of %s: %w", r.Address, err))
			continue
		}
		all = append(all, r)
	}
	slices.SortFunc(all, func(a, b ipam.Reservation) int { return a.Address.Compare(b.Address) })
	return all, errors.Join(errs...)
}

func lookupRules() []storeRule {
	return []storeRule{
		{name: "owned/by ascending address, of the interface alone", check: checkOwned},
		{name: "owned/with the records of the whole container", check: checkOwnedWhole},
		{name: "all/yields every reservation once", check: checkAll},
		{name: "all/ends when its user does", check: checkAllEnds},
		{name: "count/from the first to the last", check: checkCount},
		{name: "next/the lowest free address", check: checkNext},
		{name: "next/none is the zero address", check: checkNextNone},
		{name: "next/at the ends of the families", check: checkNextEnds},
		{name: "next/in huge ranges", check: checkNextHuge},
		{name: "next/sees the changes of the same update", check: checkNextInUpdate},
	}
}

func checkOwned(ctx context.Context, s ipam.Store) error {
	net1 := ipam.Owner{ContainerID: "a", IfName: "net1"}
	err := errors.Join(
		reserve(ctx, s, "fd00::1", owner("a")), reserve(ctx, s, "10.1.0.10", owner("a")),
		reserve(ctx, s, "10.1.0.9", owner("a")),
		reserve(ctx, s, "10.1.0.11", net1), reserve(ctx, s, "10.1.0.12", owner("b")))
	return errors.Join(err, s.View(ctx, func(tx ipam.ReadTx) error {
		return errors.Join(
			ownedIs(tx, owner("a"), record("10.1.0.9", owner("a")), record("10.1.0.10", owner("a")),
				record("fd00::1", owner("a"))),
			ownedIs(tx, net1, record("10.1.0.11", net1)),
			ownedIs(tx, owner("unknown")))
	}))
}

func checkOwnedWhole(ctx context.Context, s ipam.Store) error {
	whole := ipam.Owner{ContainerID: "a"}
	err := errors.Join(reserve(ctx, s, "10.1.0.10", whole), reserve(ctx, s, "10.1.0.9", owner("a")))
	return errors.Join(err, s.View(ctx, func(tx ipam.ReadTx) error {
		return errors.Join(
			ownedIs(tx, owner("a"), record("10.1.0.9", owner("a")), record("10.1.0.10", whole)),
			ownedIs(tx, ipam.Owner{ContainerID: "a", IfName: "net1"}, record("10.1.0.10", whole)),
			ownedIs(tx, owner("b")))
	}))
}

func record(text string, o ipam.Owner) ipam.Reservation {
	return ipam.Reservation{Address: addr(text), Owner: o}
}

func ownedIs(tx ipam.ReadTx, o ipam.Owner, want ...ipam.Reservation) error {
	got, err := tx.Owned(o)
	return errors.Join(err, same("owned by "+o.String(), got, want))
}

func checkAll(ctx context.Context, s ipam.Store) error {
	want := []ipam.Reservation{
		record("10.1.0.9", owner("a")), record("10.1.0.10", owner("b")), record("fd00::1", owner("a")),
	}
	var errs []error
	for _, r := range want {
		errs = append(errs, reserve(ctx, s, r.Address.String(), r.Owner))
	}
	errs = append(errs, s.View(ctx, func(tx ipam.ReadTx) error {
		got, err := collect(tx)
		return errors.Join(err, same("all", got, want))
	}))
	return errors.Join(errs...)
}

func checkAllEnds(ctx context.Context, s ipam.Store) error {
	err := errors.Join(reserve(ctx, s, "10.1.0.9", owner("a")), reserve(ctx, s, "10.1.0.10", owner("b")))
	return errors.Join(err, s.View(ctx, func(tx ipam.ReadTx) error {
		calls := 0
		tx.All()(func(ipam.Reservation, error) bool { calls++; return false })
		return expect(calls == 1, "All yielded %d times, want it to stop after the first", calls)
	}))
}

// scattered reserves some addresses of both families.
func scattered(ctx context.Context, s ipam.Store) error {
	return s.Update(ctx, func(tx ipam.Tx) error {
		var errs []error
		for _, text := range []string{
			"10.1.0.2", "10.1.0.3", "10.1.0.5", "10.1.15.255", "10.1.16.0", "10.200.0.1", "fd00::2", "fd00::ffff:0:0:2",
		} {
			errs = append(errs, reserveIn(tx, text, owner(text)))
		}
		return errors.Join(errs...)
	})
}

func checkCount(ctx context.Context, s ipam.Store) error {
	if err := scattered(ctx, s); err != nil {
		return err
	}
	return s.View(ctx, func(tx ipam.ReadTx) error {
		return errors.Join(
			countIs(tx, "10.1.0.2", "10.1.0.5", 3), countIs(tx, "10.1.0.3", "10.1.0.4", 1),
			countIs(tx, "10.1.0.4", "10.1.0.4", 0),
			countIs(tx, "10.1.0.5", "10.1.0.2", 0), countIs(tx, "10.1.0.0", "10.1.16.0", 5),
			countIs(tx, "10.1.16.0", "10.255.255.255", 2),
			countIs(tx, "0.0.0.0", "255.255.255.255", 6), countIs(tx, "fd00::", "fd00::ffff:ffff:ffff:ffff", 2),
			countIs(tx, "::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", 2), countIs(tx, "fd00::3", "fd00::ffff:0:0:1", 0))
	})
}

func countIs(tx ipam.ReadTx, first, last string, want uint64) error {
	n, err := tx.Count(addr(first), addr(last))
	return errors.Join(err, expect(n == want, "count from %s to %s: got %d, want %d", first, last, n, want))
}

func checkNext(ctx context.Context, s ipam.Store) error {
	if err := scattered(ctx, s); err != nil {
		return err
	}
	return s.View(ctx, func(tx ipam.ReadTx) error {
		return errors.Join(
			nextIs(tx, "10.1.0.1", "10.1.0.9", "10.1.0.1"), nextIs(tx, "10.1.0.2", "10.1.0.9", "10.1.0.4"),
			nextIs(tx, "10.1.0.5", "10.1.0.9", "10.1.0.6"), nextIs(tx, "10.1.0.2", "10.1.0.4", "10.1.0.4"),
			nextIs(tx, "10.1.15.255", "10.1.20.0", "10.1.16.1"), nextIs(tx, "fd00::2", "fd00::9", "fd00::3"))
	})
}

func checkNextNone(ctx context.Context, s ipam.Store) error {
	if err := scattered(ctx, s); err != nil {
		return err
	}
	return s.View(ctx, func(tx ipam.ReadTx) error {
		return errors.Join(nextIs(tx, "10.1.0.2", "10.1.0.3", ""), nextIs(tx, "10.1.0.5", "10.1.0.5", ""),
			nextIs(tx, "10.1.15.255", "10.1.16.0", ""), nextIs(tx, "fd00::2", "fd00::2", ""),
			nextIs(tx, "10.1.0.9", "10.1.0.8", ""))
	})
}

func checkNextEnds(ctx context.Context, s ipam.Store) error {
	const last4, last6 = "255.255.255.255", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"
	err := errors.Join(reserve(ctx, s, last4, owner("a")), reserve(ctx, s, last6, owner("a")),
		reserve(ctx, s, "0.0.0.0", owner("a")))
	return errors.Join(err, s.View(ctx, func(tx ipam.ReadTx) error {
		return errors.Join(nextIs(tx, last4, last4, ""), nextIs(tx, last6, last6, ""),
			nextIs(tx, "0.0.0.0", last4, "0.0.0.1"),
			nextIs(tx, "255.255.255.254", last4, "255.255.255.254"), countIs(tx, last4, last4, 1), countIs(tx, "::", last6, 1))
	}))
}

func checkNextHuge(ctx context.Context, s ipam.Store) error {
	if err := scattered(ctx, s); err != nil {
		return err
	}
	return s.View(ctx, func(tx ipam.ReadTx) error {
		return errors.Join(nextIs(tx, "fd00::2", "fdff:ffff::", "fd00::3"),
			nextIs(tx, "fd00::ffff:0:0:2", "fdff:ffff::", "fd00::ffff:0:0:3"), nextIs(tx, "::", "fdff::", "::"))
	})
}

func checkNextInUpdate(ctx context.Context, s ipam.Store) error {
	return s.Update(ctx, func(tx ipam.Tx) error {
		if err := errors.Join(reserveIn(tx, "10.1.0.2", owner("a")), reserveIn(tx, "10.1.0.3", owner("a"))); err != nil {
			return err
		}
		if err := nextIs(tx, "10.1.0.2", "10.1.0.9", "10.1.0.4"); err != nil {
			return err
		}
		if err := tx.Release(addr("10.1.0.2"), owner("a")); err != nil {
			return err
		}
		return errors.Join(
			nextIs(tx, "10.1.0.2", "10.1.0.9", "10.1.0.2"),
			countIs(tx, "10.1.0.2", "10.1.0.9", 1),
		)
	})
}

func nextIs(tx ipam.ReadTx, first, last, want string) error {
	return nextSince(tx, first, last, time.Time{}, want)
}

func nextSince(tx ipam.ReadTx, first, last string, rested time.Time, want string) error {
	var wanted netip.Addr
	if want != "" {
		wanted = addr(want)
	}
	got, err := tx.NextFree(addr(first), addr(last), rested)
	return errors.Join(err, expect(got == wanted, "next free address from %s to %s: got %s, want %s",
		first, last, got, wanted))
}

func lockRules() []storeRule {
	return []storeRule{
		{name: "update/returns the error and keeps the changes", check: checkNoRollBack},
		{name: "update/one at a time", check: checkExclusive},
		{name: "update/waits until the context ends", check: checkWait},
		{name: "view/not during an update", check: checkViewWaits},
		{name: "view/returns the error", check: func(ctx context.Context, s ipam.Store) error {
			boom := errors.New("boom")
			return failsWith("View whose function fails", s.View(ctx, func(ipam.ReadTx) error { return boom }), boom)
		}},
	}
}

func checkNoRollBack(ctx context.Context, s ipam.Store) error {
	boom := errors.New("boom")
	err := s.Update(ctx, func(tx ipam.Tx) error {
		return errors.Join(reserveIn(tx, "10.1.0.5", owner("a")), boom)
	})
	return errors.Join(failsWith("Update whose function fails", err, boom), holds(ctx, s, "10.1.0.5", owner("a")))
}

// checkExclusive starts an update during another one, and counts the reservations of many
// concurrent updates.
func checkExclusive(ctx context.Context, s ipam.Store) error {
	letIn, _ := during(ctx, s, updateWith(s))
	if letIn {
		return errors.New("two updates run at once")
	}
	err := runAtOnce(8, func(i int) error {
		for n := range 10 {
			if err := reserve(ctx, s, fmt.Sprintf("10.1.%d.%d", i, n), owner("a")); err != nil {
				return err
			}
		}
		return nil
	})
	return errors.Join(err, s.View(ctx, func(tx ipam.ReadTx) error { return countIs(tx, "10.1.0.0", "10.1.255.255", 80) }))
}

func checkWait(ctx context.Context, s ipam.Store) error {
	letIn, err := during(ctx, s, updateWith(s))
	if letIn {
		return nil // which another rule forbids
	}
	return failsWith("Update during another one, whose context ends,", err, context.DeadlineExceeded)
}

func updateWith(s ipam.Store) func(context.Context, func()) error {
	return func(ctx context.Context, in func()) error {
		return s.Update(ctx, func(ipam.Tx) error { in(); return nil })
	}
}

func checkViewWaits(ctx context.Context, s ipam.Store) error {
	letIn, err := during(ctx, s, func(ctx context.Context, in func()) error {
		return s.View(ctx, func(ipam.ReadTx) error { in(); return nil })
	})
	if letIn {
		return errors.New("a view runs during an update")
	}
	return failsWith("View during an update, whose context ends,", err, context.DeadlineExceeded)
}

// wait is the time after which a call that waits for the lock is canceled.
const wait = 20 * time.Millisecond

// during makes a call during an update. It returns whether the call got the lock, and its error
// after its context has ended.
func during(ctx context.Context, s ipam.Store,
	call func(ctx context.Context, in func()) error,
) (letIn bool, err error) {
	entered, leave := make(chan struct{}), make(chan struct{})
	errUpdate := runAtOnce(2, func(i int) error {
		if i == 0 {
			return s.Update(ctx, func(ipam.Tx) error {
				close(entered)
				<-leave
				return nil
			})
		}
		<-entered
		defer close(leave)
		short, cancel := context.WithTimeout(ctx, wait)
		defer cancel()
		err = call(short, func() { letIn = true })
		return nil
	})
	return letIn, errors.Join(err, errUpdate)
}
