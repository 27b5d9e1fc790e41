package firewall

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A sweep evaluates chains for all destination ports and source addresses at once, where a [simulation] takes one
// packet. Its probes have one family, and neither a port nor, unless they are [probe].usual, a source.
type sweep struct {
	work int // evaluations of rules and operations on ranges, counted against maxSweepWork
	err  error
}

// maxSweepWork limits the time of a sweep to about a second. Beyond it, rules may have any effect.
const maxSweepWork = 2_000_000

// A piece is the effect of a rule on a region.
type piece struct {
	step
	parts []region // their union is the region
}

// A reach has the possible verdicts of a chain. The regions overlap where a rule cannot be decoded.
type reach struct{ accepted, dropped, returned region }

// run returns the possible verdicts of each base chain, before its policy, for each probe. As in a simulation, a probe
// that may get a mark is evaluated again with an unknown one.
func (t *sweep) run(bases []baseChain, probes []*probe) [][]reach {
	all := t.runPass(bases, probes)
	if !slices.ContainsFunc(probes, func(p *probe) bool { return p.getsMark }) {
		return all
	}

	for _, p := range probes {
		p.marked = p.getsMark
	}
	return t.runPass(bases, probes)
}

func (t *sweep) runPass(bases []baseChain, probes []*probe) (all [][]reach) {
	for _, b := range bases {
		chains := map[string][][]piece{}
		reaches := make([]reach, len(probes))
		for i, p := range probes {
			w := regionWalk{sweep: t, probe: p, pieces: func(chain string) []piece {
				if chains[chain] == nil {
					chains[chain] = t.readChain(b, chain, probes)
				}
				return chains[chain][i]
			}}
			reaches[i] = w.through(b.start, regionOf(allPorts(), p.Dst), 0)
		}
		all = append(all, reaches)
	}
	return all
}

// readChain returns the pieces of a chain for each probe.
func (t *sweep) readChain(b baseChain, chain string, probes []*probe) [][]piece {
	all := make([][]piece, len(probes))
	if strings.HasPrefix(chain, "KUBE-") { // they are about Services, and their ipsets would put each port in doubt
		return all
	}

	err := b.rules(chain, func(r rule) bool {
		limits := &bounds{like: probes[0].Dst, onlyPorts: probes[0].usual}
		r(&probe{Packet: probes[0].Packet, header: probes[0].header, bounds: limits})

		byPort, bySource := limits.cells()
		for i, p := range probes {
			p.hook = b.hook
			all[i] = t.appendPieces(all[i], r, p, byPort, bySource)
		}
		return t.work < maxSweepWork
	})
	t.err = cmp.Or(t.err, err)

	for _, pieces := range all {
		for i := range pieces {
			pieces[i].parts = []region{union(pieces[i].parts)}
		}
	}
	return all
}

// appendPieces appends the effects of a rule, which it evaluates once for each cell.
func (t *sweep) appendPieces(pieces []piece, r rule, p *probe, byPort []ports, bySource []nft.Range) []piece {
	try := func(port int, from netip.Addr) step {
		t.work++
		p.setPort(uint16(port))
		if !p.usual {
			p.setPeer(from)
		}
		return r(p)
	}

	switch s := try(0, netip.Addr{}); {
	case s.hasNoEffect():
		return pieces
	case s.match == always || byPort == nil:
		return appendPiece(pieces, s, regionOf(allPorts(), p.Dst))
	}

	var steps []step
	regions := map[step]region{}
	for _, some := range byPort {
		sources := map[step][]nft.Range{}
		for _, from := range bySource {
			if s := try(some.first, from.First); !s.hasNoEffect() {
				sources[s] = append(sources[s], from)
				if !slices.Contains(steps, s) {
					steps = append(steps, s)
				}
			}
		}
		for s, ranges := range sources {
			regions[s] = regions[s].extend(band{some, nft.Merge(ranges)})
		}
	}

	for _, s := range steps {
		pieces = appendPiece(pieces, s, regions[s])
	}
	return pieces
}

// appendPiece joins consecutive rules with the same effect, such as a list of blocked addresses.
func appendPiece(pieces []piece, s step, r region) []piece {
	if last := len(pieces) - 1; last >= 0 && pieces[last].step == s {
		pieces[last].parts = append(pieces[last].parts, r)
		return pieces
	}
	return append(pieces, piece{s, []region{r}})
}

// A regionWalk follows the packets of one probe through chains.
type regionWalk struct {
	*sweep
	probe  *probe
	pieces func(chain string) []piece
}

// maxDepth is the kernel's limit for nested jumps. It ends the loops that we may see if rules change between two reads.
const maxDepth = 16

// through returns the possible verdicts of a chain for the packets of a region.
func (w regionWalk) through(chain string, left region, depth int) (r reach) {
	pieces := w.pieces(chain)
	for _, p := range pieces {
		for _, b := range left {
			w.work += 1 + len(b.sources)/8
		}
		if w.work >= maxSweepWork {
			break
		}

		ignored := w.probe.usual && p.match != always
		hit := left.within(p.parts[0])
		if ignored || len(hit) == 0 {
			continue
		}

		w.probe.getsMark = w.probe.getsMark || p.marks
		goesOn := w.apply(&r, p.step, hit, depth)
		if p.match == always {
			left = left.minus(hit).plus(goesOn)
		}
	}

	if w.work >= maxSweepWork || depth > maxDepth {
		r.accepted, r.dropped = r.accepted.plus(left), r.dropped.plus(left)
	}
	r.returned = r.returned.plus(left)
	return r
}

// apply adds the effect of a step to r, and returns the packets that may reach the next rule although they match.
func (w regionWalk) apply(r *reach, s step, hit region, depth int) (goesOn region) {
	switch s.verdict {
	case accept:
		r.accepted = r.accepted.plus(hit)
	case drop:
		r.dropped = r.dropped.plus(hit)
	case back:
		r.returned = r.returned.plus(hit)
	case jump:
		if depth > maxDepth {
			return hit
		}

		called := w.through(s.chain, hit, depth+1)
		r.accepted, r.dropped = r.accepted.plus(called.accepted), r.dropped.plus(called.dropped)
		if !s.isGoto {
			return called.returned
		}
		r.returned = r.returned.plus(called.returned)
	default:
		return hit
	}
	return nil
}
