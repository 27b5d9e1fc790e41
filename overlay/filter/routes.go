package filter

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
)

// A linkTest selects links by their name and their alias.
type linkTest func(name, alias string) bool

// A route is a next hop of the main table. Its Source is valid only if masquerading would select another address.
type route struct {
	sourceRoute
	metric int
}

// These limit the routes in memory, and the rules for them. Beyond the limits, packets are masqueraded.
const (
	maxRoutes  = 20_000
	maxSources = 32
)

// sourceRoutes returns a short list of rules that select the same source addresses as the routes.
func sourceRoutes(all []route) (rules []sourceRoute) {
	type linkFamily struct {
		link string
		bits int // address length: 32 or 128
	}
	groups := map[linkFamily][]route{}
	for _, r := range all {
		key := linkFamily{r.Link, r.To.Addr().BitLen()}
		groups[key] = append(groups[key], r)
	}

	order := func(a, b linkFamily) int { return cmp.Or(cmp.Compare(a.bits, b.bits), cmp.Compare(a.link, b.link)) }
	for _, key := range slices.SortedFunc(maps.Keys(groups), order) {
		few, ok := condenseRoutes(groups[key], maxSources-len(rules))
		if !ok {
			few, _ = condenseRoutes(withUsualSource(groups[key]), maxSources-len(rules))
		}
		rules = append(rules, few...)
	}
	return rules
}

// condenseRoutes omits a link's routes that have the same source as the next wider route, and returns the others,
// narrowest first. ok is false if more than limit remain.
func condenseRoutes(all []route, limit int) (rules []sourceRoute, ok bool) {
	slices.SortStableFunc(all, func(a, b route) int {
		return cmp.Or(a.To.Bits()-b.To.Bits(), a.To.Addr().Compare(b.To.Addr()), cmp.Compare(a.metric, b.metric))
	})

	for i, r := range all {
		var wider netip.Addr
		if at := slices.IndexFunc(rules, func(w sourceRoute) bool { return w.To.Contains(r.To.Addr()) }); at >= 0 {
			wider = rules[at].Source
		}
		shadowed := i > 0 && all[i-1].To == r.To // only the route with the lowest metric counts
		if r.Source == wider || shadowed {
			continue
		}

		rules = slices.Insert(rules, 0, r.sourceRoute)
		if len(rules) > limit {
			return nil, false
		}
	}
	return rules, true
}

// withUsualSource adds a default route with the most frequent source, for a link with many routes from a routing
// protocol. It does not change a result, because each packet on the link has one of the other routes.
func withUsualSource(all []route) []route {
	counts, usual := map[netip.Addr]int{}, all[0]
	for _, r := range all {
		counts[r.Source]++
		if counts[r.Source] > counts[usual.Source] {
			usual = r
		}
	}

	usual.To = netip.PrefixFrom(usual.To.Addr(), 0).Masked()
	usual.metric = 1<<31 - 1 // a real default route wins
	return append(all, usual)
}
