package nat

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math"
	"net/netip"
	"slices"
	"sort"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// A claim records that an attachment wants a host port. It is a mapping whose key ends with its order of arrival, in a
// set that no rule uses. A packet belongs to the first matching claim in the order of compareClaims, and syncMappings
// writes the mappings accordingly.

const (
	serviceSize = 8 // bytes of protocol and port in a key
	orderSize   = 4

	// orderStep leaves room behind a claim for the other attachments of its container.
	orderStep = 16
)

func isClaim(s *set) bool { return s.mappings != nil }

func isMapping(s *set) bool { return s.claims != nil }

func (e element) order() uint32 { return binary.BigEndian.Uint32(e.Key[len(e.Key)-orderSize:]) }

// mapping returns the element that a claim asks for.
func (e element) mapping() element {
	e.set = e.set.mappings
	e.Key, e.End = e.Key[:len(e.Key)-orderSize], e.End[:len(e.End)-orderSize]
	return e
}

// toClaims replaces the mappings among the elements with their claims: the existing ones, or new ones with this order.
func toClaims(elements, claims []element, order uint32) []element {
	existing := make(map[identity]element, len(claims))
	for _, c := range claims {
		existing[c.mapping().identity()] = c
	}

	for i, e := range elements {
		if c, ok := existing[e.identity()]; ok {
			elements[i] = c
		} else if isMapping(e.set) {
			e.Key = binary.BigEndian.AppendUint32(slices.Clip(e.Key), order)
			e.End = binary.BigEndian.AppendUint32(slices.Clip(e.End), order)
			e.set = e.set.claims
			elements[i] = e
		}
	}
	return elements
}

// orderOf returns the order for new claims of an attachment: above all others, or if they are to stay behind,
// just below the claims of the container's other attachments.
func orderOf(o Owner, behind bool, claims []element) uint32 {
	var highest uint32
	var siblings []uint32
	own, container := o.comment(), containerOf(o.comment())
	for _, c := range claims {
		highest = max(highest, c.order())
		if c.Comment != own && containerOf(c.Comment) == container {
			siblings = append(siblings, c.order())
		}
	}

	if behind && len(siblings) > 0 && slices.Min(siblings) > 0 {
		below := slices.Min(siblings) - 1
		if !slices.ContainsFunc(claims, func(c element) bool { return c.order() == below && c.Comment != own }) {
			return below
		}
	}

	return (highest/orderStep + 1) * orderStep
}

func containerOf(comment string) string {
	_, rest, _ := strings.Cut(comment, ":")
	container, _, _ := strings.Cut(rest, ":")
	return container
}

// syncMappings assigns each port to the attachment with the best claim.
func (p *PortMap) syncMappings() error { return p.converge(p.diffMappings) }

// diffMappings returns the mappings without a valid claim, and the missing mappings.
func (p *PortMap) diffMappings() (surplus, missing []element, err error) {
	claims, err := p.list(isClaim)
	if err != nil {
		return nil, nil, err
	}
	there, err := p.list(isMapping)
	if err != nil {
		return nil, nil, err
	}

	wanted := p.resolveClaims(claims)
	return except(there, wanted), except(wanted, there), nil
}

// resolveClaims returns mappings for the parts of each claim that no better claim covers. A mapping for one address
// need not be cut out of a wider one, because the rules look it up first.
func (p *PortMap) resolveClaims(claims []element) (all []element) {
	slices.SortFunc(claims, compareClaims)

	narrow, wide := map[slot]bool{}, newCoverage(claims)
	for _, c := range claims {
		m := c.mapping()
		sets := p.families[ruleset.FamilyOf(c.container())]
		service := m.Key[len(m.Key)-serviceSize:]
		whole := m.addrMatch()
		port := slot{sets.ports, string(service)}
		parts := whole.without(wide.overlapping(port, whole))
		intact := len(parts) == 1 && parts[0] == whole

		switch {
		case narrow[m.slot()]:
			continue
		case intact && m.set == sets.addresses:
			narrow[m.slot()] = true
		default:
			wide.add(port, parts)
		}

		if intact {
			all = append(all, m)
			continue
		}
		for _, part := range parts {
			key, end := part.keys()
			all = append(all, element{set: sets.ranges, Element: nft.Element{
				Key: append(key, service...), End: append(end, service...), Data: m.Data, Comment: m.Comment,
			}})
		}
	}
	return all
}

// A coverage has the parts of each port that are assigned, and finds those that overlap a claim without comparing all
// pairs. The parts never overlap each other, so those that agree in one range can be sorted by the other.
type coverage struct {
	groups map[slot][]partGroup
	count  int

	// byClients groups by client IPs instead of node IPs, if that makes fewer groups. A network's conditions may list
	// thousands of either.
	byClients bool
}

type partGroup struct {
	common Range
	parts  []coveredPart // sorted by their own ranges
}

type coveredPart struct {
	addrMatch
	own      Range
	sequence int
}

func newCoverage(claims []element) *coverage {
	clients, nodes := map[Range]bool{}, map[Range]bool{}
	for _, c := range claims {
		a := c.mapping().addrMatch()
		clients[a.clientIPs], nodes[a.nodeIPs] = true, true
	}
	return &coverage{groups: map[slot][]partGroup{}, byClients: len(clients) < len(nodes)}
}

func (c *coverage) split(a addrMatch) (common, own Range) {
	if c.byClients {
		return a.clientIPs, a.nodeIPs
	}
	return a.nodeIPs, a.clientIPs
}

func (c *coverage) add(port slot, parts []addrMatch) {
	for _, part := range parts {
		common, own := c.split(part)
		i := slices.IndexFunc(c.groups[port], func(g partGroup) bool { return g.common == common })
		if i < 0 {
			i = len(c.groups[port])
			c.groups[port] = append(c.groups[port], partGroup{common: common})
		}

		g := &c.groups[port][i]
		g.parts = slices.Insert(g.parts, g.search(own.First), coveredPart{part, own, c.count})
		c.count++
	}
}

// search returns the position of the first part that does not end before addr.
func (g partGroup) search(addr netip.Addr) int {
	return sort.Search(len(g.parts), func(i int) bool { return !g.parts[i].own.Last.Less(addr) })
}

// overlapping returns the parts in the order in which they were added. That order decides how a claim is cut, and
// CHECK compares the pieces with those that an earlier release may have written.
func (c *coverage) overlapping(port slot, a addrMatch) (matches []addrMatch) {
	var found []coveredPart
	common, own := c.split(a)
	for _, g := range c.groups[port] {
		if !g.common.Overlaps(common) {
			continue
		}
		for i := g.search(own.First); i < len(g.parts) && g.parts[i].own.Overlaps(own); i++ {
			found = append(found, g.parts[i])
		}
	}

	slices.SortFunc(found, func(a, b coveredPart) int { return a.sequence - b.sequence })
	for _, part := range found {
		matches = append(matches, part.addrMatch)
	}
	return matches
}

// compareClaims ranks the claims for each port: fewest node IPs first, then fewest clients, then newest. Otherwise a
// wide claim would shadow the narrow claim of a running container.
func compareClaims(a, b element) int {
	service := func(e element) []byte { return e.Key[len(e.Key)-orderSize-serviceSize:][:serviceSize] }
	if order := bytes.Compare(service(a), service(b)); order != 0 {
		return order
	}

	x, y := a.mapping().addrMatch(), b.mapping().addrMatch()
	return cmp.Or(cmp.Compare(width(x.nodeIPs), width(y.nodeIPs)), cmp.Compare(width(x.clientIPs), width(y.clientIPs)),
		cmp.Compare(b.order(), a.order()), strings.Compare(a.set.Name, b.set.Name), bytes.Compare(a.Key, b.Key))
}

// width measures a range. One that includes the first or last address of its family comes from "all addresses except
// some", and counts as infinite.
func width(r Range) (w float64) {
	if r.First.IsUnspecified() || !r.Last.Next().IsValid() {
		return math.Inf(1)
	}

	first, last := r.First.As16(), r.Last.As16()
	for i := range first {
		w = w*256 + float64(int(last[i])-int(first[i]))
	}
	return w
}

// An addrMatch is the address condition of a mapping: it matches packets from these client IPs to these node IPs.
type addrMatch struct{ clientIPs, nodeIPs Range }

// addrMatch decodes the address condition from a mapping's key, which omits the parts that match any address.
func (e element) addrMatch() addrMatch {
	container, _ := netip.AddrFromSlice(e.Data[:len(e.Data)-4]) // the padded port follows
	all := RangeOf(netip.PrefixFrom(container, 0))
	size := container.BitLen() / 8
	part := func(end int) (r Range) {
		if end < size {
			return all
		}
		r.First, _ = netip.AddrFromSlice(e.Key[end-size : end])
		r.Last, _ = netip.AddrFromSlice(e.End[end-size : end])
		return r
	}

	end := len(e.Key) - serviceSize
	return addrMatch{clientIPs: part(end - size), nodeIPs: part(end)}
}

func (a addrMatch) keys() (key, end []byte) {
	return slices.Concat(a.clientIPs.First.AsSlice(), a.nodeIPs.First.AsSlice()),
		slices.Concat(a.clientIPs.Last.AsSlice(), a.nodeIPs.Last.AsSlice())
}

// without returns the parts of a that none of the others match.
func (a addrMatch) without(others []addrMatch) []addrMatch {
	parts := []addrMatch{a}
	for _, o := range others {
		var rest []addrMatch
		for _, part := range parts {
			rest = append(rest, part.outside(o)...)
		}
		parts = rest
	}
	return parts
}

// outside returns the parts of a that o does not match. They do not overlap each other.
func (a addrMatch) outside(o addrMatch) (parts []addrMatch) {
	if !a.clientIPs.Overlaps(o.clientIPs) || !a.nodeIPs.Overlaps(o.nodeIPs) {
		return []addrMatch{a}
	}

	common, sources := a.clientIPs.Split(o.clientIPs)
	for _, from := range sources {
		parts = append(parts, addrMatch{from, a.nodeIPs})
	}

	_, destinations := a.nodeIPs.Split(o.nodeIPs)
	for _, at := range destinations {
		parts = append(parts, addrMatch{common, at})
	}
	return parts
}
