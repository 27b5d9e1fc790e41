package firewall

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A sweep evaluates chains for the first packets of an ordinary client, for all source addresses, destination addresses
// and destination ports at once, where a [simulation] takes one packet. An ordinary client is in no list that packets
// or timeouts change, and is within all limits.
type sweep struct {
	bases  []baseChain
	probes map[byte][]*probe // Each protocol has a probe for each of the sweep's packets.

	chains map[chainID][]piece
	order  []chainID
	lists  map[List]bool // The value is true if the list also applies to forwarded packets.

	accepts int // It counts the rules that may accept a packet.
	work    int // Its unit is one evaluation of a rule.
	err     error
}

// A chainID names a chain, as seen from the base chain with an index.
type chainID struct {
	base int
	name string
}

// A piece is the effect of one or more rules on a region.
type piece struct {
	scope
	step
	parts []region // Their union is the region. After the chain has been read, there is only one.
}

func (p piece) equal(o piece) bool {
	return p.scope == o.scope && p.step == o.step && slices.EqualFunc(p.parts, o.parts, region.equal)
}

// A scope selects the packets of a piece by what a region leaves out.
type scope struct {
	protocol byte
	probe    *probe // It is nil if the links do not matter.
	at       nft.Range
}

func (s scope) hasProbe(p *probe) bool {
	return s.protocol == p.protocol() && (s.probe == nil || s.probe == p)
}

func (s scope) has(p *probe, at netip.Addr) bool { return s.hasProbe(p) && s.at.Contains(at) }

// protocols returns those of host ports.
func protocols() []byte { return []byte{unix.IPPROTO_TCP, unix.IPPROTO_UDP, unix.IPPROTO_SCTP} }

// newSweep reads the chains for packets that differ only in their links. As in a simulation, they are read again if a
// packet may get a mark, which is then unknown.
func newSweep(bases []baseChain, packets []Packet) (*sweep, error) {
	t := &sweep{probes: map[byte][]*probe{}, lists: map[List]bool{}}
	indexOf := memoizedIndex()

	var all []*probe
	for _, protocol := range protocols() {
		for _, p := range packets {
			t.probes[protocol] = append(t.probes[protocol], newSweepProbe(p, protocol, indexOf))
		}
		all = append(all, t.probes[protocol]...)
	}
	t.bases = slices.DeleteFunc(slices.Clone(bases), func(b baseChain) bool { return !b.sees(all[0]) })
	t.readAll()

	for _, p := range all {
		seen := map[chainID]bool{}
		for i, b := range t.bases {
			p.marked = p.marked || t.mayMark(chainID{i, b.start}, p, seen)
		}
	}
	if slices.ContainsFunc(all, func(p *probe) bool { return p.marked }) {
		t.readAll()
	}
	return t, t.err
}

// newSweepProbe returns the first packet of a connection whose addresses and destination port vary.
func newSweepProbe(p Packet, protocol byte, indexOf func(string) uint32) *probe {
	p.Peers, p.SrcPort = []netip.Addr{InternetAddress(p.Dst.Is4())}, clientPort
	p.UDP = protocol != unix.IPPROTO_TCP
	if protocol != unix.IPPROTO_SCTP {
		return newProbe(p, indexOf)
	}

	ports := newProbe(p, indexOf).segment[:4]
	p.Protocol = protocol
	sctp := newProbe(p, indexOf)
	sctp.segment = ports
	return sctp
}

// mayMark reports whether a chain may give a probe a mark.
func (t *sweep) mayMark(id chainID, p *probe, seen map[chainID]bool) bool {
	if seen[id] {
		return false
	}
	seen[id] = true

	return slices.ContainsFunc(t.chains[id], func(c piece) bool {
		if !c.hasProbe(p) {
			return false
		}
		return c.marks || (c.verdict == jump && t.mayMark(chainID{id.base, c.chain}, p, seen))
	})
}

func (t *sweep) readAll() {
	t.chains, t.order = map[chainID][]piece{}, nil
	t.accepts = 0

	for i, b := range t.bases {
		t.read(chainID{i, b.start})
	}
}

// read reads a chain and those that it jumps to. It skips kube-proxy's, which are about Services.
func (t *sweep) read(id chainID) {
	if _, known := t.chains[id]; known || strings.HasPrefix(id.name, "KUBE-") {
		return
	}

	var pieces []piece
	b := t.bases[id.base]
	err := b.rules(id.name, func(r rule) bool {
		added, final := t.piecesOf(r, b.hook)
		for _, p := range added {
			pieces = appendPiece(pieces, p)
		}
		if slices.ContainsFunc(added, func(p piece) bool { return p.verdict == accept }) {
			t.accepts++
		}
		return !final
	})
	t.err = cmp.Or(t.err, err)

	t.chains[id], t.order = pieces, append(t.order, id)
	for i, p := range pieces {
		pieces[i].parts = []region{union(p.parts)}
		if p.verdict == jump {
			t.read(chainID{id.base, p.chain})
		}
	}
}

// appendPiece joins consecutive rules with the same effect, such as a list of bans. Their order does not matter.
func appendPiece(pieces []piece, p piece) []piece {
	for i := len(pieces) - 1; i >= 0 && pieces[i].step == p.step; i-- {
		if pieces[i].scope == p.scope {
			pieces[i].parts = append(pieces[i].parts, p.parts...)
			return pieces
		}
	}
	return append(pieces, p)
}

// piecesOf returns the effects of a rule, and whether no packet gets past it.
func (t *sweep) piecesOf(r rule, hook int) (all []piece, final bool) {
	var limits *bounds
	final = true
	evaluate := func(p *probe) []piece {
		p.hook, p.askedLink = hook, false

		// Most rules cannot match any client of this protocol and family, and then need no bounds.
		p.ordinary = nil
		rough := t.try(r, p, netip.Addr{}, 0, netip.Addr{})
		final = final && rough.final()
		if rough.hasNoEffect() {
			return nil
		}

		if limits == nil {
			limits = boundsOf(r, p)
			t.recordLists(limits.unread, hook, rough.verdict)
		}
		p.ordinary = limits
		return t.tryCells(r, p)
	}

	for _, protocol := range protocols() {
		all = append(all, forEachLink(t.probes[protocol], evaluate)...)
	}
	t.work += sweepWorkPerObject / 3 // This is for reading the rule.
	return all, final
}

// recordLists records the lists of a rule. In prerouting, they matter only if it drops packets.
func (t *sweep) recordLists(lists []List, hook int, v verdict) {
	for _, l := range lists {
		l.Allows = l.Allows != (v == accept || v == back)
		if hook != nft.Prerouting || v == drop {
			t.lists[l] = t.lists[l] || hook != nft.Input
		}
	}
}

// forEachLink returns the pieces for probes that differ only in their links. Most rules treat them all alike.
func forEachLink(probes []*probe, evaluate func(*probe) []piece) (all []piece) {
	first, alike := evaluate(probes[0]), true
	for i, p := range probes {
		own := first
		if i > 0 && (probes[0].askedLink || p.marked != probes[0].marked) {
			own = evaluate(p)
			alike = alike && slices.EqualFunc(own, first, piece.equal)
		}

		for _, c := range own {
			c.probe = p
			all = append(all, c)
		}
	}

	if alike {
		return first
	}
	return all
}

// try evaluates a rule for one packet. The zero values are unknown.
func (t *sweep) try(r rule, p *probe, at netip.Addr, port int, from netip.Addr) step {
	t.work++
	p.setDestination(at, uint16(port))
	p.setPeer(from)
	return r(p)
}

// tryCells evaluates a rule once for each cell of its bounds.
func (t *sweep) tryCells(r rule, p *probe) (all []piece) {
	limits := p.ordinary
	for _, at := range limits.byAddress[destination] {
		first := len(all)
		add := func(s step, b band) {
			i := slices.IndexFunc(all[first:], func(p piece) bool { return p.step == s })
			if i < 0 {
				i = len(all) - first
				all = append(all, piece{scope{protocol: p.protocol(), at: at}, s, []region{nil}})
			}
			all[first+i].parts[0] = all[first+i].parts[0].extend(b)
		}

		for _, some := range limits.byPort {
			try := func(from netip.Addr) step {
				return t.try(r, p, limits.address(destination, at), limits.port(some), from)
			}
			if try(netip.Addr{}).hasNoEffect() {
				continue
			}

			var steps []step
			sources := map[step][]nft.Range{}
			for _, from := range limits.byAddress[source] {
				s := try(limits.address(source, from))
				if s.hasNoEffect() {
					continue
				}
				if sources[s] == nil {
					steps = append(steps, s)
				}
				sources[s] = append(sources[s], from)
			}
			for _, s := range steps {
				add(s, band{some, nft.Merge(sources[s])})
			}
		}
	}
	return all
}

// A reach has the packets that rules may drop, and those that may return from them. The two overlap where a rule cannot
// be decoded. All other packets are accepted.
type reach struct {
	dropped, returned region
	ended             region // These packets certainly do not get to the next rule.
}

// then returns the reach of two consecutive parts of a chain.
func (r reach) then(o reach) reach {
	return reach{
		dropped:  r.dropped.plus(o.dropped.minus(r.ended)),
		returned: r.returned.plus(o.returned.minus(r.ended)),
		ended:    r.ended.plus(o.ended),
	}
}

// A regionWalk follows the packets of one probe to one address through the chains of a sweep.
type regionWalk struct {
	*sweep
	probe       *probe
	at          netip.Addr
	skipUnknown bool // Rules that cannot be decoded have no effect.

	known      map[chainID]reach
	metUnknown bool
}

func (t *sweep) walk(p *probe, at netip.Addr) *regionWalk {
	return &regionWalk{sweep: t, probe: p, at: at, known: map[chainID]reach{}}
}

// through returns the reach of a chain. The packets that get past its last rule return.
func (w *regionWalk) through(id chainID) reach {
	if r, ok := w.known[id]; ok {
		return r
	}

	// The placeholder ends a loop of jumps, which we may see if the rules change between two reads.
	whole := regionOf(allPorts(), w.at)
	w.known[id] = reach{dropped: whole}

	r := w.throughPieces(id.base, w.chains[id]).then(reach{returned: whole, ended: whole})
	w.known[id] = r
	return r
}

// throughPieces combines the halves of a chain, so that its cost does not grow with the square of its length.
func (w *regionWalk) throughPieces(base int, pieces []piece) reach {
	switch len(pieces) {
	case 0:
		return reach{}
	case 1:
		return w.apply(base, pieces[0])
	}

	half := len(pieces) / 2
	return w.throughPieces(base, pieces[:half]).then(w.throughPieces(base, pieces[half:]))
}

func (w *regionWalk) apply(base int, p piece) (r reach) {
	if !p.has(w.probe, w.at) || p.verdict == next || (w.skipUnknown && p.match != always) {
		return r
	}

	hit := p.parts[0]
	r.ended = hit
	switch p.verdict {
	case drop:
		r.dropped = hit
	case back:
		r.returned = hit
	case jump:
		called := w.through(chainID{base, p.chain})
		r.dropped = hit.within(called.dropped)
		if p.isGoto {
			r.returned = hit.within(called.returned)
		} else {
			r.ended = hit.minus(called.returned)
		}
	}

	if p.match != always {
		r.ended, w.metUnknown = nil, true
	}
	return r
}

// refused returns the packets that the base chain with an index may drop, by a rule or by its policy.
func (w *regionWalk) refused(base int) region {
	b := w.bases[base]
	r := w.through(chainID{base, b.start})
	if b.drops {
		return r.dropped.plus(r.returned)
	}
	return r.dropped
}

// fingerprint is equal for two walks that meet the same pieces.
func (w *regionWalk) fingerprint() string {
	var met strings.Builder
	for _, id := range w.order {
		for _, p := range w.chains[id] {
			if p.has(w.probe, w.at) {
				met.WriteByte('+')
			} else {
				met.WriteByte('-')
			}
		}
	}
	return met.String()
}
