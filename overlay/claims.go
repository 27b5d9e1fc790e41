package overlay

import (
	"iter"
	"net/netip"
	"slices"
)

// A claimIndex lists the candidates that claim each key, the oldest first. A claim is a value that a node wants for
// itself: its name, its UID, its MAC address, an IP or a Pod CIDR.
type claimIndex[K comparable] map[K][]*candidate

// set adds or removes a candidate.
func (s claimIndex[K]) set(key K, c *candidate, present bool) {
	list := s[key]
	switch i, found := slices.BinarySearchFunc(list, c, byAge); {
	case found == present:
	case present:
		s[key] = slices.Insert(list, i, c)
	case len(list) == 1:
		delete(s, key)
	default:
		s[key] = slices.Delete(list, i, i+1)
	}
}

// A listID identifies a claimIndex list by the address of its first element. It is valid until the index changes.
type listID **candidate

// claims finds the candidates that may conflict with a given one. That takes a map lookup per Pod CIDR prefix length,
// and a network uses only a few lengths.
type claims struct {
	names   claimIndex[string]
	uids    claimIndex[string]
	macs    claimIndex[MAC]
	at      claimIndex[netip.Prefix] // Pod CIDRs and addresses
	inside  claimIndex[netip.Prefix] // the same, under each shorter prefix of a known length
	lengths map[bool][]int           // the known prefix lengths, keyed by Is4

	// losers counts the rejected candidates at the start of each list during one oldest-first pass, and is otherwise
	// nil. Without it, many nodes with the same faulty value would take quadratic time.
	losers map[listID]int
}

func newClaims() *claims {
	return &claims{
		names: claimIndex[string]{}, uids: claimIndex[string]{}, macs: claimIndex[MAC]{},
		at: claimIndex[netip.Prefix]{}, inside: claimIndex[netip.Prefix]{},
		lengths: map[bool][]int{},
	}
}

// addLengths registers the prefix lengths of c's Pod CIDRs, and indexes the existing claims under each new length.
func (s *claims) addLengths(c *candidate) {
	for _, cidr := range c.parsed.PodCIDRs {
		is4, bits := cidr.Addr().Is4(), cidr.Bits()
		if slices.Contains(s.lengths[is4], bits) {
			continue
		}

		s.lengths[is4] = append(s.lengths[is4], bits)
		for p, list := range s.at {
			if p.Addr().Is4() != is4 || p.Bits() <= bits {
				continue
			}
			for _, other := range list {
				s.inside.set(netip.PrefixFrom(p.Addr(), bits).Masked(), other, true) // add
			}
		}
	}
}

// set adds or removes all claims of a candidate, whether they are granted or not.
func (s *claims) set(c *candidate, present bool) {
	s.names.set(c.parsed.Name, c, present)
	s.uids.set(c.parsed.UID, c, present)
	s.macs.set(c.parsed.MAC, c, present)
	for _, p := range c.prefixes() {
		s.at.set(p, c, present)
		for outer := range s.supernets(p) {
			s.inside.set(outer, c, present)
		}
	}
}

// supernets returns the shorter prefixes of the known lengths that contain p.
func (s *claims) supernets(p netip.Prefix) iter.Seq[netip.Prefix] {
	return func(yield func(netip.Prefix) bool) {
		for _, bits := range s.lengths[p.Addr().Is4()] {
			if bits < p.Bits() && !yield(netip.PrefixFrom(p.Addr(), bits).Masked()) {
				return
			}
		}
	}
}

// overlapping returns lists with all candidates whose addresses or Pod CIDRs overlap p.
func (s *claims) overlapping(p netip.Prefix) [][]*candidate {
	lists := append(make([][]*candidate, 0, 3), s.at[p], s.inside[p])
	for outer := range s.supernets(p) {
		lists = append(lists, s.at[outer])
	}
	return lists
}

// youngerRivals returns the candidates whose verdict may depend on c, possibly with duplicates. It skips the lists in
// seen and adds the others: callers go oldest first, so a second visit to a list would find nothing new.
func (s *claims) youngerRivals(c *candidate, seen map[listID]bool) (found []*candidate) {
	lists := [][]*candidate{s.names[c.parsed.Name], s.uids[c.parsed.UID], s.macs[c.parsed.MAC]}
	for _, p := range c.prefixes() {
		lists = append(lists, s.overlapping(p)...)
	}

	for _, list := range lists {
		if len(list) == 0 || seen[&list[0]] {
			continue
		}
		if len(list) > 1 {
			seen[&list[0]] = true
		}

		i, itself := slices.BinarySearchFunc(list, c, byAge)
		if itself {
			i++
		}
		found = append(found, list[i:]...)
	}
	return found
}

// winner returns the name of the oldest admitted candidate of the lists that is older than c and conflicts with it.
func (s *claims) winner(c *candidate,
	conflicts func(*candidate) bool, lists ...[]*candidate,
) (name string, found bool) {
	oldest := c
	for _, list := range lists {
		older, _ := slices.BinarySearchFunc(list, oldest, byAge)
		contenders := s.withoutLosers(list[:older])
		if i := slices.IndexFunc(contenders, func(o *candidate) bool { return !o.rejected && conflicts(o) }); i >= 0 {
			oldest = contenders[i]
		}
	}
	return oldest.Name, oldest != c
}

// withoutLosers omits the rejected candidates at the start of a list, whose verdicts are all final.
func (s *claims) withoutLosers(list []*candidate) []*candidate {
	if s.losers == nil || len(list) == 0 || !list[0].rejected {
		return list
	}

	n := s.losers[&list[0]]
	for n < len(list) && list[n].rejected {
		n++
	}
	s.losers[&list[0]] = n
	return list[min(n, len(list)):]
}

// prefixes returns the Pod CIDRs and addresses that c claims.
func (c *candidate) prefixes() []netip.Prefix {
	ps := slices.Clip(c.parsed.PodCIDRs)
	for _, a := range c.parsed.addresses() {
		if a.IsValid() {
			ps = append(ps, hostPrefix(a))
		}
	}
	return ps
}

// addresses returns the addresses to which other nodes may send. Some may be invalid.
func (v *verdict) addresses() [3]netip.Addr {
	all := [3]netip.Addr{v.Underlay, v.Alternate}
	if v.site != "" {
		all[2] = v.private
	}
	return all
}

// hostPrefix returns the prefix that contains only a.
func hostPrefix(a netip.Addr) netip.Prefix { return netip.PrefixFrom(a, a.BitLen()) }
