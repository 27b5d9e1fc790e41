package ipamtest

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/ipam"
)

func checkAdd(t allocatorTrial) {
	leases := t.lease(owner("a"))
	t.expect(len(leases) == 2, "got the leases %v, want one of each set", leases)
	if t.failed() {
		return
	}

	v6, v4 := leases[0], leases[1]
	t.expect(v4.Address.Masked() == netip.MustParsePrefix("10.1.0.0/28"),
		"second address: got %s, want one of 10.1.0.0/28 with its prefix length", v4.Address)
	t.expect(v6.Address.Masked() == netip.MustParsePrefix("fd00::/64"),
		"first address: got %s, want one of fd00::/64 with its prefix length", v6.Address)
	t.expect(v4.Gateway == addr("10.1.0.14") && v6.Gateway == addr("fd00::1"),
		"gateways: got %s and %s, want 10.1.0.14 and fd00::1", v4.Gateway, v6.Gateway)
	t.expect(v4.Owner == owner("a") && v6.Owner == owner("a"), "owners: got %s and %s, want a/eth0", v4.Owner, v6.Owner)
}

func checkAddOthers(t allocatorTrial) {
	seen := map[netip.Addr]string{}
	for _, id := range []string{"a", "b", "c", "d", "e"} {
		for _, address := range t.allocate(owner(id)) {
			t.expect(seen[address] == "", "%s was given to %s and to %s", address, seen[address], id)
			seen[address] = id
		}
	}
}

func checkAddAgain(t allocatorTrial) {
	first := t.allocate(owner("a"))
	t.allocate(owner("b"))
	t.note(same("second Allocate", t.allocate(owner("a")), first))
	t.has(owner("a"), first...)
}

func checkAddInterfaces(t allocatorTrial) {
	net1 := ipam.Owner{ContainerID: "a", IfName: "net1"}
	first := t.allocate(owner("a"))
	second := t.allocate(net1)
	t.has(owner("a"), first...)
	t.has(net1, second...)
	t.expect(!slices.Equal(first, second), "both interfaces of a got %v", first)

	t.release(owner("a"))
	t.has(net1, second...)
}

func checkAddInvalid(t allocatorTrial) {
	for _, o := range []ipam.Owner{
		{}, {ContainerID: "a"}, {IfName: "eth0"},
		{ContainerID: "a\nb", IfName: "eth0"}, {ContainerID: "a", IfName: "eth 0"},
	} {
		_, err := t.attempt(o)
		t.note(failsWith(fmt.Sprintf("Allocate for %q/%q", o.ContainerID, o.IfName), err, ipam.ErrInvalidOwner))
	}
}

func checkAddAll(t allocatorTrial) {
	var got []netip.Addr
	for n := 0; !t.failed(); n++ {
		o := owner(fmt.Sprint("a", n))
		leases, err := t.attempt(o)
		if errors.Is(err, ipam.ErrExhausted) {
			break
		}
		t.allocated(o, err)
		t.expect(err == nil && n < 100, "got %d addresses and no exhaustion", len(got))
		got = append(got, addressesOf(leases)...)
	}

	slices.SortFunc(got, netip.Addr.Compare)
	want := addrs("10.1.0.3", "10.1.0.6", "10.1.0.9", "10.1.0.16", "10.1.0.32", "10.1.0.33", "10.1.0.34")
	t.note(same("all addresses that are handed out", got, want))
}

func checkAddExhausted(t allocatorTrial) {
	t.fill()
	_, err := t.attempt(owner("d"))
	t.note(failsWith("Allocate from an exhausted set", err, ipam.ErrExhausted))

	var full *ipam.ExhaustedError
	t.expect(errors.As(err, &full) && full.Set == 1 && full.Size == 3,
		"the error is %v, want the counts of set 1, which has 3 addresses", err)
}

func checkAddGivesBack(t allocatorTrial) {
	t.fill()
	for n := 0; n < 300 && !t.failed(); n++ { // more than the first set has
		_, err := t.attempt(owner("d"))
		t.expect(err != nil, "an exhausted set gave an address")
		t.has(owner("d"))
	}

	t.release(owner("b"))
	t.allocate(owner("d"))
}

func checkAddCancelled(t allocatorTrial) {
	done, cancel := context.WithCancel(t.ctx)
	cancel()

	leases, err := t.allocator.Allocate(done, owner("a"), ipam.Options{})
	t.expect(err == nil || len(leases) == 0, "got an error and leases: %v", leases)
	t.has(owner("a"), addressesOf(leases)...)
}

// checkAddAtOnce makes concurrent calls for more owners than there are addresses.
func checkAddAtOnce(t allocatorTrial) {
	got := make([][]netip.Addr, 12)
	runAtOnce(len(got), func(i int) {
		o := owner(fmt.Sprint("once", i))
		leases, err := t.attempt(o)
		if !errors.Is(err, ipam.ErrExhausted) {
			t.allocated(o, err)
			got[i] = addressesOf(leases)
		}
	})

	all := slices.Concat(got...)
	t.expect(distinct(got), "addresses were given twice: %v", all)
	t.expect(len(all) == 6, "%d addresses were given, want 3 of each set", len(all))
}

func checkFresh(t allocatorTrial) {
	first := t.lease(owner("a"))
	again := t.lease(owner("a"))
	leases := t.leases(owner("a"))

	fresh := func(l ipam.Lease) bool { return l.Fresh }
	stale := func(l ipam.Lease) bool { return !l.Fresh }
	t.expect(!slices.ContainsFunc(first, stale), "the leases of the first Allocate are not all fresh: %v", first)
	t.expect(!slices.ContainsFunc(again, fresh), "leases of the second Allocate are fresh: %v", again)
	t.expect(!slices.ContainsFunc(leases, fresh), "Leases returned leases marked as fresh: %v", leases)
}

// checkUndo repeats Undo so often that remaining addresses would exhaust the ranges.
func checkUndo(t allocatorTrial) {
	for n := 0; n < 20 && !t.failed(); n++ {
		o := owner(fmt.Sprint("undone", n))
		leases := t.lease(o)
		t.undo(leases)
		t.has(o)
		t.undo(leases)
	}
}

func checkUndoOthers(t allocatorTrial) {
	leases := t.lease(owner("a"))
	t.undo(leases)
	if t.failed() {
		return
	}

	held := t.allocate(owner("b"), leases[0].Address.Addr().String())
	t.undo(leases)
	t.has(owner("b"), held...)
}

func checkUndoNothing(t allocatorTrial) {
	held := t.allocate(owner("a"))
	t.undo(t.lease(owner("a")))
	t.undo(nil)
	t.has(owner("a"), held...)
}

func checkRequested(t allocatorTrial) {
	got := t.allocate(owner("a"), "fd00::77", "10.1.0.9")
	t.note(same("Allocate", got, addrs("10.1.0.9", "fd00::77")))
	t.has(owner("a"), got...)
}

func checkRequestedMapped(t allocatorTrial) {
	got := t.allocate(owner("a"), "::ffff:10.1.0.9", "10.1.0.9")
	if !t.failed() {
		t.expect(got[0] == addr("10.1.0.9"), "first address: got %s, want 10.1.0.9", got[0])
	}
}

func checkRequestedAgain(t allocatorTrial) {
	first := t.allocate(owner("a"), "10.1.0.9")
	t.note(same("second Allocate", t.allocate(owner("a"), "10.1.0.9"), first))
	t.note(same("Allocate without a request", t.allocate(owner("a")), first))
}

func checkRequestedTaken(t allocatorTrial) {
	held := t.allocate(owner("a"), "10.1.0.9")
	t.refuses("a request for a taken address", ipam.ErrTaken, owner("b"), "fd00::9", "10.1.0.9")
	t.has(owner("a"), held...)
	t.has(owner("b"))
}

func checkRequestedNever(t allocatorTrial) {
	never := []string{"10.1.0.0", "10.1.0.255", "10.1.0.1", "10.1.0.8", "10.1.0.15", "10.2.0.5", "fd00::5"}
	for _, text := range never {
		t.refuses("a request for "+text, ipam.ErrNotAllocatable, owner("a"), text)
		t.has(owner("a"))
	}
}

func checkRequestedZone(t allocatorTrial) {
	t.refuses("a request for fd00::9%eth0", ipam.ErrNotAllocatable, owner("a"), "fd00::9%eth0")
	t.has(owner("a"))
}

func checkRequestedTwo(t allocatorTrial) {
	t.refuses("two requests for one set", ipam.ErrNotAllocatable, owner("a"), "10.1.0.8", "10.1.0.9")
	t.has(owner("a"))
}

func checkRequestedOther(t allocatorTrial) {
	held := t.allocate(owner("a"), "10.1.0.9", "fd00::9")
	t.refuses("a request for another address", ipam.ErrHeld, owner("a"), "fd00::10")
	t.has(owner("a"), held...)
}

// checkDel repeats Release so often that remaining addresses would exhaust the ranges.
func checkDel(t allocatorTrial) {
	for n := 0; n < 20 && !t.failed(); n++ {
		o := owner(fmt.Sprint("a", n))
		t.allocate(o)
		t.release(o)
		t.has(o)
	}
}

func checkDelUnknown(t allocatorTrial) {
	t.allocate(owner("a"))
	t.release(owner("a"))
	t.release(owner("a"))
	t.release(owner("never seen"))
}

func checkDelOthers(t allocatorTrial) {
	for _, o := range [][2]ipam.Owner{{owner("a"), owner("aa")}, {longOwner("a"), longOwner("b")}} {
		t.allocate(o[0])
		held := t.allocate(o[1])
		t.release(o[0])
		t.has(o[1], held...)
	}
}

func checkLeases(t allocatorTrial) {
	want := t.lease(owner("a"))
	got := t.leases(owner("a"))

	slices.SortFunc(want, func(a, b ipam.Lease) int { return a.Address.Addr().Compare(b.Address.Addr()) })
	for i := range want {
		want[i].Fresh = false // set only by Allocate
	}
	t.note(same("Leases", got, want))
}

func checkRetain(t allocatorTrial) {
	net1 := ipam.Owner{ContainerID: "a", IfName: "net1"}
	held := t.allocate(owner("a"))
	t.allocate(owner("b"))
	t.allocate(net1)

	t.retain(owner("a"), owner("unknown"))
	t.has(owner("a"), held...)
	t.has(owner("b"))
	t.has(net1)
}

func checkRetainNone(t allocatorTrial) {
	t.allocate(owner("a"))
	t.allocate(owner("b"))
	t.retain()
	t.has(owner("a"))
	t.has(owner("b"))
}

func checkRetainNetwork(t allocatorTrial) {
	_, err := t.allocator.Allocate(t.ctx, owner("a"), ipam.Options{Network: "blue"})
	t.allocated(owner("a"), err)
	red, err := t.allocator.Allocate(t.ctx, owner("b"), ipam.Options{Network: "red"})
	t.allocated(owner("b"), err)

	err = t.allocator.Retain(t.ctx, "blue", []ipam.Owner{owner("unknown")})
	t.has(owner("b"), addressesOf(red)...)
	if !errors.Is(err, errors.ErrUnsupported) {
		t.note(err)
		t.has(owner("a"))
	}
}

func checkStatusFree(t allocatorTrial) {
	t.ready()
	for _, id := range []string{"a", "b"} {
		t.allocate(owner(id))
		t.ready()
	}
}

func checkStatusExhausted(t allocatorTrial) {
	t.fill()
	t.note(failsWith("Status of an exhausted set", t.allocator.Status(t.ctx), ipam.ErrExhausted))
	t.release(owner("a"))
	t.ready()
}

func checkUsage(t allocatorTrial) {
	t.allocate(owner("a"), "10.1.0.6")
	t.allocate(owner("b"), "10.1.0.33")

	u, err := t.allocator.Usage(t.ctx)
	t.note(err, expect(len(u.Sets) == 1, "Usage has %d sets, want 1", len(u.Sets)))
	if t.failed() {
		return
	}

	var got []ipam.Figures
	for _, r := range u.Sets[0].Ranges {
		got = append(got, r.Figures)
	}
	want := []ipam.Figures{{Size: 2, Used: 1}, {Size: 1}, {Size: 1}, {Size: 3, Used: 1}}
	t.note(same("Usage of the ranges", got, want))

	sum := u.Sets[0].Figures
	t.expect(sum == ipam.Figures{Size: 7, Used: 2}, "Usage of the set: got %s, want 2 of 7 used", sum)
	t.expect(len(u.Outside) == 0, "Usage has leases outside the ranges: %v", u.Outside)
}

func checkUsageReads(t allocatorTrial) {
	held := t.allocate(owner("a"))
	_, err := t.allocator.Usage(t.ctx)
	t.note(err)
	t.ready()
	t.has(owner("a"), held...)
}
