package cni

import (
	"cmp"
	"encoding/json"
	"net/netip"
	"slices"
)

// MergeResults joins the results of several attachments of a container, in order; nil
// results are skipped. Interface indices are adjusted. A route without a gateway gets
// the gateway of its own result, unless it leads to that gateway itself or has link or
// host scope. DNS settings are merged without duplicates; if domains or unknown keys
// conflict, the first wins. The returned result shares no memory with the arguments.
//
// [Result.Split] splits it again.
func MergeResults(results ...*Result) *Result {
	merged := &Result{}
	for _, r := range results {
		if r == nil {
			continue
		}

		r = r.Clone()
		merged.CNIVersion = cmp.Or(merged.CNIVersion, r.CNIVersion)

		for i := range r.IPs {
			if r.IPs[i].Interface != nil {
				*r.IPs[i].Interface += len(merged.Interfaces)
			}
		}
		for i := range r.Routes {
			if !r.Routes[i].nextHop().IsValid() && !r.onLink(r.Routes[i]) {
				r.Routes[i].GW = r.gateway(r.Routes[i].Dst)
			}
		}

		merged.Interfaces = append(merged.Interfaces, r.Interfaces...)
		merged.IPs = append(merged.IPs, r.IPs...)
		merged.Routes = append(merged.Routes, r.Routes...)
		merged.DNS = merged.DNS.Join(r.DNS)
		merged.Extra = joinExtra(merged.Extra, r.Extra)
	}
	return merged
}

// nextHop returns the route's gateway, or else the first one in the list "gws", which a route may have in its place.
func (r Route) nextHop() netip.Addr {
	var gws []netip.Addr
	if r.GW.IsValid() || json.Unmarshal(r.Extra["gws"], &gws) != nil || len(gws) == 0 {
		return r.GW
	}
	return gws[0]
}

// gateway returns the first gateway in the family of a destination.
func (r *Result) gateway(dst netip.Prefix) netip.Addr {
	for _, ip := range r.IPs {
		if ip.Gateway.IsValid() && ip.Gateway.Is4() == dst.Addr().Is4() {
			return ip.Gateway
		}
	}
	return netip.Addr{}
}

// onLink reports whether a route is directly connected, and so must not be given a gateway.
func (r *Result) onLink(route Route) bool {
	const link = 253 // RT_SCOPE_LINK; higher values are narrower scopes
	local := route.Scope != nil && *route.Scope >= link
	return local || r.isGateway(route.Dst)
}

// isGateway reports whether a destination consists of one gateway address.
func (r *Result) isGateway(dst netip.Prefix) bool {
	return dst.IsSingleIP() && slices.ContainsFunc(r.IPs, func(ip IP) bool { return ip.Gateway == dst.Addr() })
}

// Join returns the settings of both, those in d first, without duplicates. The domain
// of d, and its values of conflicting unknown keys, take precedence. The returned
// settings share no memory with d and other.
func (d DNS) Join(other DNS) DNS {
	d, other = d.clone(), other.clone()
	d.Domain = cmp.Or(d.Domain, other.Domain)
	d.Nameservers = joinTexts(d.Nameservers, other.Nameservers)
	d.Search = joinTexts(d.Search, other.Search)
	d.Options = joinTexts(d.Options, other.Options)
	d.Extra = joinExtra(d.Extra, other.Extra)
	return d
}

func joinTexts(texts, more []string) []string {
	seen := make(map[string]bool, len(texts))
	for _, text := range texts {
		seen[text] = true
	}

	for _, text := range more {
		if !seen[text] {
			seen[text] = true
			texts = append(texts, text)
		}
	}
	return texts
}

func joinExtra(extra, more map[string]json.RawMessage) map[string]json.RawMessage {
	for key, value := range more {
		if _, taken := extra[key]; taken {
			continue
		}
		if extra == nil {
			extra = map[string]json.RawMessage{}
		}
		extra[key] = value
	}
	return extra
}

// Split is the reverse of [MergeResults]: it returns one result for each of the interfaces
// in the container. A plugin that attached a container several times passes them to its
// delegates on CHECK and DEL. Split does not rely on markers in the result, because runtimes
// drop unknown keys.
//
// Each part has the named container interface, the host interfaces listed before it, any
// further container interfaces listed after it, and their addresses. Whatever precedes the
// first named interface and its host interfaces belongs to other plugins and is in no part.
// If a name is missing from the result, its part has no interfaces.
//
// A route belongs to the part that can reach its gateway. A route without a gateway belongs
// to the part whose gateway is its destination, or else to the first part that has addresses
// of its family but no gateway. Other routes, and addresses without an interface, go to the
// first part.
//
// All parts have the DNS settings and the unknown keys. The parts share no memory with r; a
// nil result has nil parts.
func (r *Result) Split(ifNames ...string) []*Result {
	parts := make([]*Result, len(ifNames)+1) // the last has the entries of other plugins
	if r == nil {
		return parts[:len(ifNames)]
	}

	owners := r.owners(ifNames)
	for p := range parts {
		parts[p] = r.part(p, owners)
	}

	for _, route := range r.Routes {
		part := parts[routeOwner(route, parts)]
		part.Routes = append(part.Routes, (&Result{Routes: []Route{route}}).Clone().Routes...)
	}
	return parts[:len(ifNames)]
}

// owners maps each interface to its part: an index into ifNames, or len(ifNames) if the
// interface belongs to another plugin.
func (r *Result) owners(ifNames []string) []int {
	var owners []int
	owner := len(ifNames)
	for _, iface := range r.Interfaces {
		named := slices.Index(ifNames, iface.Name)
		switch {
		case iface.Sandbox == "":
			owners = append(owners, -1) // a host interface goes with the next container interface
			continue
		case named >= 0:
			owner = named
		}

		owners = append(owners, owner)
		for i := len(owners) - 2; i >= 0 && owners[i] < 0; i-- {
			owners[i] = owner
		}
	}

	// Host interfaces at the end of the list go with the last container interface.
	for i := range owners {
		if owners[i] < 0 {
			owners[i] = owner
		}
	}
	return owners
}

// part builds one of the results of [Result.Split], still without routes. owners has the part index of each interface
// in r. An address goes with its interface, or to the first part if it names none.
func (r *Result) part(partIndex int, owners []int) *Result {
	part := *r
	part.Interfaces = nil
	part.IPs = nil
	part.Routes = nil

	moved := map[int]*int{} // each interface's index in part, by its index in r
	for i, owner := range owners {
		if owner == partIndex {
			moved[i] = part.AddInterface(r.Interfaces[i])
		}
	}

	for _, ip := range r.IPs {
		switch index := ip.index(); {
		case index < 0 && partIndex == 0:
			part.IPs = append(part.IPs, ip)
		case moved[index] != nil:
			ip.Interface = moved[index]
			part.IPs = append(part.IPs, ip)
		}
	}
	return part.Clone()
}

// routeOwner returns the index of the part that a route belongs to; see [Result.Split].
func routeOwner(route Route, parts []*Result) int {
	via := route.nextHop()
	if !via.IsValid() {
		if owner := slices.IndexFunc(parts, func(part *Result) bool { return part.isGateway(route.Dst) }); owner >= 0 {
			return owner
		}
	}

	owner := slices.IndexFunc(parts, func(part *Result) bool {
		if !via.IsValid() {
			return part.hasFamily(route.Dst) && !part.gateway(route.Dst).IsValid()
		}
		return slices.ContainsFunc(part.IPs, func(ip IP) bool {
			return ip.Gateway == via || ip.Address.Masked().Contains(via)
		})
	})
	return max(owner, 0) // the first part if none matches
}

func (r *Result) hasFamily(dst netip.Prefix) bool {
	return slices.ContainsFunc(r.IPs, func(ip IP) bool { return ip.Address.Addr().Is4() == dst.Addr().Is4() })
}
