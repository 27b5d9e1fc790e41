package firewall

import (
	"math/big"
	"net/netip"
	"time"
)

// A Packet is an example of the packets that a firewall has to pass.
type Packet struct {
	Path     Path
	In, Out  string     // interfaces; "" is unknown
	Src, Dst netip.Addr // as the filter chains see them

	// Peers fills in whichever of Src and Dst is invalid. The Packet then stands for one packet per address.
	Peers []netip.Addr

	UDP              bool   // otherwise TCP
	Protocol         byte   // an IP protocol without ports; overrides UDP and TCP
	SrcPort, DstPort uint16 // 0 is unknown
	Data             []byte // the beginning of the payload

	Reply      bool // of an established connection; otherwise the first packet
	Untracked  bool
	DNAT, SNAT bool // of its connection
	Bridged    bool // between two ports of a bridge
	Admitted   bool // assume that the rules of [Firewall.Admit] accept it, whether or not they exist yet
	FollowNAT  bool // also evaluate the chains that translate addresses
}

// A Path is the route of a packet through the hooks of a host.
type Path int

// These are the paths.
const (
	Forwarded Path = iota
	Input
	Output
)

// Answer returns the reply to a first packet.
func (p Packet) Answer() Packet {
	p.In, p.Out = p.Out, p.In
	p.Src, p.Dst = p.Dst, p.Src
	p.SrcPort, p.DstPort = p.DstPort, p.SrcPort
	p.Path = [...]Path{Forwarded: Forwarded, Input: Output, Output: Input}[p.Path]
	p.Reply = true
	return p
}

func (p Packet) is4() bool { return p.Src.Is4() || p.Dst.Is4() }

// A Result is the effect of the firewalls on a [Packet].
type Result struct {
	Blocks     []Block
	DNAT, SNAT string // a chain that may translate the packet, if any

	risks []int // for each peer; 0: the packet certainly passes. It is nil without any chain, and may be shared.
}

// Safer reports whether the packet is more likely to pass than another packet with the same peers, for at
// least one peer.
func (f Result) Safer(other Result) bool {
	for i, risk := range f.risks {
		if risk < other.risks[i] {
			return true
		}
	}
	return false
}

// A Block is a chain that certainly drops a packet.
type Block struct {
	By        string     // such as "the policy of chain FORWARD in the nftables table ip filter"
	Legacy    bool       // the chain belongs to iptables-legacy
	Amendable bool       // the rules of [Firewall.Admit] would replace the policy that drops the packet
	Peer      netip.Addr // the first of [Packet].Peers whose packet is dropped
}

// match is the result of comparing a rule with a packet, in three-valued logic: it is "perhaps" for conditions that
// cannot be decoded. The values are ordered so that min is AND and max is OR.
type match int

const (
	never match = iota
	perhaps
	always
)

// both is the match of two conditions.
func both(a, b match) match { return min(a, b) }

func matches(ok bool) match {
	if ok {
		return always
	}
	return never
}

// negateIf applies a rule's "!": it swaps always and never if inverted is true.
func (m match) negateIf(inverted bool) match {
	if inverted {
		return always - m
	}
	return m
}

// A verdict is one bit, so that the possible verdicts of a chain are one value.
type verdict int

const (
	next   verdict = 0 // the rule has no verdict
	accept verdict = 1 << iota
	drop
	back // continue in the calling chain, or apply the policy
	jump
	translate
)

// A step is the effect of a rule on a packet.
type step struct {
	match   match
	verdict verdict
	chain   string   // to jump to
	isGoto  bool     // the jump does not return to this chain
	marks   bool     // the rule sets a mark of the packet or its connection
	peers   *big.Int // a bit for each peer that the step applies to; nil: all
}

// unknown is the step for rules that are not evaluated.
func unknown() step { return step{match: perhaps, verdict: accept} }

// hasNoEffect reports whether the rule neither gives the packet a verdict nor marks it.
func (s step) hasNoEffect() bool { return s.match == never || (s.verdict == next && !s.marks) }

// final reports whether packets cannot reach the next rule.
func (s step) final() bool {
	return s.match == always && s.peers == nil && s.verdict != next && (s.verdict != jump || s.isGoto)
}

// A walk follows the packet of one peer through chains.
type walk struct {
	steps func(chain string) []step
	peer  int
	known map[string]verdict // by chain

	accepts int  // rules that may accept the packet
	marked  bool // a rule may have set a mark
	varies  bool // the packets of other peers may take another way
}

// through returns the possible verdicts for the packet in a chain. It follows jumps, so jump is never among them.
func (w *walk) through(chain string) (possible verdict) {
	if v, ok := w.known[chain]; ok {
		return v
	}

	// The placeholder ends a loop of jumps, which we may see if the rules change between two reads.
	w.known[chain] = accept
	defer func() { w.known[chain] = possible }()

	for _, s := range w.steps(chain) {
		w.varies = w.varies || s.peers != nil
		if s.peers != nil && s.peers.Bit(w.peer) == 0 {
			continue
		}

		w.marked = w.marked || s.marks
		v := s.verdict
		goesOn := s.match != always || s.verdict == next
		if v == accept {
			w.accepts++
		}
		if v == jump {
			v = w.through(s.chain)
			if v&back != 0 && !s.isGoto {
				v &^= back
				goesOn = true
			}
		}

		possible |= v
		if !goesOn {
			return possible
		}
	}
	return possible | back
}

// certain is the risk of a packet that a chain certainly drops.
const certain = 1 << 20

// risk rates the possible verdicts of a base chain after its policy. Of two packets in doubt, the one with more rules
// that may accept it is safer.
func (w *walk) risk(possible verdict) int {
	switch {
	case possible == drop:
		return certain
	case possible&drop != 0:
		return max(1, 1000-w.accepts)
	}
	return 0
}

// A Cache keeps state between repeated [Firewall] calls for one purpose. It is not safe for concurrent use.
type Cache struct {
	// Rest is the time to wait after the last call. It grows with the rules that were read, so that the share of
	// CPU time does not.
	Rest time.Duration

	generation uint32    // the nftables generation ID, which is never 0
	expires    time.Time // when the results expire even if the generation stays; zero means never
	packets    []Packet
	results    []Result
}

func (cache *Cache) validAt(generation uint32) bool {
	return cache.generation == generation && (cache.expires.IsZero() || time.Now().Before(cache.expires))
}

// restPerObject is about 200 times the time to read and evaluate a chain or a rule.
const restPerObject = 2 * time.Millisecond
