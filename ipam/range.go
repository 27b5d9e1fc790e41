package ipam

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/bits"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/inet"
)

// Range is a contiguous run of addresses inside one subnet.
type Range struct {
	Subnet netip.Prefix // the subnet, by its network address
	Start  netip.Addr   // first address, inclusive; default: first usable address of the subnet
	End    netip.Addr   // last address, inclusive; default: last usable address of the subnet
	// Gateway must be in the subnet, or be an IPv6 link-local address. No range of the pool assigns it. The default is
	// the first usable address of the subnet.
	Gateway netip.Addr
	// Exclude are parts of the subnet that are never assigned, see [ParseExclude].
	Exclude []netip.Prefix
	// NoGateway omits the default gateway: leases do not have one, and the first usable address is
	// assigned like the others. Gateway must not be set.
	NoGateway bool
}

// noGateway is the text of the gateway for [Range].NoGateway.
const noGateway = "none"

// ParseRange parses a range from the strings of a configuration, and normalizes it.
// An empty string means the default, and the gateway "none" sets [Range].NoGateway. Errors are of
// type [*RangeError]; see [Range.Normalize] for a range without an assignable address.
func ParseRange(subnet, start, end, gateway string) (Range, error) {
	if subnet == "" {
		return Range{}, missingSubnet()
	}
	prefix, err := netip.ParsePrefix(subnet)
	if err != nil {
		return Range{}, &RangeError{Key: "subnet", Value: subnet, Reason: "is not a subnet in CIDR form",
			Fix: "write an address with a prefix length, such as 10.1.0.0/16"}
	}

	r := Range{Subnet: prefix}
	if gateway == noGateway {
		r.NoGateway, gateway = true, ""
	}
	for _, f := range []struct {
		key, text string
		into      *netip.Addr
	}{{"rangeStart", start, &r.Start}, {"rangeEnd", end, &r.End}, {"gateway", gateway, &r.Gateway}} {
		if f.text == "" {
			continue
		}
		addr, err := netip.ParseAddr(f.text)
		if err != nil {
			return Range{}, &RangeError{Key: f.key, Value: f.text, Reason: "is not an IP address",
				Fix: "write an address such as 10.1.0.10 or omit it for the default"}
		}
		*f.into = addr
	}

	return r.Normalize()
}

// ParseExclude parses one exclusion: a subnet in CIDR form or a single address.
// [Range.Normalize] checks that it is inside the subnet of its range. Errors are of type
// [*RangeError].
func ParseExclude(text string) (netip.Prefix, error) {
	refuse := func(reason, fix string) error {
		return &RangeError{Key: "exclude", Value: text, Reason: reason, Fix: fix}
	}

	if addr, err := netip.ParseAddr(text); err == nil {
		if addr.Zone() != "" {
			return netip.Prefix{}, refuse("has a zone", "write it without %"+addr.Zone())
		}
		addr = addr.Unmap()
		return netip.PrefixFrom(addr, addr.BitLen()), nil
	}

	p, err := netip.ParsePrefix(text)
	if err != nil {
		return netip.Prefix{}, refuse("is neither an address nor a subnet in CIDR form",
			"write one such as 10.1.0.10 or 10.1.0.16/28")
	}
	return p, nil
}

func missingSubnet() error {
	return &RangeError{Key: "subnet", Reason: "is missing", Fix: "set it to the subnet of the range, such as 10.1.0.0/16"}
}

// Normalize returns the range with its defaults filled in, or a [*RangeError].
//
// The defaults are the same as in host-local: the first usable address follows the network
// address; the last precedes the broadcast address in IPv4 and is the very last in IPv6; the
// gateway is the first usable address. Subnets that host-local refuses work too: in a /31 and a
// /127 both addresses are usable (RFC 3021, RFC 6164), and the single address of a /32 or /128 is
// assigned, without a gateway. Exclusions, which host-local does not support, are not changed.
//
// A valid range without an assignable address is returned along with its error, because it can still be part of a set.
func (r Range) Normalize() (Range, error) {
	r, err := r.normalize()
	if err != nil {
		return Range{}, err
	}
	return r, checkRoom([]RangeSet{{r}})
}

// normalize is like Normalize, but accepts a range without an assignable address.
func (r Range) normalize() (Range, error) {
	if err := r.checkSubnet(); err != nil {
		return Range{}, err
	}

	first, last := usable(r.Subnet)
	r.Start = cmp.Or(r.Start.Unmap(), first)
	r.End = cmp.Or(r.End.Unmap(), last)
	r.Gateway = r.Gateway.Unmap()
	if r.NoGateway && r.Gateway.IsValid() {
		return Range{}, &RangeError{Key: "gateway", Value: r.Gateway.String(), Reason: "is set together with NoGateway",
			Fix: "remove one of them"}
	}
	if !r.Gateway.IsValid() && !r.NoGateway && !r.Subnet.IsSingleIP() {
		r.Gateway = first
	}

	if err := r.checkAddrs(); err != nil {
		return Range{}, err
	}
	if err := r.checkExclude(); err != nil {
		return Range{}, err
	}
	return r, nil
}

func (r Range) checkSubnet() error {
	value := r.Subnet.String()
	switch addr := r.Subnet.Addr(); {
	case !r.Subnet.IsValid():
		return missingSubnet()
	case addr.Is4In6():
		return &RangeError{Key: "subnet", Value: value, Reason: "is an IPv4 subnet in IPv6 notation",
			Fix: "write it as IPv4"}
	case r.Subnet.Masked() != r.Subnet:
		return &RangeError{Key: "subnet", Value: value, Reason: "has host bits set",
			Fix: "write " + r.Subnet.Masked().String()}
	}
	return nil
}

// checkAddrs requires Start, End and Gateway to be in the subnet and without a zone, and Start not to follow End.
// An IPv6 gateway may also be link-local.
func (r Range) checkAddrs() error {
	for _, f := range []struct {
		key  string
		addr netip.Addr
		fix  string
	}{
		{"rangeStart", r.Start, "use an address in the subnet or omit it for the first usable one"},
		{"rangeEnd", r.End, "use an address in the subnet or omit it for the last usable one"},
		{"gateway", r.Gateway, "use an address in the subnet or omit it for the default"},
	} {
		if f.addr.Zone() != "" {
			return &RangeError{
				Key: f.key, Value: f.addr.String(), Reason: "has a zone", Fix: "write it without %" + f.addr.Zone(),
			}
		}

		onEveryLink := f.key == "gateway" && r.Subnet.Addr().Is6() && f.addr.Is6() && f.addr.IsLinkLocalUnicast()
		if f.addr.IsValid() && !r.Subnet.Contains(f.addr) && !onEveryLink {
			return &RangeError{
				Key: f.key, Value: f.addr.String(), Reason: "is outside the subnet " + r.Subnet.String(), Fix: f.fix,
			}
		}
	}

	if r.End.Less(r.Start) {
		return &RangeError{Key: "rangeStart", Value: r.Start.String(), Reason: "is after rangeEnd " + r.End.String(),
			Fix: "swap them, or omit one"}
	}
	return nil
}

func (r Range) checkExclude() error {
	for _, x := range r.Exclude {
		refuse := func(reason, fix string) error {
			return &RangeError{Key: "exclude", Value: x.String(), Reason: reason, Fix: fix}
		}
		switch {
		case !x.IsValid():
			return refuse("is not an address or subnet", "write one such as 10.1.0.16/28")
		case x.Masked() != x:
			return refuse("has host bits set", "write "+x.Masked().String())
		case x.Bits() < r.Subnet.Bits() || !r.Subnet.Contains(x.Addr()):
			return refuse("is not inside the subnet "+r.Subnet.String(), "exclude a part of the subnet, or remove the entry")
		}
	}
	return nil
}

func (r Range) noRoom(why string) error {
	return &RangeError{Key: "subnet", Value: r.Subnet.String(),
		Reason: fmt.Sprintf("leaves no address to hand out between %s and %s: %s", r.Start, r.End, why),
		Fix:    "widen the range, exclude less, or move the gateway out of it"}
}

// usable returns the first and last address of a subnet that an interface may
// have.
func usable(subnet netip.Prefix) (first, last netip.Addr) {
	first, last = subnet.Addr(), inet.Last(subnet)
	if subnet.Addr().BitLen()-subnet.Bits() < 2 {
		return first, last // /31, /32, /127 and /128 have no network or broadcast address
	}
	if first.Is4() {
		last = last.Prev()
	}
	return first.Next(), last
}

// Contains reports whether addr lies between Start and End of a normalized
// range. The gateway may lie there too.
func (r Range) Contains(addr netip.Addr) bool {
	addr = addr.Unmap()
	return addr.BitLen() == r.Start.BitLen() && !addr.Less(r.Start) && !r.End.Less(addr)
}

// Within returns the part of a normalized range that lies in a block, with the subnet, gateway and
// exclusions of the whole. ok is false if the block does not have an assignable address of the range.
func (r Range) Within(block netip.Prefix) (part Range, ok bool) {
	if !block.Overlaps(r.Subnet) {
		return Range{}, false
	}

	r.Start = higher(r.Start, block.Masked().Addr())
	r.End = lower(r.End, inet.Last(block))
	part, err := r.Normalize()
	if err != nil {
		return Range{}, false
	}
	return part, true
}

// overlaps reports whether two normalized ranges share an address.
func (r Range) overlaps(o Range) bool {
	return r.Contains(o.Start) || o.Contains(r.Start)
}

// String renders "start-end".
func (r Range) String() string {
	return r.Start.String() + "-" + r.End.String()
}

// RangeSet is an ordered list of ranges of one address family. An owner gets one address from the
// whole set.
type RangeSet []Range

// NormalizeSets normalizes every range of every set and checks that they fit
// together: every set has ranges of one address family, ranges do not overlap, and each set has
// an address that is not the gateway of any range. Errors are of type
// [*RangeError]. The argument is left unchanged.
func NormalizeSets(sets []RangeSet) ([]RangeSet, error) {
	out := make([]RangeSet, 0, len(sets))
	for i, s := range sets {
		n, err := s.normalize(i)
		if err != nil {
			return nil, err
		}
		out = append(out, n)
	}

	if err := checkOverlap(out); err != nil {
		return nil, err
	}
	return out, checkRoom(out)
}

// checkRoom refuses a set without an assignable address. Allocation skips a single such range, as host-local does.
func checkRoom(sets []RangeSet) error {
	for i, s := range spaces(sets) {
		if len(s.all()) > 0 {
			continue
		}

		r := s.RangeSet[0]
		why := "the range contains only the gateway and excluded addresses"
		if len(r.segments(gateways([]RangeSet{{r}}))) > 0 {
			why = "the rest are gateways of other ranges"
		}
		return withPosition(r.noRoom(why), i, 0)
	}
	return nil
}

// normalize returns a normalized copy of s, which must have ranges of exactly one family. set is its index, for errors.
func (s RangeSet) normalize(set int) (RangeSet, error) {
	if len(s) == 0 {
		return nil, &RangeError{
			Set: set, Reason: "range set is empty", Fix: "add at least one range with a subnet, or remove it",
		}
	}

	out := make(RangeSet, 0, len(s))
	for i, r := range s {
		n, err := r.normalize()
		if err != nil {
			return nil, withPosition(err, set, i)
		}
		if i > 0 && n.Start.BitLen() != out[0].Start.BitLen() {
			return nil, &RangeError{Set: set, Range: i, Key: "subnet", Value: n.Subnet.String(),
				Reason: fmt.Sprintf("is not in the same IP family as %s in the same range set", out[0].Subnet),
				Fix:    "use a separate range set for each IP family"}
		}
		out = append(out, n)
	}
	return out, nil
}

// rangePos is the position of a range in a list of sets.
type rangePos struct{ set, index int }

// byStart returns the positions of all ranges, sorted by their first addresses.
func byStart(sets []RangeSet) (order []rangePos) {
	for set, s := range sets {
		for i := range s {
			order = append(order, rangePos{set, i})
		}
	}
	slices.SortStableFunc(order, func(a, b rangePos) int {
		return sets[a.set][a.index].Start.Compare(sets[b.set][b.index].Start)
	})
	return order
}

// checkOverlap refuses an address in two ranges. Sorted by their first addresses, ranges that overlap are
// neighbors.
func checkOverlap(sets []RangeSet) error {
	order := byStart(sets)
	for n := 1; n < len(order); n++ {
		a, b := order[n-1], order[n]
		if b.set < a.set || (b.set == a.set && b.index < a.index) {
			a, b = b, a // report the range that comes later in the configuration
		}
		if r, o := sets[b.set][b.index], sets[a.set][a.index]; r.overlaps(o) {
			return &RangeError{Set: b.set, Range: b.index, Key: "subnet", Value: r.Subnet.String(),
				Reason: fmt.Sprintf("%s overlaps %s of another range", r, o),
				Fix:    "set rangeStart and rangeEnd so that no address is in two ranges"}
		}
	}
	return nil
}

// withPosition adds the position of a range to its error.
func withPosition(err error, set, i int) error {
	var re *RangeError
	if errors.As(err, &re) {
		re.Set, re.Range = set, i
	}
	return err
}

// Contains reports whether one of the ranges contains addr.
func (s RangeSet) Contains(addr netip.Addr) bool { return s.index(addr) >= 0 }

// index returns the index of the range that contains addr, or -1.
func (s RangeSet) index(addr netip.Addr) int {
	return slices.IndexFunc(s, func(r Range) bool { return r.Contains(addr) })
}

// String renders the ranges separated by commas.
func (s RangeSet) String() string { return render(s, Range.String, ",") }

// render joins the texts of a list's elements.
func render[E any](list []E, text func(E) string, separator string) string {
	parts := make([]string, len(list))
	for i, e := range list {
		parts[i] = text(e)
	}
	return strings.Join(parts, separator)
}

// count returns the number of addresses from first to last, both included, at
// most math.MaxUint64; 0 when last is before first.
func count(first, last netip.Addr) uint64 {
	if last.Less(first) {
		return 0
	}

	f, l := first.As16(), last.As16()
	lo, borrow := bits.Sub64(binary.BigEndian.Uint64(l[8:]), binary.BigEndian.Uint64(f[8:]), 0)
	hi, _ := bits.Sub64(binary.BigEndian.Uint64(l[:8]), binary.BigEndian.Uint64(f[:8]), borrow)
	if hi != 0 || lo == math.MaxUint64 {
		return math.MaxUint64
	}
	return lo + 1
}
