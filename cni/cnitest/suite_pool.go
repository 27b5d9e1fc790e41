package cnitest

import (
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/inet"
)

// The IPAM cases need a range that they can exhaust. If the configuration uses host-local's keys, they configure one.
// For any other IPAM plugin, the kit narrows the configured prefixes as far as the plugin accepts, and the cases add
// containers until ADD fails.

// smallSubnet has one address besides the gateway's.
const smallSubnet = "10.89.89.0/30"

// largestPool is the number of ADDs after which a pool counts as endless; a /24 is smaller.
const largestPool = 260

// pool describes the addresses of an IPAM plugin without the keys of host-local.
type pool struct {
	config   document       // with the narrowed prefixes
	wide     document       // like config, but with the last prefix not narrowed; nil unless several were narrowed
	prefixes []netip.Prefix // of the original configuration; empty unless they contain all addresses of a result
	finite   bool           // ADD fails within largestPool containers
	repeats  bool           // two containers got the same address
}

// knownPool caches the pool for a run. The first case that needs the pool explores it.
type knownPool struct {
	mu   sync.Mutex
	pool *pool
}

// hostLocal reports whether the configuration has ranges in the format of host-local.
func (x *suite) hostLocal() bool {
	ipam := x.net.plugin().object("ipam")
	if ipam.text("subnet") != "" {
		return true
	}
	return slices.ContainsFunc(ipam.list("ranges"), func(set any) bool { _, ok := set.([]any); return ok })
}

// setRanges replaces the configured subnets, putting each new one in its own range set. If the configuration has only
// ipam.subnet, a single subnet goes there, for plugins that do not support ranges.
func (p *caseEnv) setRanges(subnets ...string) {
	ipam := p.config.object("ipam")
	plain := len(subnets) == 1 && ipam.text("subnet") != "" && ipam.list("ranges") == nil
	for _, key := range []string{"subnet", "rangeStart", "rangeEnd", "gateway"} {
		delete(ipam, key)
	}

	if plain {
		ipam["subnet"] = subnets[0]
		return
	}

	sets := []any{}
	for _, subnet := range subnets {
		sets = append(sets, []any{map[string]any{"subnet": subnet}})
	}
	ipam["ranges"] = sets
}

// exhaust assigns all addresses, and returns the owner of one.
func (p *caseEnv) exhaust() *attachment {
	if !p.hostLocal() {
		if !p.distinctPool().finite {
			p.skip("needs a pool that can be exhausted, but %d ADDs succeeded; configure a smaller pool", largestPool)
		}
		a := p.attached()
		if _, full := p.fillPool(largestPool, a); !full {
			p.skip("needs a pool that can be exhausted, but ADD does not fail")
		}
		return a
	}

	p.setRanges(smallSubnet)
	p.needReuse()
	a := p.attached()
	if p.target.Single { // a second ADD would fail anyway
		return a
	}

	if got := p.needAnswer(p.add(p.container())); got.succeeded() {
		p.skip("needs a range that can be exhausted, but a second ADD from %s succeeded: %s", smallSubnet, got)
	}
	return a
}

// exhaustedAddress names the address of the attachment that exhaust returns.
func (x *suite) exhaustedAddress() string {
	if x.hostLocal() {
		return "the only address of " + smallSubnet
	}
	return "an address of the exhausted pool"
}

// usePool gives the case the narrowed configuration. The case deletes its attachments at its end, because the state of
// such a plugin is often outside of the node, where later cases would find the pool exhausted.
func (p *caseEnv) usePool() *pool {
	p.known.mu.Lock()
	defer p.known.mu.Unlock()

	if p.known.pool == nil {
		p.known.pool = p.explorePool()
	}
	p.config, p.deleteOnClose = p.known.pool.config.clone(), true
	return p.known.pool
}

// distinctPool is like usePool, but skips the case if the plugin hands out duplicate addresses. It is for cases that
// detect a freed address by seeing it assigned again.
func (p *caseEnv) distinctPool() *pool {
	pool := p.usePool()
	if pool.repeats {
		p.skip("needs a distinct address for each container; see ipam/distinct")
	}
	return pool
}

// explorePool finds the smallest pool that the plugin accepts, and uses it up.
func (p *caseEnv) explorePool() *pool {
	found := &pool{config: p.config}
	with := func(config document, part func(q *caseEnv)) {
		p.onNewNode("pool", func(q *caseEnv) {
			q.config, q.deleteOnClose = config, true
			part(q)
		})
	}

	with(p.config, func(q *caseEnv) { found.prefixes = prefixesOf(p.config, q.attached().addresses()) })
	for _, parts := range narrowings(found.prefixes) {
		config, accepted := p.config, false
		var wide document
		for i, part := range parts {
			if i > 0 {
				wide = config
			}
			config = config.replaced(found.prefixes[i].String(), part.String())
		}

		with(config, func(q *caseEnv) {
			all, _ := q.fillPool(2) // some cases need two addresses
			accepted = len(all) == 2 && len(addrsOutside(parts, all)) == 0
		})
		if accepted {
			found.config, found.wide = config, wide
			break
		}
	}

	with(found.config, func(q *caseEnv) {
		var all []*attachment
		all, found.finite = q.fillPool(largestPool)
		found.repeats = !found.finite && len(all) < largestPool
	})
	return found
}

// prefixesOf returns for each address the longest prefix in the configuration that contains it, or nil if an address
// does not have one. The destinations of routes do not count.
func prefixesOf(config document, addrs []netip.Addr) (prefixes []netip.Prefix) {
	config = config.clone()
	delete(config, "routes")
	delete(config.object("ipam"), "routes")
	texts := strings.FieldsFunc(string(config.encode()), func(r rune) bool { return strings.ContainsRune(`", `, r) })

	for _, addr := range addrs {
		var best netip.Prefix
		for _, text := range texts {
			prefix, err := netip.ParsePrefix(text)
			if err == nil && prefix == prefix.Masked() && prefix.Contains(addr) && prefix.Bits() > best.Bits() {
				best = prefix
			}
		}
		if best.Bits() <= 0 {
			return nil
		}
		prefixes = append(prefixes, best)
	}
	return prefixes
}

// narrowings returns the sets of subnets to try in place of prefixes, smallest first, since a plugin may need room for
// a whole block. For each size it offers the end of each prefix, which other cases do not use, and then the start,
// which holds the gateway. With several prefixes, the last gets the smallest subnet, so that ADD fails after it has
// already allocated from the others.
func narrowings(prefixes []netip.Prefix) (all [][]netip.Prefix) {
	for _, hostBits := range []int{3, 4, 6, 8} {
		var first, last []netip.Prefix
		for i, prefix := range prefixes {
			bits := prefix.Addr().BitLen() - hostBits
			if i < len(prefixes)-1 {
				bits--
			}
			bits = max(bits, prefix.Bits())
			first = append(first, netip.PrefixFrom(prefix.Addr(), bits))
			last = append(last, netip.PrefixFrom(inet.Last(prefix), bits).Masked())
		}
		if !slices.Equal(first, prefixes) {
			all = append(all, last, first)
		}
	}
	return all
}

// addrsOutside returns the addresses of the attachments that none of the prefixes contains.
func addrsOutside(prefixes []netip.Prefix, all []*attachment) (addrs []netip.Addr) {
	for _, a := range all {
		for _, addr := range a.addresses() {
			if !slices.ContainsFunc(prefixes, func(prefix netip.Prefix) bool { return prefix.Contains(addr) }) {
				addrs = append(addrs, addr)
			}
		}
	}
	return addrs
}

// fillPool adds up to n containers. It stops when ADD fails, which sets full, or when ADD returns an address that an
// added container or one of others already has.
func (p *caseEnv) fillPool(n int, others ...*attachment) (added []*attachment, full bool) {
	for range n {
		a := p.newFiller()
		if got := p.needAnswer(p.add(a)); !got.succeeded() || a.parsed == nil {
			return added, true
		}

		repeated := slices.ContainsFunc(slices.Concat(others, added), func(b *attachment) bool { return shareAddress(a, b) })
		added = append(added, a)
		if repeated {
			break
		}
	}
	return added, false
}

// newFiller returns a container that only takes addresses. Fillers share one namespace, which an IPAM plugin does not
// change, because the kernel is slow to remove hundreds.
func (p *caseEnv) newFiller() *attachment {
	if p.fillerNetns == nil {
		p.fillerNetns = p.container()
	}

	a := *p.fillerNetns
	a.id = p.nextID()
	p.attachments = append(p.attachments, &a)
	return &a
}

// deleteAttachments deletes the attachments that a case no longer needs.
func (p *caseEnv) deleteAttachments() {
	for _, a := range p.attachments {
		if !a.prepared {
			continue
		}
		if got, err := p.call(p.request(cni.CommandDel, a)); err != nil || p.recordAnswer(got).timedOut {
			return
		}
	}
}
