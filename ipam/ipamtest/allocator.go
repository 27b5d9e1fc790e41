package ipamtest

import (
	"context"
	"fmt"
	"net/netip"
	"testing"

	"github.com/cnikit/cnikit/ipam"
)

// Allocator checks that an allocator meets the contract of [ipam.Allocator], in a subtest for
// each rule. fresh returns a new allocator over sets without leases and quarantine, which
// returns the same leases to an owner that asks again. fresh may stop the test and register
// cleanups.
func Allocator(t *testing.T, fresh func(t *testing.T, sets ...ipam.RangeSet) ipam.Allocator) {
	t.Helper()
	for _, r := range allocatorRules() {
		t.Run(r.name, func(t *testing.T) {
			if err := r.check(t.Context(), fresh(t, r.sets...)); err != nil {
				t.Error(err)
			}
		})
	}
}

// allocatorRule is one rule of the contract. It gets an allocator of its own, over these range sets.
type allocatorRule struct {
	name  string
	sets  []ipam.RangeSet
	steps func(allocatorTrial)
}

func (r allocatorRule) check(ctx context.Context, a ipam.Allocator) error {
	return try(ctx, func(t *trial) { r.steps(allocatorTrial{t, a}) })
}

func allocatorRules() []allocatorRule {
	return []allocatorRule{
		{"add/one address of every set, in their order", reversed(), checkAdd},
		{"add/no address twice", dual(), checkAddOthers},
		{"add/the same owner gets the same leases", dual(), checkAddAgain},
		{"add/interfaces of a container are owners of their own", dual(), checkAddInterfaces},
		{"add/an owner that cannot be recorded is refused", dual(), checkAddInvalid},
		{"add/every address of the ranges, and no other", everyKind(), checkAddAll},
		{"add/exhausted names the set", small(), checkAddExhausted},
		{"add/a failed call frees its addresses", small(), checkAddGivesBack},
		{"add/a cancelled call leaves nothing that it does not report", dual(), checkAddCancelled},
		{"add/many at once", small(), checkAddAtOnce},
		{"add/marks fresh leases", dual(), checkFresh},
		{"undo/frees the leases of the call", small(), checkUndo},
		{"undo/keeps the owner's earlier leases", dual(), checkUndoNothing},
		{"undo/keeps an address that has a new owner", dual(), checkUndoOthers},

		{"requested/the owner gets the address", dual(), checkRequested},
		{"requested/in IPv6 notation, and twice", dual(), checkRequestedMapped},
		{"requested/again", dual(), checkRequestedAgain},
		{"requested/taken is refused", dual(), checkRequestedTaken},
		{"requested/an address that is never handed out is refused", requestable(), checkRequestedNever},
		{"requested/with a zone is refused", dual(), checkRequestedZone},
		{"requested/two addresses of one set are refused", dual(), checkRequestedTwo},
		{"requested/another one than the owner has is refused, and costs nothing", dual(), checkRequestedOther},

		{"del/frees every lease", small(), checkDel},
		{"del/of an owner without leases is nil", dual(), checkDelUnknown},
		{"del/keeps the leases of other owners", dual(), checkDelOthers},
		{"leases/by ascending address, with their subnets", reversed(), checkLeases},
		{"leases/of an owner without any is not an error", dual(), func(t allocatorTrial) { t.has(owner("a")) }},
		{"gc/keeps valid leases and frees the rest", dual(), checkRetain},
		{"gc/an empty list frees everything", dual(), checkRetainNone},
		{"gc/keeps the leases of another network", dual(), checkRetainNetwork},

		{"status/nil while every set has an address", small(), checkStatusFree},
		{"status/exhausted before an ADD fails", small(), checkStatusExhausted},
		{"usage/counts by set and range", everyKind(), checkUsage},
		{"usage/changes nothing", dual(), checkUsageReads},
	}
}

// set returns a range set of whole subnets.
func set(subnets ...string) (s ipam.RangeSet) {
	for _, subnet := range subnets {
		s = append(s, ipam.Range{Subnet: netip.MustParsePrefix(subnet)})
	}
	return s
}

// dual returns range sets for 13 owners.
func dual() []ipam.RangeSet {
	return []ipam.RangeSet{set("10.1.0.0/28"), set("fd00::/64")}
}

// reversed returns range sets in descending order, with an IPv4 gateway that is not the default.
func reversed() []ipam.RangeSet {
	sets := dual()
	sets[0][0].Gateway = addr("10.1.0.14")
	return []ipam.RangeSet{sets[1], sets[0]}
}

// small returns range sets that are exhausted after 3 owners: the second set has 10.2.0.2 to
// 10.2.0.4.
func small() []ipam.RangeSet {
	return []ipam.RangeSet{set("10.1.0.0/24"), {{Subnet: netip.MustParsePrefix("10.2.0.0/24"), End: addr("10.2.0.4")}}}
}

// everyKind returns a set with every kind of unassignable address, and with pairs and single
// addresses, in which only the gateway is unassignable.
func everyKind() []ipam.RangeSet {
	return []ipam.RangeSet{{
		{
			Subnet: netip.MustParsePrefix("10.1.0.0/29"), Start: addr("10.1.0.0"), End: addr("10.1.0.7"),
			Exclude: []netip.Prefix{netip.MustParsePrefix("10.1.0.4/31")},
		},
		{Subnet: netip.MustParsePrefix("10.1.0.8/31")},
		{Subnet: netip.MustParsePrefix("10.1.0.16/32")},
		{
			Subnet: netip.MustParsePrefix("10.1.0.0/24"), Start: addr("10.1.0.32"),
			End: addr("10.1.0.34"), Gateway: addr("10.1.0.2"),
		},
	}}
}

// requestable returns a set with one address of each kind that cannot be requested: .0,
// .255, .1, .8 to .15.
func requestable() []ipam.RangeSet {
	return []ipam.RangeSet{{{
		Subnet: netip.MustParsePrefix("10.1.0.0/24"), Start: addr("10.1.0.0"), End: addr("10.1.0.255"),
		Exclude: []netip.Prefix{netip.MustParsePrefix("10.1.0.8/29")},
	}}}
}

// An allocatorTrial has the steps of the rules for an allocator.
type allocatorTrial struct {
	*trial
	allocator ipam.Allocator
}

// attempt is an Allocate that may fail.
func (t allocatorTrial) attempt(o ipam.Owner, requested ...string) ([]ipam.Lease, error) {
	return t.allocator.Allocate(t.ctx, o, ipam.Options{Requested: addrs(requested...)})
}

// lease is an Allocate that must succeed.
func (t allocatorTrial) lease(o ipam.Owner, requested ...string) []ipam.Lease {
	leases, err := t.attempt(o, requested...)
	t.allocated(o, err)
	t.expect(err != nil || len(leases) > 0, "Allocate for %s returned neither leases nor an error", o)
	return leases
}

func (t allocatorTrial) allocated(o ipam.Owner, err error) {
	t.expect(err == nil, "Allocate for %s: %w", o, err)
}

func (t allocatorTrial) allocate(o ipam.Owner, requested ...string) []netip.Addr {
	return addressesOf(t.lease(o, requested...))
}

// refuses checks the error of an Allocate with requests.
func (t allocatorTrial) refuses(what string, want error, o ipam.Owner, requested ...string) {
	_, err := t.attempt(o, requested...)
	t.note(failsWith("Allocate with "+what, err, want))
}

// fill exhausts the second set of small.
func (t allocatorTrial) fill() {
	for _, id := range []string{"a", "b", "c"} {
		t.allocate(owner(id))
	}
}

func (t allocatorTrial) leases(o ipam.Owner) []ipam.Lease {
	leases, err := t.allocator.Leases(t.ctx, "", o)
	t.note(err)
	return leases
}

// has checks the addresses that an owner holds.
func (t allocatorTrial) has(o ipam.Owner, want ...netip.Addr) {
	t.note(same(fmt.Sprint("Leases of ", o), addressesOf(t.leases(o)), want))
}

func (t allocatorTrial) undo(leases []ipam.Lease)   { t.note(t.allocator.Undo(t.ctx, leases)) }
func (t allocatorTrial) release(o ipam.Owner)       { t.note(t.allocator.Release(t.ctx, "", o)) }
func (t allocatorTrial) retain(valid ...ipam.Owner) { t.note(t.allocator.Retain(t.ctx, "", valid)) }
func (t allocatorTrial) ready()                     { t.note(t.allocator.Status(t.ctx)) }
