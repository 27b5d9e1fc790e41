package firewall

import (
	"cmp"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// An inputPolicy is what the input chains of all tables let the external hosts of one family do.
type inputPolicy struct {
	open      bool     // The host accepts incoming connections on all links.
	openLinks []string // Otherwise it accepts them on these.

	// The rest describes the other links.
	entrances   []entrance
	trusted     []nft.Range // These sources may connect to all ports at all entrances.
	chains      [][]forwardRule
	omittedBans int
	unread      []List
	closedBy    Chain
	undecidedBy string
}

// An entrance has the verdicts for connections through one of the host's links to one of its addresses.
type entrance struct {
	link     string
	at       netip.Addr
	protocol byte
	*verdicts
}

// verdicts has the connections that the input chains certainly accept, and those that they accept unless a rule that
// cannot be decoded drops them.
type verdicts struct {
	accepted, undecided region

	closedBy    *baseChain // With this chain, minClosedPorts are refused. It is nil on an open link.
	undecidedBy string
}

// anyLink stands for the links that no rule names, such as those that the host does not have yet.
const anyLink = "?"

// clientPort stands for the ephemeral ports, and unnamedPort for the ports that firewalls do not name.
const clientPort, unnamedPort = 40000, 40001

// minClosedPorts is the number of refused ports from which a link counts as closed. A host that blocks a few services
// still accepts incoming connections.
const minClosedPorts = 1000

// maxDestinations limits the ranges of destinations that the rules may tell apart. Beyond it, only the host's present
// addresses get verdicts.
const maxDestinations = 100

// An inputCache has the last inputPolicy. It has a pause of its own, so that a costly one does not delay the repair of
// rules.
type inputCache struct {
	inputPolicy
	uplinks   []string
	addresses []netip.Addr
	due       time.Time // The chains are not read again before then.

	accepts  int       // The policy comes from this many rules that accept.
	shrunkAt time.Time // Since then, each reading has found fewer.
}

const (
	sweepWorkPerObject = 100                    // This work takes about as long as reading one object.
	minInputRest       = 250 * time.Millisecond // Shorter pauses are skipped.
	legacyInterval     = 2 * time.Second        // iptables-legacy has no generation that tells of a change.

	// settleTime is how long rules that accept must be missing before their ports close. For each ban, ufw empties its
	// chain and then fills it again. A flush of all rules counts at once.
	settleTime = 2 * time.Second
)

// refresh evaluates the input chains again, unless it is too early.
func (v *inputCache) refresh(s *reader, bases []baseChain, a Admission) error {
	sameHost := slices.Equal(v.uplinks, a.Uplinks) && slices.Equal(v.addresses, a.Addresses)
	if sameHost && time.Now().Before(v.due) {
		s.expireAt(v.due)
		return nil
	}

	before := s.work
	legacy, err := legacyInput(&s.work)
	if err != nil {
		return err
	}
	if len(legacy) > 0 {
		s.expireAt(time.Now().Add(legacyInterval))
	}

	in, err := newInputSweep(slices.Concat(bases, legacy), a)
	if err != nil {
		return err
	}

	mayBeRefilled := sameHost && 0 < in.accepts && in.accepts < v.accepts
	if mayBeRefilled && !v.hasSettled() {
		s.expireAt(v.shrunkAt.Add(settleTime))
	} else {
		*v = inputCache{inputPolicy: in.policy(), uplinks: a.Uplinks, addresses: a.Addresses, accepts: in.accepts}
	}

	if rest := time.Duration(s.work-before+in.work/sweepWorkPerObject) * restPerObject; rest >= minInputRest {
		v.due = time.Now().Add(rest)
	}
	s.work = before
	return nil
}

// hasSettled records that rules are missing, and reports whether they have been for long enough.
func (v *inputCache) hasSettled() bool {
	v.shrunkAt = cmp.Or(v.shrunkAt, time.Now())
	return time.Since(v.shrunkAt) >= settleTime
}

// legacyInput returns the chains of iptables-legacy that packets to the host traverse.
func legacyInput(work *int) ([]baseChain, error) {
	bases, err := legacyBases(maxInputBytes, work)
	if err != nil && !errors.Is(err, unix.EPERM) { // nftables does not need CAP_NET_RAW
		return nil, err
	}
	return slices.DeleteFunc(bases, func(b baseChain) bool { return b.nat || b.hook > nft.Input }), nil
}

// An inputSweep is a sweep of the input chains, with a packet for each link.
type inputSweep struct {
	*sweep
	links     []string
	addresses []netip.Addr
	known     map[string]*verdicts // The keys are fingerprints, because most links and addresses are treated alike.
}

func newInputSweep(bases []baseChain, a Admission) (in inputSweep, err error) {
	in = inputSweep{links: append(slices.Clone(a.Uplinks), anyLink), addresses: a.Addresses}
	in.known = map[string]*verdicts{}

	var packets []Packet
	for _, link := range in.links {
		packets = append(packets, Packet{Path: Input, In: link, Dst: a.Addresses[0]})
	}
	in.sweep, err = newSweep(bases, packets)
	return in, err
}

// policy evaluates the chains.
func (in inputSweep) policy() (p inputPolicy) {
	var closed []string
	for _, link := range in.links {
		entrances := in.entrancesOf(link)
		i := slices.IndexFunc(entrances, func(e entrance) bool {
			return e.closedBy != nil && e.protocol != unix.IPPROTO_SCTP
		})

		if i >= 0 {
			closed = append(closed, link)
			p.closedBy = cmp.Or(p.closedBy, in.describe(*entrances[i].closedBy))
		}
		switch {
		case link == anyLink:
		case i >= 0:
			p.entrances = append(p.entrances, entrances...)
		default:
			p.openLinks = append(p.openLinks, link)
		}
	}
	if len(closed) == 0 {
		return inputPolicy{open: true}
	}

	for _, e := range p.entrances {
		p.undecidedBy = cmp.Or(p.undecidedBy, e.undecidedBy)
	}
	for list, forwarded := range in.lists {
		if !forwarded {
			p.unread = append(p.unread, list)
		}
	}
	slices.SortFunc(p.unread, List.compare)

	p.trusted = trustedSources(p.entrances, in.addresses[0])
	p.chains, p.omittedBans = portChains(in.sections(closed))
	return p
}

func (in inputSweep) entrancesOf(link string) (all []entrance) {
	for _, at := range in.addresses {
		for _, protocol := range protocols() {
			all = append(all, entrance{link, at, protocol, in.verdictsOf(link, at, protocol)})
		}
	}
	return all
}

// verdictsOf combines the verdicts of all input chains. Those of prerouting apply to host ports anyway.
func (in inputSweep) verdictsOf(link string, at netip.Addr, protocol byte) *verdicts {
	p := in.probes[protocol][slices.Index(in.links, link)]
	key := in.walk(p, at).fingerprint()
	if known, ok := in.known[key]; ok {
		return known
	}

	v := &verdicts{accepted: regionOf(allPorts(), at)}
	decoded := v.accepted
	for i, b := range in.bases {
		if b.hook != nft.Input {
			continue
		}

		w := in.walk(p, at)
		refused := w.refused(i)
		v.accepted = v.accepted.minus(refused)
		if w.metUnknown {
			w = in.walk(p, at)
			w.skipUnknown = true
			byDecoded := w.refused(i)
			if len(refused.minus(byDecoded)) > 0 {
				v.undecidedBy = cmp.Or(v.undecidedBy, b.title)
			}
			refused = byDecoded
		}

		decoded = decoded.minus(refused)
		if v.closedBy == nil && allPorts().last-decoded.publicPorts() >= minClosedPorts {
			v.closedBy = &in.bases[i]
		}
	}

	v.undecided = decoded.minus(v.accepted)
	in.known[key] = v
	return v
}

// describe names an input chain. It recognizes the programs that manage iptables by the names of their chains.
func (t *sweep) describe(b baseChain) Chain {
	c := b.describe()
	for _, id := range t.order {
		switch {
		case t.bases[id.base].title != b.title:
		case strings.HasPrefix(id.name, "ufw-"), strings.HasPrefix(id.name, "ufw6-"):
			c.Tool = UFW
		case id.name == "INPUT_ZONES":
			c.Tool = Firewalld
		}
	}
	return c
}

// trustedSources returns the sources that may connect to all ports at all entrances.
func trustedSources(entrances []entrance, like netip.Addr) []nft.Range {
	sources, seen := []nft.Range{allSources(like)}, map[*verdicts]bool{}
	for _, e := range entrances {
		if !seen[e.verdicts] {
			seen[e.verdicts] = true
			for _, b := range regionOf(allPorts(), like).minus(e.accepted) {
				sources = subtract(sources, b.sources)
			}
		}
	}
	return sources
}

// sections returns the verdicts of some links for all destinations, the more specific sections first.
func (in inputSweep) sections(links []string) (all []section) {
	named, usual := in.destinations()
	for _, protocol := range protocols() {
		var elsewhere []section
		if usual.IsValid() {
			elsewhere = in.sectionsAt(links, usual, protocol)
		}

		for _, at := range named {
			here := in.sectionsAt(links, at.First, protocol)
			if slices.EqualFunc(here, elsewhere, section.equal) {
				continue
			}
			for _, prefix := range prefixesOf(at) {
				for _, s := range here {
					s.at = prefix
					all = append(all, s)
				}
			}
		}
		all = append(all, elsewhere...)
	}
	return all
}

// sectionsAt returns a section for what all the links accept, after one for each link that accepts more.
func (in inputSweep) sectionsAt(links []string, at netip.Addr, protocol byte) (all []section) {
	common := section{protocol: protocol, accepted: regionOf(allPorts(), at)}
	seen := map[*verdicts]bool{}
	for _, link := range links {
		v := in.verdictsOf(link, at, protocol)
		if !seen[v] {
			seen[v] = true
			common.accepted = common.accepted.within(v.accepted)
		}
		if link != anyLink {
			all = append(all, section{link: link, protocol: protocol, accepted: v.accepted})
		}
	}

	all = slices.DeleteFunc(all, func(s section) bool { return s.accepted.equal(common.accepted) })
	return append(all, common)
}

// destinations returns the ranges of addresses that the rules tell apart, and an address that stands for the widest.
// It leaves out those at which nobody reaches a host port.
func (in inputSweep) destinations() (named []nft.Range, usual netip.Addr) {
	var starts []netip.Addr
	for id, pieces := range in.chains {
		for _, p := range pieces {
			if in.bases[id.base].hook == nft.Input {
				starts = append(starts, p.at.First, p.at.Last.Next())
			}
		}
	}

	named = slices.DeleteFunc(splitAt(starts, in.addresses[0]), func(r nft.Range) bool {
		isMulticast := r.First.IsMulticast() && r.Last.IsMulticast()
		return isMulticast || (r.First.IsLoopback() && r.Last.IsLoopback())
	})
	if len(named) <= maxDestinations {
		return named, slices.MinFunc(named, widestFirst).First
	}

	named = nil
	for _, at := range in.addresses {
		named = append(named, nft.Range{First: at, Last: at})
	}
	return named, netip.Addr{}
}
