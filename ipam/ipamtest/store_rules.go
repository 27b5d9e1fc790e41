package ipamtest

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/cnikit/cnikit/ipam"
)

func checkReserve(t storeTrial) {
	for _, text := range []string{"10.1.0.5", "fd00::5"} {
		t.reserve(text, owner("a"))
		t.holds(text, owner("a"))
	}
}

func checkReserveTaken(t storeTrial) {
	t.reserve("10.1.0.5", owner("a"))
	t.update(func(tx writer) {
		for _, o := range []ipam.Owner{owner("b"), owner("a")} {
			ok, err := tx.write.Reserve(addr("10.1.0.5"), o)
			tx.note(err, expect(!ok, "a taken address was reserved again, for %s", o))
		}
	})
	t.holds("10.1.0.5", owner("a"))
}

func checkRelease(t storeTrial) {
	t.reserve("10.1.0.5", owner("a"))
	t.reserve("10.1.0.6", owner("a"))
	t.release("10.1.0.5", owner("a"))

	t.holds("10.1.0.6", owner("a"))
	t.view(func(tx reader) {
		o, taken, err := tx.Get(addr("10.1.0.5"))
		tx.note(err, expect(!taken, "10.1.0.5: held by %s, want it free", o))
	})
	t.reserve("10.1.0.5", owner("b"))
}

func checkReleaseOther(t storeTrial) {
	t.reserve("10.1.0.5", owner("a"))
	for _, o := range []ipam.Owner{owner("b"), {ContainerID: "a", IfName: "net1"}, {ContainerID: "a"}} {
		t.release("10.1.0.5", o)
		t.holds("10.1.0.5", owner("a"))
	}
}

func checkLast(t storeTrial) {
	t.update(func(tx writer) {
		tx.note(tx.write.SetLast(0, addr("10.1.0.9")))
		tx.note(tx.write.SetLast(2, addr("fd00::9")))
		tx.note(tx.write.SetLast(0, addr("10.1.0.8")))
	})

	t.view(func(tx reader) {
		var got []netip.Addr
		for set := range 3 {
			last, err := tx.Last(set)
			tx.note(err)
			got = append(got, last)
		}
		tx.note(same("last of sets 0 to 2", got, []netip.Addr{addr("10.1.0.8"), {}, addr("fd00::9")}))
	})
}

func checkEmpty(t storeTrial) {
	t.view(func(tx reader) {
		_, taken, errGet := tx.Get(addr("10.1.0.5"))
		last, errLast := tx.Last(0)
		tx.note(errGet, errLast, expect(!taken && !last.IsValid(), "a new store is not empty"))
		tx.ownedIs(owner("a"))
		tx.countIs("0.0.0.0", "255.255.255.255", 0)
		tx.nextIs("10.1.0.2", "10.1.0.6", "10.1.0.2")
		tx.allAre()
	})
}

func checkOwned(t storeTrial) {
	a, net1 := owner("a"), ipam.Owner{ContainerID: "a", IfName: "net1"}
	t.reserve("fd00::1", a)
	t.reserve("10.1.0.10", a)
	t.reserve("10.1.0.9", a)
	t.reserve("10.1.0.11", net1)
	t.reserve("10.1.0.12", longOwner("b"))

	t.view(func(tx reader) {
		tx.ownedIs(longOwner("b"), record("10.1.0.12", longOwner("b")))
		tx.ownedIs(a, record("10.1.0.9", a), record("10.1.0.10", a), record("fd00::1", a))
		tx.ownedIs(net1, record("10.1.0.11", net1))
		tx.ownedIs(longOwner("c"))
	})
}

func checkOwnedWhole(t storeTrial) {
	whole := ipam.Owner{ContainerID: "a"}
	t.reserve("10.1.0.10", whole)
	t.reserve("10.1.0.9", owner("a"))

	t.view(func(tx reader) {
		tx.ownedIs(owner("a"), record("10.1.0.9", owner("a")), record("10.1.0.10", whole))
		tx.ownedIs(ipam.Owner{ContainerID: "a", IfName: "net1"}, record("10.1.0.10", whole))
		tx.ownedIs(owner("b"))
	})
}

func checkAll(t storeTrial) {
	want := []ipam.Reservation{
		record("10.1.0.9", owner("a")), record("10.1.0.10", owner("b")), record("fd00::1", owner("a")),
	}
	for _, r := range want {
		t.reserve(r.Address.String(), r.Owner)
	}
	t.view(func(tx reader) { tx.allAre(want...) })
}

func checkAllEnds(t storeTrial) {
	t.reserve("10.1.0.9", owner("a"))
	t.reserve("10.1.0.10", owner("b"))
	t.view(func(tx reader) {
		calls := 0
		tx.All()(func(ipam.Reservation, error) bool { calls++; return false })
		tx.expect(calls == 1, "All yielded %d times, want it to stop after the first", calls)
	})
}

// These are the last addresses of the families.
const last4, last6 = "255.255.255.255", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"

func checkCount(t storeTrial) {
	t.scatter()
	t.view(func(tx reader) {
		tx.countIs("10.1.0.2", "10.1.0.5", 3)
		tx.countIs("10.1.0.3", "10.1.0.4", 1)
		tx.countIs("10.1.0.4", "10.1.0.4", 0)
		tx.countIs("10.1.0.5", "10.1.0.2", 0)
		tx.countIs("10.1.0.0", "10.1.16.0", 5)
		tx.countIs("10.1.16.0", "10.255.255.255", 2)
		tx.countIs("0.0.0.0", last4, 6)
		tx.countIs("fd00::", "fd00::ffff:ffff:ffff:ffff", 2)
		tx.countIs("::", last6, 2)
		tx.countIs("fd00::3", "fd00::ffff:0:0:1", 0)
	})
}

func checkNext(t storeTrial) {
	t.scatter()
	t.view(func(tx reader) {
		tx.nextIs("10.1.0.1", "10.1.0.9", "10.1.0.1")
		tx.nextIs("10.1.0.2", "10.1.0.9", "10.1.0.4")
		tx.nextIs("10.1.0.5", "10.1.0.9", "10.1.0.6")
		tx.nextIs("10.1.0.2", "10.1.0.4", "10.1.0.4")
		tx.nextIs("10.1.15.255", "10.1.20.0", "10.1.16.1")
		tx.nextIs("fd00::2", "fd00::9", "fd00::3")
	})
}

func checkNextNone(t storeTrial) {
	t.scatter()
	t.view(func(tx reader) {
		tx.nextIs("10.1.0.2", "10.1.0.3", "")
		tx.nextIs("10.1.0.5", "10.1.0.5", "")
		tx.nextIs("10.1.15.255", "10.1.16.0", "")
		tx.nextIs("fd00::2", "fd00::2", "")
		tx.nextIs("10.1.0.9", "10.1.0.8", "")
	})
}

func checkNextEnds(t storeTrial) {
	for _, text := range []string{last4, last6, "0.0.0.0"} {
		t.reserve(text, owner("a"))
	}
	t.view(func(tx reader) {
		tx.nextIs(last4, last4, "")
		tx.nextIs(last6, last6, "")
		tx.nextIs("0.0.0.0", last4, "0.0.0.1")
		tx.nextIs("255.255.255.254", last4, "255.255.255.254")
		tx.countIs(last4, last4, 1)
		tx.countIs("::", last6, 1)
	})
}

func checkNextHuge(t storeTrial) {
	t.scatter()
	t.view(func(tx reader) {
		tx.nextIs("fd00::2", "fdff:ffff::", "fd00::3")
		tx.nextIs("fd00::ffff:0:0:2", "fdff:ffff::", "fd00::ffff:0:0:3")
		tx.nextIs("::", "fdff::", "::")
	})
}

func checkNextInUpdate(t storeTrial) {
	t.update(func(tx writer) {
		tx.reserve("10.1.0.2", owner("a"))
		tx.reserve("10.1.0.3", owner("a"))
		tx.nextIs("10.1.0.2", "10.1.0.9", "10.1.0.4")
		tx.release("10.1.0.2", owner("a"))
		tx.nextIs("10.1.0.2", "10.1.0.9", "10.1.0.2")
		tx.countIs("10.1.0.2", "10.1.0.9", 1)
	})
}

func checkNetwork(t storeTrial) {
	t.update(func(tx writer) {
		tx.reserveIn("blue", "10.1.0.7", owner("a"))
		tx.reserveIn("red", "fd00::7", owner("a"))
		tx.reserve("10.1.0.8", owner("b"))
	})

	t.view(func(tx reader) {
		tx.networkIs("10.1.0.7", "blue")
		tx.networkIs("fd00::7", "red")
		tx.networkIs("10.1.0.8", "")
	})
}

func checkNetworkReleased(t storeTrial) {
	t.update(func(tx writer) { tx.reserveIn("blue", "10.1.0.7", owner("a")) })
	t.release("10.1.0.7", owner("a"))
	t.reserve("10.1.0.7", owner("b"))
	t.view(func(tx reader) { tx.networkIs("10.1.0.7", "") })
}

func checkNotEnded(t storeTrial) {
	t.reserve("10.1.0.7", owner("a"))
	t.view(func(tx reader) {
		r, err := tx.NextEnded(addr("10.1.0.2"), addr("10.1.0.9"))
		tx.note(err)
		tx.expect(r == ipam.Reservation{}, "%s of %s counts as ended, want the zero Reservation", r.Address, r.Owner)
	})
}

func checkNoRollBack(t storeTrial) {
	boom := errors.New("boom")
	err := t.store.Update(t.ctx, func(tx ipam.Tx) error {
		_, err := tx.Reserve(addr("10.1.0.5"), owner("a"))
		return errors.Join(err, boom)
	})
	t.note(failsWith("Update whose function fails", err, boom))
	t.holds("10.1.0.5", owner("a"))
}

// checkExclusive starts an update during another one, and counts the reservations of many
// concurrent updates.
func checkExclusive(t storeTrial) {
	letIn, _ := t.duringUpdate(t.updating)
	t.expect(!letIn, "two updates run at once")

	runAtOnce(8, func(i int) {
		for n := 0; n < 10 && !t.failed(); n++ {
			t.reserve(fmt.Sprintf("10.1.%d.%d", i, n), owner("a"))
		}
	})
	if !t.failed() {
		t.view(func(tx reader) { tx.countIs("10.1.0.0", "10.1.255.255", 80) })
	}
}

func checkWait(t storeTrial) {
	letIn, err := t.duringUpdate(t.updating)
	if !letIn { // another rule forbids the other case
		t.note(failsWith("Update during another one, whose context ends,", err, context.DeadlineExceeded))
	}
}

func checkViewWaits(t storeTrial) {
	letIn, err := t.duringUpdate(t.viewing)
	t.expect(!letIn, "a view runs during an update")
	t.note(failsWith("View during an update, whose context ends,", err, context.DeadlineExceeded))
}

func checkViewFails(t storeTrial) {
	boom := errors.New("boom")
	t.note(failsWith("View whose function fails", t.store.View(t.ctx, func(ipam.ReadTx) error { return boom }), boom))
}

func checkRestReported(t storeTrial) {
	t.expect(t.store.Rest() >= time.Hour,
		"a store that is configured to keep release times for 1h0m0s reports that it keeps them for %s", t.store.Rest())
}

// checkRestTrue gets a store that may, but need not, keep release times.
func checkRestTrue(t storeTrial) {
	rest := t.store.Rest()
	t.expect(rest >= 0, "release times are kept for %s, want 0s if they are not", rest)
	if rest < time.Hour {
		return
	}

	t.reserveAndRelease("10.1.0.2")
	t.view(func(tx reader) {
		n, _ := tx.resting("10.1.0.2", "10.1.0.9", longAgo())
		tx.expect(n == 1, "Rest reports that release times are kept for %s, but the latest release is missing", rest)
	})
}

func checkRestNext(t storeTrial) {
	t.reserveAndRelease("10.1.0.2", "10.1.0.3")
	t.reserve("10.1.0.4", owner("b"))
	t.view(func(tx reader) {
		tx.nextSince("10.1.0.2", "10.1.0.9", longAgo(), "10.1.0.5")
		tx.nextSince("10.1.0.2", "10.1.0.3", longAgo(), "")
	})
}

func checkRestEnds(t storeTrial) {
	t.reserveAndRelease("10.1.0.2", "10.1.0.3")
	t.reserve("10.1.0.2", owner("b"))
	t.view(func(tx reader) { tx.nextSince("10.1.0.2", "10.1.0.9", later(), "10.1.0.3") })
}

func checkRestZero(t storeTrial) {
	t.reserveAndRelease("10.1.0.2")
	t.view(func(tx reader) { tx.nextIs("10.1.0.2", "10.1.0.9", "10.1.0.2") })
}

func checkRestReserved(t storeTrial) {
	t.reserveAndRelease("10.1.0.2", "10.1.0.3")
	t.reserve("10.1.0.2", owner("b"))
	t.view(func(tx reader) {
		n, _ := tx.resting("10.1.0.2", "10.1.0.9", longAgo())
		tx.expect(n == 1, "quarantined addresses: got %d, want 1: the other one is reserved", n)
	})
}

func checkRestFresh(t storeTrial) {
	t.update(func(tx writer) {
		tx.reserve("10.1.0.2", owner("a"))
		tx.release("10.1.0.2", owner("a"))
		tx.nextSince("10.1.0.2", "10.1.0.9", longAgo(), "10.1.0.2")
	})
}

func checkRestKept(t storeTrial) {
	t.reserveAndRelease("10.1.0.2")
	t.update(func(tx writer) {
		tx.reserve("10.1.0.2", owner("b"))
		tx.release("10.1.0.2", owner("b"))
		tx.nextSince("10.1.0.2", "10.1.0.9", longAgo(), "10.1.0.3")
	})
}

func checkResting(t storeTrial) {
	before := time.Now()
	t.reserveAndRelease("10.1.0.2", "10.1.0.3", "fd00::2")
	after := time.Now()
	t.reserveAndRelease("10.1.0.200")

	t.view(func(tx reader) {
		n, oldest := tx.resting("10.1.0.0", "10.1.0.255", longAgo())
		none, zero := tx.resting("10.1.0.0", "10.1.0.255", later())
		part, _ := tx.resting("10.1.0.3", "10.1.0.9", longAgo())

		const slack = time.Second // for stores with coarse timestamps
		tx.expect(n == 3 && part == 1 && none == 0,
			"quarantined addresses: got %d in all, %d in a subrange and %d after the quarantine, want 3, 1 and 0", n, part, none)
		tx.expect(zero.IsZero(), "time of the first release when no address is quarantined: got %s, want the zero time", zero)
		tx.expect(!oldest.Before(before.Add(-slack)) && !oldest.After(after.Add(slack)),
			"time of the first release: got %s, want one from %s to %s", oldest, before, after)
	})
}

// checkRestAgain checks only the order of times, because the store may have rounded them.
func checkRestAgain(t storeTrial) {
	released := func() (at time.Time) {
		t.view(func(tx reader) {
			var n uint64
			n, at = tx.resting("10.1.0.2", "10.1.0.2", longAgo())
			tx.expect(n == 1, "quarantined addresses: got %d, want 1", n)
		})
		return at
	}

	t.reserveAndRelease("10.1.0.2")
	once := released()

	for start := time.Now(); time.Since(start) < time.Millisecond; {
		t.reserveAndRelease("10.1.0.2")
	}
	t.reserveAndRelease("10.1.0.2") // a stalled process may have skipped the loop
	twice := released()
	t.expect(twice.After(once), "the earliest release time changed from %s to %s after another release", once, twice)
}
