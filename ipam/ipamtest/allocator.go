package ipamtest

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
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

// allocatorRule is one rule of the contract. check gets an allocator of its own, over these
// range sets.
type allocatorRule struct {
	name  string
	sets  []ipam.RangeSet
	check func(ctx context.Context, a ipam.Allocator) error
}

func allocatorRules() []allocatorRule {
	return slices.Concat(addRules(), requestRules(), ownerRules(), figureRules())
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

// small returns range sets that are exhausted after 3 owners: the second set has 10.2.0.2 to
// 10.2.0.4.
func small() []ipam.RangeSet {
	return []ipam.RangeSet{set("10.1.0.0/24"), {{Subnet: netip.MustParsePrefix("10.2.0.0/24"), End: addr("10.2.0.4")}}}
}

func addRules() []allocatorRule {
	return []allocatorRule{
		{"add/one address of every set, in their order", dual(), checkAdd},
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
	}
}

func allocate(ctx context.Context, a ipam.Allocator, o ipam.Owner, requested ...string) ([]netip.Addr, error) {
	var opts ipam.Options
	for _, text := range requested {
		opts.Requested = append(opts.Requested, addr(text))
	}
	leases, err := a.Allocate(ctx, o, opts)
	if err != nil {
		return nil, fmt.Errorf("Allocate for %s: %w", o, err)
	}
	return addressesOf(leases), nil
}

// has checks the addresses that an owner holds.
func has(ctx context.Context, a ipam.Allocator, o ipam.Owner, want ...netip.Addr) error {
	leases, err := a.Leases(ctx, o)
	return errors.Join(err, same("Leases of "+o.String(), addressesOf(leases), want))
}

func checkAdd(ctx context.Context, a ipam.Allocator) error {
	leases, err := a.Allocate(ctx, owner("a"), ipam.Options{})
	if err != nil || len(leases) != 2 {
		return errors.Join(err, fmt.Errorf("got the leases %v, want one of each set", leases))
	}
	v4, v6 := leases[0], leases[1]
	return errors.Join(
		expect(v4.Address.Masked() == netip.MustParsePrefix("10.1.0.0/28"),
			"first address: got %s, want one of 10.1.0.0/28 with its prefix length", v4.Address),
		expect(v6.Address.Masked() == netip.MustParsePrefix("fd00::/64"),
			"second address: got %s, want one of fd00::/64 with its prefix length", v6.Address),
		expect(v4.Gateway == addr("10.1.0.1") && v6.Gateway == addr("fd00::1"),
			"gateways: got %s and %s, want 10.1.0.1 and fd00::1", v4.Gateway, v6.Gateway),
		expect(v4.Owner == owner("a") && v6.Owner == owner("a"), "owners: got %s and %s, want a/eth0", v4.Owner, v6.Owner))
}

func checkAddOthers(ctx context.Context, a ipam.Allocator) error {
	seen := map[netip.Addr]string{}
	for _, id := range []string{"a", "b", "c", "d", "e"} {
		got, err := allocate(ctx, a, owner(id))
		if err != nil {
			return err
		}
		for _, address := range got {
			if other, ok := seen[address]; ok {
				return fmt.Errorf("%s was given to %s and to %s", address, other, id)
			}
			seen[address] = id
		}
	}
	return nil
}

func checkAddAgain(ctx context.Context, a ipam.Allocator) error {
	first, err := allocate(ctx, a, owner("a"))
	_, errOther := allocate(ctx, a, owner("b"))
	again, errAgain := allocate(ctx, a, owner("a"))
	if err := errors.Join(err, errOther, errAgain); err != nil {
		return err
	}
	return errors.Join(same("second Allocate", again, first), has(ctx, a, owner("a"), first...))
}

func checkAddInterfaces(ctx context.Context, a ipam.Allocator) error {
	net1 := ipam.Owner{ContainerID: "a", IfName: "net1"}
	first, err := allocate(ctx, a, owner("a"))
	second, errSecond := allocate(ctx, a, net1)
	if err := errors.Join(err, errSecond); err != nil {
		return err
	}
	if err := errors.Join(
		has(ctx, a, owner("a"), first...),
		has(ctx, a, net1, second...),
		expect(!slices.Equal(first, second), "both interfaces of a got %v", first),
	); err != nil {
		return err
	}
	if err := a.Release(ctx, owner("a")); err != nil {
		return err
	}
	return has(ctx, a, net1, second...)
}

func checkAddInvalid(ctx context.Context, a ipam.Allocator) error {
	var errs []error
	for _, o := range []ipam.Owner{
		{}, {ContainerID: "a"}, {IfName: "eth0"}, {ContainerID: "a\nb", IfName: "eth0"}, {ContainerID: "a", IfName: "eth 0"},
	} {
		_, err := a.Allocate(ctx, o, ipam.Options{})
		errs = append(errs, failsWith(fmt.Sprintf("Allocate for %q/%q", o.ContainerID, o.IfName), err, ipam.ErrInvalidOwner))
	}
	return errors.Join(errs...)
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

func checkAddAll(ctx context.Context, a ipam.Allocator) error {
	var got []netip.Addr
	for n := 0; ; n++ {
		address, err := allocate(ctx, a, owner(fmt.Sprint("a", n)))
		if errors.Is(err, ipam.ErrExhausted) {
			break
		}
		if err != nil || n == 100 {
			return errors.Join(err, fmt.Errorf("got %d addresses and no exhaustion", len(got)))
		}
		got = append(got, address...)
	}
	slices.SortFunc(got, netip.Addr.Compare)
	var want []netip.Addr
	for _, text := range []string{"10.1.0.3", "10.1.0.6", "10.1.0.9", "10.1.0.16", "10.1.0.32", "10.1.0.33", "10.1.0.34"} {
		want = append(want, addr(text))
	}
	return same("all addresses that are handed out", got, want)
}

// fill exhausts the second set of small.
func fill(ctx context.Context, a ipam.Allocator) error {
	var errs []error
	for _, id := range []string{"a", "b", "c"} {
		_, err := allocate(ctx, a, owner(id))
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func checkAddExhausted(ctx context.Context, a ipam.Allocator) error {
	if err := fill(ctx, a); err != nil {
		return err
	}
	_, err := a.Allocate(ctx, owner("d"), ipam.Options{})
	if err := failsWith("Allocate from an exhausted set", err, ipam.ErrExhausted); err != nil {
		return err
	}
	var full *ipam.ExhaustedError
	return expect(errors.As(err, &full) && full.Set == 1 && full.Size == 3,
		"the error is %v, want the figures of set 1, which has 3 addresses", err)
}

func checkAddGivesBack(ctx context.Context, a ipam.Allocator) error {
	if err := fill(ctx, a); err != nil {
		return err
	}
	for range 300 { // more than the first set has
		if _, err := a.Allocate(ctx, owner("d"), ipam.Options{}); err == nil {
			return errors.New("an exhausted set gave an address")
		}
		if err := has(ctx, a, owner("d")); err != nil {
			return err
		}
	}
	if err := a.Release(ctx, owner("b")); err != nil {
		return err
	}
	_, err := allocate(ctx, a, owner("d"))
	return err
}

func checkAddCancelled(ctx context.Context, a ipam.Allocator) error {
	done, cancel := context.WithCancel(ctx)
	cancel()
	leases, err := a.Allocate(done, owner("a"), ipam.Options{})
	return errors.Join(expect(err == nil || len(leases) == 0, "got an error and leases: %v", leases),
		has(ctx, a, owner("a"), addressesOf(leases)...))
}

// checkAddAtOnce makes concurrent calls for more owners than there are addresses.
func checkAddAtOnce(ctx context.Context, a ipam.Allocator) error {
	const n = 12
	got := make([][]netip.Addr, n)
	err := runAtOnce(n, func(i int) error {
		addresses, err := allocate(ctx, a, owner(fmt.Sprint("once", i)))
		got[i] = addresses
		if errors.Is(err, ipam.ErrExhausted) {
			return nil
		}
		return err
	})
	all := slices.Concat(got...)
	slices.SortFunc(all, netip.Addr.Compare)
	return errors.Join(err, expect(len(slices.Compact(slices.Clone(all))) == len(all),
		"addresses were given twice: %v", all),
		expect(len(all) == 6, "%d addresses were given, want 3 of each set", len(all)))
}

func isFresh(l ipam.Lease) bool { return l.Fresh }

func checkFresh(ctx context.Context, a ipam.Allocator) error {
	first, err := a.Allocate(ctx, owner("a"), ipam.Options{})
	again, errAgain := a.Allocate(ctx, owner("a"), ipam.Options{})
	leases, errLeases := a.Leases(ctx, owner("a"))
	stale := func(l ipam.Lease) bool { return !l.Fresh }
	return errors.Join(err, errAgain, errLeases,
		expect(!slices.ContainsFunc(first, stale), "the leases of the first Allocate are not all fresh: %v", first),
		expect(!slices.ContainsFunc(again, isFresh), "leases of the second Allocate are fresh: %v", again),
		expect(!slices.ContainsFunc(leases, isFresh), "leases of Leases are fresh: %v", leases))
}

// checkUndo repeats Undo so often that remaining addresses would exhaust the ranges.
func checkUndo(ctx context.Context, a ipam.Allocator) error {
	for n := range 20 {
		o := owner(fmt.Sprint("undone", n))
		leases, err := a.Allocate(ctx, o, ipam.Options{})
		if err != nil {
			return fmt.Errorf("Allocate for %s: %w", o, err)
		}
		if err := a.Undo(ctx, leases); err != nil {
			return err
		}
		if err := has(ctx, a, o); err != nil {
			return err
		}
		if err := a.Undo(ctx, leases); err != nil {
			return err
		}
	}
	return nil
}

func checkUndoOthers(ctx context.Context, a ipam.Allocator) error {
	leases, err := a.Allocate(ctx, owner("a"), ipam.Options{})
	if err := errors.Join(err, a.Undo(ctx, leases)); err != nil {
		return err
	}
	held, err := a.Allocate(ctx, owner("b"), ipam.Options{Requested: addressesOf(leases)[:1]})
	if err != nil {
		return err
	}
	if err := a.Undo(ctx, leases); err != nil {
		return err
	}
	return has(ctx, a, owner("b"), addressesOf(held)...)
}

func checkUndoNothing(ctx context.Context, a ipam.Allocator) error {
	held, err := allocate(ctx, a, owner("a"))
	again, errAgain := a.Allocate(ctx, owner("a"), ipam.Options{})
	if err := errors.Join(err, errAgain); err != nil {
		return err
	}
	if err := a.Undo(ctx, again); err != nil {
		return err
	}
	if err := a.Undo(ctx, nil); err != nil {
		return err
	}
	return has(ctx, a, owner("a"), held...)
}
