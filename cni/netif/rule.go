package netif

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"strings"
)

// Rule is a routing rule, as in ip-rule(8): a packet that matches all its conditions takes the routes of Table.
// If that table does not have a route for the packet, the next rule applies. A zero field matches every packet.
type Rule struct {
	// Priority is required; the lowest comes first. The kernel's own rules are 0, for the namespace's own
	// addresses, and 32766, for the main table.
	Priority int

	// From and To are source and destination. One of them is required and selects the family: use
	// 0.0.0.0/0 or ::/0 for all packets.
	From, To netip.Prefix

	In, Out    string // names of interfaces, which need not exist; In "lo": packets of the namespace itself
	Mark, Mask uint32 // of the packet; Mask 0 with a Mark: all bits
	Table      int    // 0: main
}

// Equal reports whether the kernel treats both as one rule: an omitted default equals an explicit one.
func (r Rule) Equal(other Rule) bool { return r.canonical() == other.canonical() }

// canonical returns the rule without defaults; one without addresses has its family in From.
func (r Rule) canonical() Rule {
	switch {
	case r.To.Bits() == 0:
		r.From, r.To = cmp.Or(r.From, r.To), netip.Prefix{}
	case r.From.Bits() == 0 && r.To.IsValid():
		r.From = netip.Prefix{}
	}

	if r.Mark != 0 && r.Mask == math.MaxUint32 { // the default mask
		r.Mask = 0
	}
	if r.Table == mainTable {
		r.Table = 0
	}
	return r
}

// String renders the rule in the words of ip-rule(8).
func (r Rule) String() string {
	var b strings.Builder
	add := func(set bool, format string, value any) {
		if set {
			fmt.Fprintf(&b, format, value)
		}
	}

	r = r.canonical()
	add(true, "%d:", r.Priority)
	add(r.From.IsValid(), " from %s", r.From)
	add(r.To.IsValid(), " to %s", r.To)
	add(r.Mark|r.Mask != 0, " fwmark %#x", r.Mark)
	add(r.Mask != 0, "/%#x", r.Mask)
	add(r.In != "", " iif %s", r.In)
	add(r.Out != "", " oif %s", r.Out)
	add(true, " lookup %d", cmp.Or(r.Table, mainTable))
	return b.String()
}

func (r Rule) check() error {
	switch {
	case r.Priority == 0:
		return errors.New("has no Priority; use one from 1 to 32765 to come before the main table")
	case !r.From.IsValid() && !r.To.IsValid():
		return errors.New("has neither From nor To; set one, to 0.0.0.0/0 or ::/0 for all packets")
	case r.From.IsValid() && r.To.IsValid() && r.From.Addr().Is4() != r.To.Addr().Is4():
		return errors.New("has From and To in different IP families; use one rule for each family")
	}

	for _, p := range []netip.Prefix{r.From, r.To} {
		if bad := (Route{Dst: p}).checkDst(); p.IsValid() && bad != nil {
			return fmt.Errorf("%s %s; %s", p, bad.Reason, bad.Fix)
		}
	}
	for _, name := range []string{r.In, r.Out} {
		if err := CheckName(name); name != "" && err != nil {
			return fmt.Errorf("interface name %q %w", name, err)
		}
	}

	return errors.Join(checkNumber("priority", r.Priority), checkNumber("table", r.Table))
}

func checkNumber(what string, value int) error {
	if value < 0 || int64(value) > math.MaxUint32 {
		return fmt.Errorf("%s %d is not within 0 to %d", what, value, uint32(math.MaxUint32))
	}
	return nil
}

// covers reports whether a request to delete r would also match other. In a deletion, the kernel treats omitted
// conditions as wildcards.
func (r Rule) covers(other Rule) bool {
	r, other = r.canonical(), other.canonical()
	if r.From.Bits() <= 0 {
		r.From = other.From
	}

	r.To = cmp.Or(r.To, other.To)
	r.In, r.Out = cmp.Or(r.In, other.In), cmp.Or(r.Out, other.Out)
	r.Mark, r.Mask = cmp.Or(r.Mark, other.Mark), cmp.Or(r.Mask, other.Mask)
	return r == other
}
