package firewall

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// This file turns the verdicts of the input chains into chains of our own. The first has rules for ports. Each of the
// others has addresses, which all ports that treat them alike share, so the rules grow with the sum of the two.

// maxBanRules limits the rules for bans in each family. The first packet of a connection may pass them all.
const maxBanRules = 5000

// A section has the connections that the input chains accept for one protocol. Its zero fields match all packets.
type section struct {
	link     string
	at       netip.Prefix
	protocol byte
	accepted region
}

func (s section) equal(o section) bool { return s.link == o.link && s.accepted.equal(o.accepted) }

// restrict limits a rule to some ports of the section.
func (s section) restrict(r forwardRule, p ports) forwardRule {
	r.in, r.at = s.link, s.at
	r.protocol, r.ports = s.protocol, p
	r.state = translated
	return r
}

// A sourceList has sources that get the same verdict at some ports.
type sourceList struct {
	sources []nft.Range
	places  []place
}

// A place is a range of ports in the section with an index.
type place struct {
	section int
	ports
}

// portChains returns our chains for the sections, and the number of bans that do not fit. A port that most of the
// internet may reach is open, except for bans. Any other port has an allow list, which is never cut short.
func portChains(sections []section) (chains [][]forwardRule, omittedBans int) {
	var open []place
	var bans, allowed []sourceList
	for _, l := range listsOf(sections) {
		if !isMostOfInternet(l.sources) {
			allowed = append(allowed, l)
			continue
		}
		open = append(open, l.places...)
		bans = append(bans, sourceList{subtract([]nft.Range{allSources(l.sources[0].First)}, l.sources), l.places})
	}

	chains = make([][]forwardRule, 1)
	bySection := make([][]forwardRule, len(sections))
	add := func(r forwardRule, places []place) {
		for _, p := range places {
			bySection[p.section] = append(bySection[p.section], sections[p.section].restrict(r, p.ports))
		}
	}
	addList := func(l sourceList, v verdict) {
		var rules []forwardRule
		for _, from := range l.sources {
			rules = append(rules, forwardRule{from: from, verdict: v})
		}

		if len(rules) == 1 {
			add(rules[0], l.places)
		} else if len(rules) > 1 {
			add(forwardRule{verdict: jump, chain: len(chains)}, l.places)
			chains = append(chains, rules)
		}
	}

	bans, omittedBans = widest(disjoint(bans))
	for _, l := range bans {
		addList(l, drop)
	}
	add(forwardRule{}, open)
	for _, l := range disjoint(allowed) {
		addList(l, accept)
	}

	for i, s := range sections {
		chains[0] = append(chains[0], bySection[i]...)
		if s.at.IsValid() && s.link == "" { // The verdicts for other addresses must not apply.
			chains[0] = append(chains[0], s.restrict(forwardRule{verdict: back}, allPorts()))
		}
	}
	if len(chains[0]) == 0 { // After "iptables -F", any chain of ours would make a script's "iptables -X" fail.
		return nil, omittedBans
	}
	return chains, omittedBans
}

// listsOf groups the ports of all sections by the sources that may reach them.
func listsOf(sections []section) (all []sourceList) {
	for i, s := range sections {
		for _, b := range s.accepted {
			at := slices.IndexFunc(all, func(l sourceList) bool { return slices.Equal(l.sources, b.sources) })
			if at < 0 {
				at = len(all)
				all = append(all, sourceList{sources: b.sources})
			}
			all[at].places = append(all[at].places, place{i, b.ports})
		}
	}
	return all
}

// disjoint regroups lists so that each source is in only one, which has the places of all lists that had the source.
func disjoint(lists []sourceList) (all []sourceList) {
	var starts []netip.Addr
	toggled := map[netip.Addr][]int{} // It has the lists with a range that begins at an address, or ends before it.
	for i, l := range lists {
		for _, r := range l.sources {
			for _, a := range []netip.Addr{r.First, r.Last.Next()} {
				if toggled[a] == nil {
					starts = append(starts, a)
				}
				toggled[a] = append(toggled[a], i)
			}
		}
	}
	if len(starts) == 0 {
		return nil
	}

	var members []int
	groups := map[string]sourceList{}
	for _, r := range splitAt(starts, starts[0]) {
		for _, i := range toggled[r.First] {
			if at, found := slices.BinarySearch(members, i); found {
				members = slices.Delete(members, at, at+1)
			} else {
				members = slices.Insert(members, at, i)
			}
		}
		if len(members) == 0 {
			continue
		}

		key := fmt.Sprint(members)
		group, known := groups[key]
		if !known {
			for _, i := range members {
				group.places = append(group.places, lists[i].places...)
			}
		}
		group.sources = append(group.sources, r)
		groups[key] = group
	}

	// This order stays when a list gets another source, so few rules change.
	for _, key := range slices.Sorted(maps.Keys(groups)) {
		all = append(all, groups[key])
	}
	return all
}

// widest returns the bans that fit into maxBanRules, the widest first, and the number of the others.
func widest(lists []sourceList) (kept []sourceList, omitted int) {
	type ban struct {
		nft.Range
		list int
	}
	var all []ban
	for i, l := range lists {
		kept = append(kept, sourceList{places: l.places})
		for _, r := range l.sources {
			all = append(all, ban{r, i})
		}
	}
	slices.SortFunc(all, func(a, b ban) int { return widestFirst(a.Range, b.Range) })

	room := maxBanRules
	for _, b := range all {
		l, cost := &kept[b.list], 1
		if len(l.sources) == 0 {
			cost += len(l.places)
		}
		if cost > room {
			omitted++
			continue
		}
		room -= cost
		l.sources = append(l.sources, b.Range)
	}

	for i, l := range kept {
		kept[i].sources = nft.Merge(l.sources)
	}
	return kept, omitted
}
