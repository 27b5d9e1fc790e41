package firewall

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// Admits reports whether [Firewall.Admit] would leave the rules as they are.
func (f *Firewall) Admits(cache *AdmitCache, owner string, a Admission) (bool, error) {
	if cache.Conn != nil {
		if generation, err := cache.Conn.Generation(); err == nil && cache.knows(generation, a) {
			cache.Rest = 0
			return cache.admitted, nil
		}
	}

	s, err := newReader()
	if err != nil {
		return false, fmt.Errorf("read firewall: %w", err)
	}
	defer s.close()
	defer func() { cache.Rest = time.Duration(s.work) * restPerObject }()

	if cache.knows(s.generation, a) {
		return cache.admitted, nil
	}

	changes, err := f.planAdmit(s, cache, owner, a)
	if err != nil {
		return false, fmt.Errorf("read firewall: %w", err)
	}

	cache.generation, cache.expires = s.generation, s.expires
	cache.admission = a
	cache.admitted = len(changes) == 0
	if cache.admitted {
		cache.placed = cache.wanted
	}
	return cache.admitted, nil
}

// knows reports whether the last result still holds.
func (cache *AdmitCache) knows(generation uint32, a Admission) bool {
	return cache.validAt(generation) && cache.admission.equal(a) && !cache.missesLegacy()
}

// missesLegacy reports whether iptables-legacy has got its first chains since the last reading.
func (cache *AdmitCache) missesLegacy() bool {
	if len(cache.Opened) == 0 || !cache.expires.IsZero() {
		return false
	}
	legacy, _ := legacyInput(new(int)) // the next reading reports the error
	return len(legacy) > 0
}

// Admit maintains rules in each nftables forward chain whose policy is drop. They accept what pods send, what comes
// from the tunnel or from other nodes, and the replies. On links where the host accepts incoming connections, they also
// accept all other packets to pods. Elsewhere they accept DNAT as far as the input chains would accept the connection.
//
// For that, they jump to chains of our own in the same table, which also drop banned sources.
//
// They come after all rules that may drop a packet, so they only override the policy, and a chain changes in one
// transaction with ours. Their comments begin with owner, which has at most 70 bytes; other rules of the owner are
// removed. iptables-nft can list, save and restore the rules.
func (f *Firewall) Admit(cache *AdmitCache, owner string, a Admission) error {
	s, err := newReader()
	if err != nil {
		return fmt.Errorf("read firewall: %w", err)
	}
	defer s.close()

	cache.generation = 0
	changes, err := f.planAdmit(s, cache, owner, a)
	if err != nil {
		return fmt.Errorf("read firewall: %w", err)
	}

	for _, c := range changes {
		refused := c.commit(s, c.dialect)
		if c.iptables && errors.Is(refused, unix.ENOENT) && !s.hasExtensions() { // so iptables-nft cannot be in use
			refused = c.commit(s, dialect{table: c.table})
		}
		if refused != nil {
			err = errors.Join(err, fmt.Errorf("change %s: %w", c.chain, refused))
		}
	}

	if err == nil {
		cache.placed = cache.wanted
	}
	return err
}

// hasExtensions reports whether the kernel has the matches of iptables for nftables.
func (s *reader) hasExtensions() bool {
	trial := nft.Chain{Rules: []nft.Rule{nft.NewRule("", forwardRule{state: replies}.conntrackExtension())}}
	err := s.conn.Beside(unix.NFPROTO_IPV4, "").Try(nft.Table{Chains: map[string]nft.Chain{"trial": trial}})
	return !errors.Is(err, errors.ErrUnsupported)
}

// planAdmit returns the changes of the chains that are not up to date, and records its findings in the cache.
func (f *Firewall) planAdmit(s *reader, cache *AdmitCache, owner string, a Admission) (changes []change, err error) {
	s.owner = owner
	bases, err := f.bases(s)
	if err != nil {
		return nil, err
	}

	families, err := cache.families(s, bases, a)
	if err != nil {
		return nil, err
	}

	var opened []Opening
	var present, wanted []string
	for _, b := range bases {
		if b.hook != nft.Forward {
			continue
		}

		c, err := s.planChange(b, families)
		if err != nil {
			return nil, err
		}
		present, wanted = append(present, c.present...), append(wanted, c.wanted...)
		if c.isNeeded() {
			changes = append(changes, c)
		}
		if len(c.wanted) == 0 {
			continue
		}

		o, err := s.opening(bases, b, families)
		if err != nil {
			return nil, err
		}
		opened = append(opened, o)
	}

	slices.Sort(present)
	slices.Sort(wanted)
	if !slices.Equal(wanted, cache.wanted) {
		cache.Revision++
	}
	cache.Opened, cache.wanted = opened, wanted
	cache.Untouched = slices.Equal(present, cache.placed)
	return changes, nil
}

// opening describes a forward chain that gets our rules.
func (s *reader) opening(bases []baseChain, b baseChain, families [2]familyRules) (Opening, error) {
	o := Opening{Chain: b.title}
	for i, f := range families {
		if !f.amends(b, i) || f.open {
			continue
		}

		h, err := f.closedHost(s, bases, b)
		if err != nil {
			return o, err
		}
		o.Closed = append(o.Closed, h)
	}
	return o, nil
}

// families returns the makers of rules for IPv4 and IPv6. One has no PodCIDRs if no chain needs its rules.
func (cache *AdmitCache) families(s *reader, bases []baseChain, a Admission) (all [2]familyRules, err error) {
	if a.Bridges != "" { // The input chains don't matter, because no other host can reach these bridges.
		rules := familyRules{Admission: a, inputPolicy: inputPolicy{open: true}}
		return [2]familyRules{rules, rules}, nil
	}

	hostPorts := sync.OnceValues(nat.HostPorts)
	for i := range all {
		own := a.ofFamily(i)
		if len(own.PodCIDRs) == 0 || !slices.ContainsFunc(bases, func(b baseChain) bool { return b.dropsForwarded(i) }) {
			continue
		}

		if err := cache.inputs[i].refresh(s, bases, own); err != nil {
			return all, err
		}
		all[i] = familyRules{Admission: own, inputPolicy: cache.inputs[i].inputPolicy}
		if all[i].open {
			continue
		}

		mapped, err := hostPorts()
		if err != nil {
			return all, err
		}
		for _, m := range mapped {
			if _, ours := own.podCIDROf(m.To.Addr()); ours {
				all[i].mapped = append(all[i].mapped, m)
			}
		}
	}
	return all, nil
}

// ofFamily returns the admission for a family, which is an index into [ruleset.Families].
func (a Admission) ofFamily(family int) Admission {
	isOther := func(addr netip.Addr) bool { return !addr.IsValid() || ruleset.FamilyOf(addr) != family }
	a.PodCIDRs = slices.DeleteFunc(slices.Clone(a.PodCIDRs), func(cidr netip.Prefix) bool {
		return !cidr.IsValid() || isOther(cidr.Addr())
	})

	a.Addresses = slices.DeleteFunc(slices.Clone(a.Addresses), isOther)
	if len(a.Addresses) == 0 && len(a.PodCIDRs) > 0 {
		a.Addresses = append(a.Addresses, a.PodCIDRs[0].Addr().Next()) // the pods' gateway
	}
	return a
}

// dropsForwarded reports whether the policy drops forwarded packets of a family, an index into [ruleset.Families].
func (b baseChain) dropsForwarded(family int) bool {
	ofFamily := b.family == unix.NFPROTO_INET || b.family == ruleset.Families()[family].Proto
	return b.hook == nft.Forward && b.drops && ofFamily
}

// amends reports whether a chain needs the rules, which are for the family with an index.
func (f familyRules) amends(b baseChain, family int) bool {
	hasRules := len(f.PodCIDRs) > 0 || f.Bridges != ""
	return hasRules && b.dropsForwarded(family)
}
