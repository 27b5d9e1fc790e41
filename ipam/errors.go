package ipam

import (
	"errors"
	"fmt"
	"strings"
	"time"
)

// These are the errors of an [Allocator]. Compare them with errors.Is.
var (
	// ErrExhausted: a range set has no free address. The error is an
	// [*ExhaustedError] with the counts, except from [Blocks].
	ErrExhausted = errors.New("no free address")
	// ErrTaken: another owner holds a requested address.
	ErrTaken = errors.New("address is taken")
	// ErrNotAllocatable: a requested address is outside of all ranges, is a gateway,
	// network or broadcast address, is excluded, has a zone, or is the second request
	// for the same range set.
	ErrNotAllocatable = errors.New("address cannot be allocated")
	// ErrHeld: the owner already holds an address that does not match the request, or any
	// address if [PoolOptions] forbid it. Release the address first.
	ErrHeld = errors.New("owner already holds an address")
	// ErrInvalidOwner: a name of the owner is missing or invalid.
	ErrInvalidOwner = errors.New("invalid owner")
)

// ExhaustedError has the counts of an exhausted range set. It matches [ErrExhausted].
type ExhaustedError struct {
	Set      int       // index of the range set in its pool
	Ranges   RangeSet  // the set itself
	Size     uint64    // assignable addresses of the set
	Resting  uint64    // of these, in quarantine; the other addresses are taken
	Next     time.Time // when the first quarantine ends; zero if no address is in quarantine
	KeptBack uint64    // addresses of the ranges that are never assigned; zero if there are too many to count
}

// Error names the set, its counts and possible fixes.
func (e *ExhaustedError) Error() string {
	head := fmt.Sprintf("range set %d (%s): %v: ", e.Set, e.Ranges, ErrExhausted)
	size, keptBack := fmt.Sprint(e.Size), ""
	if e.KeptBack > 0 { // the size differs from the number of addresses between the ends of the ranges
		size += " that may be handed out"
		keptBack = fmt.Sprintf(" (%d reserved as gateway, excluded, network or broadcast address)", e.KeptBack)
	}

	if e.Resting == 0 {
		return head + fmt.Sprintf("all %s are taken%s; release stale leases (GC) or widen the range", size, keptBack)
	}
	return head + fmt.Sprintf("of %s%s, %d are taken and %d are in quarantine, the first until %s; "+
		"wait, release stale leases (GC) or widen the range",
		size, keptBack, e.Size-min(e.Size, e.Resting), e.Resting, e.Next.Format(time.RFC3339))
}

// Is reports whether target is [ErrExhausted].
func (e *ExhaustedError) Is(target error) bool { return target == ErrExhausted }

// RangeError describes a range or range set that cannot be used.
type RangeError struct {
	Set    int    // index of the range set, where several were given
	Range  int    // index of the range in its set
	Key    string // configuration key: subnet, rangeStart, rangeEnd, gateway, exclude; empty: the whole set
	Value  string // invalid value, as given
	Reason string // the fault
	Fix    string // the fix
}

// Error renders key, value, reason and fix, without the indexes: callers add the path in
// their configuration.
func (e *RangeError) Error() string {
	var b strings.Builder
	if e.Key != "" {
		fmt.Fprintf(&b, "%s=%q: ", e.Key, e.Value)
	}
	b.WriteString(e.Reason)
	if e.Fix != "" {
		b.WriteString("; " + e.Fix)
	}
	return b.String()
}
