package ipamtest

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/ipam"
)

func ownerRules() []allocatorRule {
	return []allocatorRule{
		{"del/frees every lease", small(), checkDel},
		{"del/of an owner without leases is nil", dual(), checkDelUnknown},
		{"del/keeps the leases of other owners", dual(), checkDelOthers},
		{"leases/by ascending address, with their subnets", dual(), checkLeases},
		{"leases/of an owner without any is not an error", dual(), func(ctx context.Context, a ipam.Allocator) error {
			return has(ctx, a, owner("a"))
		}},
		{"gc/keeps valid leases and frees the rest", dual(), checkRetain},
		{"gc/an empty list frees everything", dual(), checkRetainNone},
	}
}

// checkDel repeats Release so often that remaining addresses would exhaust the ranges.
func checkDel(ctx context.Context, a ipam.Allocator) error {
	for n := range 20 {
		o := owner(fmt.Sprint("a", n))
		if _, err := allocate(ctx, a, o); err != nil {
			return err
		}
		if err := a.Release(ctx, o); err != nil {
			return err
		}
		if err := has(ctx, a, o); err != nil {
			return err
		}
	}
	return nil
}

func checkDelUnknown(ctx context.Context, a ipam.Allocator) error {
	_, err := allocate(ctx, a, owner("a"))
	if err != nil {
		return err
	}
	if err := a.Release(ctx, owner("a")); err != nil {
		return err
	}
	if err := a.Release(ctx, owner("a")); err != nil {
		return err
	}
	return a.Release(ctx, owner("never seen"))
}

func checkDelOthers(ctx context.Context, a ipam.Allocator) error {
	_, err := allocate(ctx, a, owner("a"))
	held, errOther := allocate(ctx, a, owner("aa"))
	if err := errors.Join(err, errOther); err != nil {
		return err
	}
	if err := a.Release(ctx, owner("a")); err != nil {
		return err
	}
	return has(ctx, a, owner("aa"), held...)
}

func checkLeases(ctx context.Context, a ipam.Allocator) error {
	want, err := a.Allocate(ctx, owner("a"), ipam.Options{})
	got, errLeases := a.Leases(ctx, owner("a"))
	slices.SortFunc(want, func(a, b ipam.Lease) int { return a.Address.Addr().Compare(b.Address.Addr()) })
	for i := range want {
		want[i].Fresh = false // set only by Allocate
	}
	return errors.Join(err, errLeases, same("Leases", got, want))
}

func checkRetain(ctx context.Context, a ipam.Allocator) error {
	held, err := allocate(ctx, a, owner("a"))
	_, errB := allocate(ctx, a, owner("b"))
	net1 := ipam.Owner{ContainerID: "a", IfName: "net1"}
	_, errNet1 := allocate(ctx, a, net1)
	if err := errors.Join(err, errB, errNet1); err != nil {
		return err
	}
	if err := a.Retain(ctx, []ipam.Owner{owner("a"), owner("unknown")}); err != nil {
		return err
	}
	return errors.Join(has(ctx, a, owner("a"), held...), has(ctx, a, owner("b")), has(ctx, a, net1))
}

func checkRetainNone(ctx context.Context, a ipam.Allocator) error {
	_, err := allocate(ctx, a, owner("a"))
	_, errB := allocate(ctx, a, owner("b"))
	if err := errors.Join(err, errB); err != nil {
		return err
	}
	if err := a.Retain(ctx, nil); err != nil {
		return err
	}
	return errors.Join(has(ctx, a, owner("a")), has(ctx, a, owner("b")))
}

func figureRules() []allocatorRule {
	return []allocatorRule{
		{"status/nil while every set has an address", small(), checkStatusFree},
		{"status/exhausted before an ADD fails", small(), checkStatusExhausted},
		{"usage/counts by set and range", everyKind(), checkUsage},
		{"usage/changes nothing", dual(), checkUsageReads},
	}
}

func checkStatusFree(ctx context.Context, a ipam.Allocator) error {
	errs := []error{a.Status(ctx)}
	for _, id := range []string{"a", "b"} {
		_, err := allocate(ctx, a, owner(id))
		errs = append(errs, err, a.Status(ctx))
	}
	return errors.Join(errs...)
}

func checkStatusExhausted(ctx context.Context, a ipam.Allocator) error {
	if err := fill(ctx, a); err != nil {
		return err
	}
	err := failsWith("Status of an exhausted set", a.Status(ctx), ipam.ErrExhausted)
	if err != nil {
		return err
	}
	if err := a.Release(ctx, owner("a")); err != nil {
		return err
	}
	return a.Status(ctx)
}

func checkUsage(ctx context.Context, a ipam.Allocator) error {
	_, err := allocate(ctx, a, owner("a"), "10.1.0.6")
	_, errB := allocate(ctx, a, owner("b"), "10.1.0.33")
	u, errUsage := a.Usage(ctx)
	if err := errors.Join(err, errB, errUsage, expect(len(u.Sets) == 1, "Usage has %d sets, want 1",
		len(u.Sets))); err != nil {
		return err
	}
	var got []ipam.Figures
	for _, r := range u.Sets[0].Ranges {
		got = append(got, r.Figures)
	}
	want := []ipam.Figures{{Size: 2, Used: 1}, {Size: 1}, {Size: 1}, {Size: 3, Used: 1}}
	return errors.Join(same("Usage of the ranges", got, want),
		expect(u.Sets[0].Figures == ipam.Figures{Size: 7, Used: 2},
			"Usage of the set: got %s, want 2 of 7 used", u.Sets[0].Figures),
		expect(len(u.Outside) == 0, "Usage has leases outside the ranges: %v", u.Outside))
}

func checkUsageReads(ctx context.Context, a ipam.Allocator) error {
	held, err := allocate(ctx, a, owner("a"))
	_, errUsage := a.Usage(ctx)
	if err := errors.Join(err, errUsage); err != nil {
		return err
	}
	if err := a.Status(ctx); err != nil {
		return err
	}
	return has(ctx, a, owner("a"), held...)
}
