package ipam

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/inet"
)

// Usage is the use of an allocator's range sets at one moment.
type Usage struct {
	Sets []SetUsage
	// Outside are the leases, by ascending address, outside of all ranges, on a gateway or in an
	// exclusion: the configuration has changed, or another program reserved them. They are kept
	// until their owners are released.
	Outside []Lease
}

// SetUsage is the use of one range set: the sums of its ranges.
type SetUsage struct {
	Figures
	Ranges []RangeUsage
}

// RangeUsage is the use of one range.
type RangeUsage struct {
	Figures
	Range Range
}

// Figures count addresses, each up to math.MaxUint64.
type Figures struct {
	Size    uint64 // allocatable
	Used    uint64 // of these, reserved
	Resting uint64 // of these, released and in quarantine
}

// Free returns the number of available addresses. It is a lower bound when Size is
// math.MaxUint64, which stands for larger sizes, too.
func (f Figures) Free() uint64 {
	return f.Size - min(f.Size, addSize(f.Used, f.Resting))
}

// String renders "12 of 253 used, 3 resting".
func (f Figures) String() string {
	size := fmt.Sprint(f.Size)
	if f.Size == math.MaxUint64 {
		size = "at least 2^64-1"
	}
	text := fmt.Sprintf("%d of %s used", f.Used, size)
	if f.Resting > 0 {
		text += fmt.Sprintf(", %d resting", f.Resting)
	}
	return text
}

func (f Figures) plus(o Figures) Figures {
	return Figures{Size: addSize(f.Size, o.Size), Used: addSize(f.Used, o.Used), Resting: addSize(f.Resting, o.Resting)}
}

// String renders a line for each range and for each lease outside.
func (u Usage) String() string {
	var b strings.Builder
	for i, s := range u.Sets {
		for _, r := range s.Ranges {
			fmt.Fprintf(&b, "set %d: %s: %s\n", i, r.Range, r.Figures)
		}
	}
	for _, l := range u.Outside {
		fmt.Fprintf(&b, "outside: %s\n", l)
	}
	return b.String()
}

// Usage implements [Allocator]. It reads single leases only if some are outside of the ranges.
// Unreadable leases there have a zero Owner.
func (p *Pool) Usage(ctx context.Context) (Usage, error) {
	var u Usage
	err := p.store.View(ctx, func(tx ReadTx) error {
		for n, s := range p.spaces {
			var set SetUsage
			for i, r := range s.RangeSet {
				f, _, err := countUsage(tx, s.segments[i], p.quarantineStart())
				if err != nil {
					return fmt.Errorf("count leases of range set %d: %w", n, err)
				}
				set.Ranges = append(set.Ranges, RangeUsage{Figures: f, Range: r})
				set.Figures = set.plus(f)
			}
			u.Sets = append(u.Sets, set)
		}

		more, err := anyOutside(tx, u.Sets)
		if err != nil || !more {
			return err
		}
		u.Outside, err = p.outside(tx)
		return err
	})
	return u, err
}

// countUsage counts the addresses in segments. oldest is the earliest release time of those in quarantine.
func countUsage(tx ReadTx, segments []segment, rested time.Time) (f Figures, oldest time.Time, err error) {
	f.Size = sizeOf(segments)
	for _, s := range segments {
		used, err := tx.Count(s.first, s.last)
		if err != nil {
			return f, oldest, err
		}
		f.Used += used

		if rested.IsZero() {
			continue
		}
		resting, at, err := tx.Resting(s.first, s.last, rested)
		if err != nil {
			return f, oldest, err
		}
		f.Resting += resting
		if oldest.IsZero() || (!at.IsZero() && at.Before(oldest)) {
			oldest = at
		}
	}
	return f, oldest, nil
}

// anyOutside reports whether the store has more reservations than the sets.
func anyOutside(tx ReadTx, sets []SetUsage) (bool, error) {
	var inside uint64
	for _, s := range sets {
		inside += s.Used
	}
	v4, err4 := tx.Count(netip.IPv4Unspecified(), netip.AddrFrom4([4]byte{255, 255, 255, 255}))
	v6, err6 := tx.Count(netip.IPv6Unspecified(), inet.Last(netip.PrefixFrom(netip.IPv6Unspecified(), 0)))
	return v4+v6 != inside, errors.Join(err4, err6)
}

// outside returns the leases outside of the allocatable addresses. It fails for records without
// a known address.
func (p *Pool) outside(tx ReadTx) ([]Lease, error) {
	var leases []Lease
	var errs []error
	for r, err := range tx.All() {
		if err != nil && !r.Address.IsValid() {
			errs = append(errs, err)
			continue
		}
		if p.find(r.Address).canAssign(r.Address) {
			continue
		}

		_, taken, err := tx.Get(r.Address) // All also yields records torn by a crash, whose addresses are free
		errs = append(errs, err)
		if taken {
			leases = append(leases, p.lease(r.Owner, r.Address))
		}
	}

	slices.SortFunc(leases, func(a, b Lease) int { return a.Address.Addr().Compare(b.Address.Addr()) })
	return leases, errors.Join(errs...)
}

// Status implements [Allocator]. It searches like Allocate, but does not reserve.
func (p *Pool) Status(ctx context.Context) error {
	return p.store.View(ctx, func(tx ReadTx) error {
		var errs []error
		for i := range p.spaces {
			free, err := p.hasFree(ctx, tx, i)
			if err != nil {
				return fmt.Errorf("search range set %d: %w", i, err)
			}
			if !free {
				errs = append(errs, p.exhausted(tx, i, p.quarantineStart()))
			}
		}
		return errors.Join(errs...)
	})
}

// hasFree searches from the last reserved address on, as an allocation does.
func (p *Pool) hasFree(ctx context.Context, tx ReadTx, set int) (bool, error) {
	last, err := tx.Last(set)
	if err != nil {
		return false, err
	}

	for addr, err := range freeAddrs(ctx, tx, p.spaces[set].after(last), p.quarantineStart()) {
		if err != nil {
			return false, err
		}
		if _, taken, err := tx.Get(addr); err != nil || !taken {
			return err == nil, err
		}
	}

	ended, err := findEnded(tx, p.spaces[set].after(last)...)
	return ended.Address.IsValid(), err
}

// freeAddrs yields, in order, the addresses of segments that the store reports as free. They may
// still be taken.
func freeAddrs(ctx context.Context, tx ReadTx, segments []segment, rested time.Time) iter.Seq2[netip.Addr, error] {
	return func(yield func(netip.Addr, error) bool) {
		for _, s := range segments {
			for next := s.first; s.contains(next); next = next.Next() {
				addr, err := tx.NextFree(next, s.last, rested)
				if err = errors.Join(ctx.Err(), err); err != nil {
					yield(netip.Addr{}, err)
					return
				}
				if !addr.IsValid() {
					break
				}
				if !yield(addr, nil) {
					return
				}
				next = addr
			}
		}
	}
}

// exhausted returns the error for a set without a free address.
func (p *Pool) exhausted(tx ReadTx, set int, rested time.Time) error {
	s := p.spaces[set]
	f, oldest, err := countUsage(tx, s.all(), rested)
	e := &ExhaustedError{Set: set, Ranges: s.RangeSet, Size: f.Size, KeptBack: s.keptBack()}
	if f.Resting > 0 {
		e.Resting, e.Next = f.Resting, oldest.Add(p.options.Quarantine)
	}
	return errors.Join(e, err)
}
