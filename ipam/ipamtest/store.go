package ipamtest

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cnikit/cnikit/ipam"
)

// Store checks that a store meets the contract of [ipam.Store], in a subtest for each rule. fresh
// returns a new and empty store, which keeps release times for the duration rest. fresh may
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

// storeRule is one rule of the contract. It gets a store of its own.
type storeRule struct {
	name  string
	rest  time.Duration
	steps func(storeTrial)
}

func (r storeRule) check(ctx context.Context, s ipam.Store) error {
	return try(ctx, func(t *trial) { r.steps(storeTrial{t, s}) })
}

func storeRules() []storeRule {
	return []storeRule{
		{name: "reserve/takes a free address", steps: checkReserve},
		{name: "reserve/refuses a taken address", steps: checkReserveTaken},
		{name: "release/frees the owner's address", steps: checkRelease},
		{name: "release/keeps another owner's address", steps: checkReleaseOther},
		{name: "release/absent is nil", steps: func(t storeTrial) { t.release("10.1.0.5", owner("a")) }},
		{name: "last/returns the recorded address of each set", steps: checkLast},
		{name: "empty/reads as empty", steps: checkEmpty},

		{name: "owned/by ascending address, of the interface alone", steps: checkOwned},
		{name: "owned/with the records of the whole container", steps: checkOwnedWhole},
		{name: "all/yields every reservation once", steps: checkAll},
		{name: "all/ends when its user does", steps: checkAllEnds},
		{name: "count/from the first to the last", steps: checkCount},
		{name: "next/the lowest free address", steps: checkNext},
		{name: "next/none is the zero address", steps: checkNextNone},
		{name: "next/at the ends of the families", steps: checkNextEnds},
		{name: "next/in huge ranges", steps: checkNextHuge},
		{name: "next/sees the changes of the same update", steps: checkNextInUpdate},

		{name: "network/is kept for each address", steps: checkNetwork},
		{name: "network/ends with the release", steps: checkNetworkReleased},
		{name: "ended/never a reservation of this boot", steps: checkNotEnded},

		{name: "update/returns the error and keeps the changes", steps: checkNoRollBack},
		{name: "update/one at a time", steps: checkExclusive},
		{name: "update/waits until the context ends", steps: checkWait},
		{name: "view/not during an update", steps: checkViewWaits},
		{name: "view/returns the error", steps: checkViewFails},

		{name: "rest/next skips addresses released since", rest: time.Hour, steps: checkRestNext},
		{name: "rest/next leaves out nothing before that", rest: time.Hour, steps: checkRestEnds},
		{name: "rest/the zero time leaves out nothing", rest: time.Hour, steps: checkRestZero},
		{name: "rest/an address that is reserved again does not rest", rest: time.Hour, steps: checkRestReserved},
		{name: "rest/an address that the same update reserved does not rest", rest: time.Hour, steps: checkRestFresh},
		{name: "rest/continues after an undone reservation", rest: time.Hour, steps: checkRestKept},
		{name: "rest/counts, and returns the first release", rest: time.Hour, steps: checkResting},
		{name: "rest/lasts from the last release", rest: time.Hour, steps: checkRestAgain},
		{name: "rest/reports that times are kept", rest: time.Hour, steps: checkRestReported},
		{name: "rest/does not report times that are not kept", steps: checkRestTrue},
	}
}

// A storeTrial has the steps of the rules for a store. Each takes the store's lock anew.
type storeTrial struct {
	*trial
	store ipam.Store
}

// view runs steps in a View. As in update, the store gets their failures as the error of its function.
func (t storeTrial) view(steps func(reader)) {
	t.note(t.store.View(t.ctx, func(tx ipam.ReadTx) error {
		return try(t.ctx, func(inner *trial) { steps(reader{inner, tx}) })
	}))
}

func (t storeTrial) update(steps func(writer)) {
	t.note(t.store.Update(t.ctx, func(tx ipam.Tx) error {
		return try(t.ctx, func(inner *trial) { steps(writer{reader{inner, tx}, tx}) })
	}))
}

func (t storeTrial) reserve(text string, o ipam.Owner) {
	t.update(func(tx writer) { tx.reserve(text, o) })
}
func (t storeTrial) release(text string, o ipam.Owner) {
	t.update(func(tx writer) { tx.release(text, o) })
}

// holds checks the owner of an address.
func (t storeTrial) holds(text string, want ipam.Owner) {
	t.view(func(tx reader) {
		o, taken, err := tx.Get(addr(text))
		tx.note(err, expect(taken && o == want, "%s: held by %s (taken: %t), want %s", text, o, taken, want))
	})
}

// reserveAndRelease reserves addresses and releases them in a later update.
func (t storeTrial) reserveAndRelease(texts ...string) {
	for _, text := range texts {
		t.reserve(text, owner("a"))
	}
	t.update(func(tx writer) {
		for _, text := range texts {
			tx.release(text, owner("a"))
		}
	})
}

// scatter reserves some addresses of both families.
func (t storeTrial) scatter() {
	t.update(func(tx writer) {
		for _, text := range []string{
			"10.1.0.2", "10.1.0.3", "10.1.0.5", "10.1.15.255", "10.1.16.0", "10.200.0.1", "fd00::2", "fd00::ffff:0:0:2",
		} {
			tx.reserve(text, owner(text))
		}
	})
}

// A lockedCall is a View or an Update that calls in when it has the lock.
type lockedCall func(ctx context.Context, in func()) error

func (t storeTrial) updating(ctx context.Context, in func()) error {
	return t.store.Update(ctx, func(ipam.Tx) error { in(); return nil })
}

func (t storeTrial) viewing(ctx context.Context, in func()) error {
	return t.store.View(ctx, func(ipam.ReadTx) error { in(); return nil })
}

// patience is the time limit for a call whose context has ended. Only a failing rule takes that long.
const patience = 30 * time.Second

// duringUpdate makes a call during an update. It returns whether the call got the lock, and its error
// after its context has ended.
func (t storeTrial) duringUpdate(call lockedCall) (letIn bool, err error) {
	t.note(t.updating(t.ctx, func() {
		short, cancel := context.WithTimeout(t.ctx, 20*time.Millisecond)
		defer cancel()

		var entered atomic.Bool
		returned := make(chan error, 1)
		go func() { returned <- call(short, func() { entered.Store(true) }) }()

		select {
		case err = <-returned:
		case <-time.After(patience):
			err = fmt.Errorf("still waiting after %v", patience)
		}
		letIn = entered.Load()
	}))
	return letIn, err
}

// A reader has the steps inside a View.
type reader struct {
	*trial
	ipam.ReadTx
}

func (tx reader) ownedIs(o ipam.Owner, want ...ipam.Reservation) {
	got, err := tx.Owned(o)
	tx.note(err, same("owned by "+o.String(), got, want))
}

func (tx reader) allAre(want ...ipam.Reservation) {
	got, err := collect(tx)
	tx.note(err, same("all", got, want))
}

func (tx reader) countIs(first, last string, want uint64) {
	n, err := tx.Count(addr(first), addr(last))
	tx.note(err, expect(n == want, "count from %s to %s: got %d, want %d", first, last, n, want))
}

func (tx reader) nextIs(first, last, want string) { tx.nextSince(first, last, time.Time{}, want) }

// nextSince checks NextFree; an empty want stands for the zero Addr.
func (tx reader) nextSince(first, last string, rested time.Time, want string) {
	wanted, _ := netip.ParseAddr(want)
	got, err := tx.NextFree(addr(first), addr(last), rested)
	tx.note(err, expect(got == wanted, "next free address from %s to %s: got %s, want %s", first, last, got, wanted))
}

func (tx reader) resting(first, last string, rested time.Time) (uint64, time.Time) {
	n, oldest, err := tx.Resting(addr(first), addr(last), rested)
	tx.note(err)
	return n, oldest
}

// networkIs checks the network of an address. A store may say that it was unable to record it.
func (tx reader) networkIs(text, want string) {
	got, err := tx.Network(addr(text))
	if !errors.Is(err, errors.ErrUnsupported) {
		tx.note(err, expect(got == want, "network of %s: got %q, want %q", text, got, want))
	}
}

// A writer has the steps inside an Update.
type writer struct {
	reader
	write ipam.Tx
}

// reserve reserves an address that must be free.
func (tx writer) reserve(text string, o ipam.Owner) {
	ok, err := tx.write.Reserve(addr(text), o)
	tx.note(err, expect(ok || err != nil, "%s is free and was not reserved", text))
}

func (tx writer) release(text string, o ipam.Owner) { tx.note(tx.write.Release(addr(text), o)) }

func (tx writer) reserveIn(network, text string, o ipam.Owner) {
	tx.reserve(text, o)
	tx.note(tx.write.SetNetwork(addr(text), network))
}

func record(text string, o ipam.Owner) ipam.Reservation {
	return ipam.Reservation{Address: addr(text), Owner: o}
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

// These times stand for before and after all steps of the rules, whatever the precision
// of the store.
func longAgo() time.Time { return time.Now().Add(-30 * time.Minute) }
func later() time.Time   { return time.Now().Add(30 * time.Minute) }
