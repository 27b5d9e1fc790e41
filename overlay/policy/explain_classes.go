package policy

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// To judge a peer, a simulation must place it and update all peer sets. It therefore groups the peers, and the possible
// IPs of one peer, into classes that a pod's chain cannot tell apart, and judges one member of each class.

// runs splits the rules of a chain, which may be nil, where the tier or the action changes. It makes no difference
// which rule of a run matches.
func (c *chain) runs() (runs [][]allowRule) {
	if c == nil {
		return nil
	}

	for _, tier := range [][]tierRule{c.admin.all(), c.baseline.all()} {
		for i, r := range tier {
			if i == 0 || r.action != tier[i-1].action {
				runs = append(runs, nil)
			}
			runs[len(runs)-1] = append(runs[len(runs)-1], r.match)
		}
	}

	if own := c.ownChain(); own != nil {
		runs = append(runs, own.allowRules)
	}
	return runs
}

// An addressClass is equal for the possible IPs of a peer that have the same verdict in any case.
type addressClass struct {
	// only is set if the class has just this one IP.
	only netip.Addr

	// ranges records, for each list of [evaluation.distinctRanges], whether it contains the IPs of the class.
	ranges string
}

// addressClasses returns a function that classifies the possible IPs of the peer, which must be placed at one of them.
func (ev evaluation) addressClasses() func(netip.Addr) addressClass {
	lists, changesRules := ev.distinctRanges(), ev.addressMayChangeAdmission()
	return func(a netip.Addr) addressClass {
		if changesRules || ev.isOfNode(a) {
			return addressClass{only: a}
		}

		within := make([]byte, len(lists))
		for i, list := range lists {
			within[i] = bitIf(1, nft.Covers(list, a))
		}
		return addressClass{ranges: string(within)}
	}
}

// distinctRanges returns the lists of ranges that the pod's chain distinguishes for this connection: one for the
// ipBlocks of each run, and the Pod CIDRs.
func (ev evaluation) distinctRanges() [][]nft.Range {
	lists := [][]nft.Range{ev.ranges().sure, ev.ranges().doubtful}
	for _, run := range ev.rules.isolated[ev.direction][ev.pod.at].runs() {
		var blocks []nft.Range
		for _, r := range run {
			switch g := ev.rules.sets[r.set]; {
			case g == nil || !r.hasPort(ev.protocol, ev.port):
			case g.query == nil && g.without == "":
				blocks = append(blocks, g.spans...)
			case g.hasPorts() && ev.peer.listensAt(g.query.port, ev.port):
				blocks = append(blocks, g.query.spans...)
			}
		}

		if len(blocks) > 0 {
			lists = append(lists, nft.Merge(blocks))
		}
	}
	return lists
}

// addressMayChangeAdmission reports whether the peer's IP may decide which policies fit the node's budget.
func (ev evaluation) addressMayChangeAdmission() bool {
	if ev.peer.pod == nil {
		return false
	}

	for _, m := range ev.setCosts {
		if len(m.query.spans)+len(m.query.outside) > 0 {
			return !ev.peer.fits(ev.roomPerSet())
		}
	}
	return false
}

// fits reports whether an end's pod adds at most room elements to any peer set; see [index.roomPerSet].
func (p endpoint) fits(room int) bool { return len(p.pod.Ports) < room }

// listensAt reports whether the end is a pod that has a named port with this number.
func (p endpoint) listensAt(named Port, number uint16) bool {
	return p.pod != nil && slices.Contains(p.pod.portNumbers(named), number)
}

// peerClasses classifies the peers of a comparison.
type peerClasses struct {
	*index
	peers []*party

	initial []int             // the classes under a chain without peer sets
	traits  map[string][]byte // by the name of a peer set; see traitsIn
}

func newPeerClasses(x *index, peers []*party) *peerClasses {
	c := &peerClasses{index: x, peers: peers, traits: map[string][]byte{}}
	classes := map[string]int{}
	for _, p := range peers {
		key := fmt.Sprint(p.spans, p.protocol, p.port)
		if _, known := classes[key]; !known {
			classes[key] = len(classes)
		}
		c.initial = append(c.initial, classes[key])
	}
	return c
}

// under returns the class of each peer, and the number of classes. The pods of one class have the same port and, if
// they lack an IP, the same possible ones. Each peer set of the chain, which must be in c.rules, treats them alike.
func (c *peerClasses) under(rules *chain) (classOf []int, count int) {
	classOf, count = slices.Clone(c.initial), slices.Max(c.initial)+1
	done := map[string]bool{"": true}
	for _, r := range slices.Concat(rules.runs()...) {
		if done[r.set] {
			continue
		}
		done[r.set] = true

		// Split each class by the traits of its members.
		split := make([][allTraits + 1]int, count) // the new class plus one
		count = 0
		for i, traits := range c.traitsIn(r.set) {
			class := &split[classOf[i]][traits]
			if *class == 0 {
				count++
				*class = count
			}
			classOf[i] = *class - 1
		}
	}
	return classOf, count
}

// These bits are a peer's traits for a peer set. If it lacks an IP, they and the IP decide whether the set has it.
const (
	isSelected = 1 << iota // by its IP if it has one, and otherwise by its labels
	hasNamedPort
	allTraits = isSelected | hasNamedPort
)

// traitsIn returns the traits of each peer for a peer set. A set's name has the same meaning on all nodes.
func (c *peerClasses) traitsIn(set string) []byte {
	if c.traits[set] != nil {
		return c.traits[set]
	}

	q := c.rules.sets[set].query
	searches := map[string]search{} // by namespace
	traits := make([]byte, len(c.peers))
	for i, p := range c.peers {
		switch {
		case p.at.IsValid():
			traits[i] = bitIf(isSelected, c.rules.sets.has(set, p.at, p.port))
		case p.pod != nil && q != nil:
			s, known := searches[p.Namespace]
			if !known {
				s = c.search(q, p.Namespace)
				searches[p.Namespace] = s
			}
			traits[i] = bitIf(isSelected, s.has(p.pod, netip.Addr{})) |
				bitIf(hasNamedPort, q.port.Name != "" && p.listensAt(q.port, p.port))
		}
	}

	c.traits[set] = traits
	return traits
}

func bitIf(bit byte, condition bool) byte {
	if condition {
		return bit
	}
	return 0
}
