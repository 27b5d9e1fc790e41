package firewall

import (
	"cmp"
	"math/big"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// These limit the memory and the time of one [Firewall.Evaluate]. Beyond them, rules count as unknown.
const (
	mostChains = 1000
	mostSteps  = 10_000
	mostTrials = 300_000 // evaluations of a rule for a single peer
)

// A rule returns its effect on a packet.
type rule func(*probe) step

// A base is a chain at a hook, of nftables or of iptables-legacy.
type base struct {
	family byte
	hook   int
	nat    bool
	drops  bool // by its policy
	legacy bool
	title  string
	table  string // of nftables
	start  string // the argument of rules for this chain

	// rules calls yield for the rules of a chain of the same table, until it returns false.
	// A rule is valid only during the call.
	rules func(chain string, yield func(rule) bool) error
}

// sees reports whether a packet passes the chain.
func (b base) sees(p *probe) bool {
	hooks := [...][]int{
		Forwarded: {nft.Prerouting, nft.Forward, nft.Postrouting},
		Input:     {nft.Prerouting, nft.Input},
		Output:    {nft.Output, nft.Postrouting},
	}[p.Path]
	return (b.family == p.family() || b.family == unix.NFPROTO_INET) &&
		slices.Contains(hooks, b.hook) && (!b.nat || p.FollowNAT)
}

// A simulation evaluates chains for packets. It reads each chain once for all packets, and keeps only the rules
// that may match.
type simulation struct {
	chains, steps, trials int // so far
	rules                 int
	err                   error
}

// run returns the results of packets. Marks are 0 at first; a packet that may get a mark is evaluated again with
// an unknown one.
func (t *simulation) run(bases []base, probes []*probe) []Result {
	t.pass(bases, probes)
	t.pass(bases, slices.DeleteFunc(slices.Clone(probes), func(p *probe) bool { return !p.getsMark }))
	results := make([]Result, len(probes))
	for i, p := range probes {
		results[i] = p.result
	}
	return results
}

func (t *simulation) pass(bases []base, probes []*probe) {
	for _, p := range probes {
		p.result, p.marked = Result{risks: make([]int, max(1, len(p.Peers)))}, p.getsMark
	}
	for _, b := range bases {
		seen := slices.DeleteFunc(slices.Clone(probes), func(p *probe) bool { return !b.sees(p) })
		chains := map[string][][]step{}
		for i, p := range seen {
			b.evaluate(p, func(chain string) []step {
				if chains[chain] == nil {
					chains[chain] = t.read(b, chain, seen)
				}
				return chains[chain][i]
			})
		}
	}
}

// evaluate adds the effect of the chain to the result of a packet.
func (b base) evaluate(p *probe, steps func(chain string) []step) {
	var w walk
	var possible verdict
	blocked := false
	for peer := range p.result.risks {
		if peer == 0 || w.varies {
			w = walk{steps: steps, peer: peer, known: map[string]verdict{}}
			possible = w.through(b.start)
		}
		p.getsMark = p.getsMark || w.marked
		if possible&translate != 0 && b.hook == nft.Postrouting {
			p.result.SNAT = b.title
		} else if possible&translate != 0 {
			p.result.DNAT = b.title
		}
		if (p.DNAT || p.SNAT) && b.hook != nft.Forward {
			continue // the packet has other addresses at this hook
		}
		final := possible
		if possible&back != 0 && b.drops {
			final = possible&^back | drop
		}
		risk := w.risk(final)
		p.result.risks[peer] += risk
		if risk == certain && !blocked {
			blocked = true
			p.result.Blocks = append(p.result.Blocks, b.block(p, peer, possible&back != 0))
		}
	}
}

func (b base) block(p *probe, peer int, policy bool) Block {
	found := Block{By: b.title, Legacy: b.legacy, Amendable: policy && !b.legacy && b.hook == nft.Forward}
	if len(p.Peers) > 0 {
		found.Peer = p.Peers[peer]
	}
	switch {
	case b.legacy:
		found.By = "the " + b.title
	case policy:
		found.By = "the policy of " + b.title
	default:
		found.By = "a rule of " + b.title
	}
	return found
}

// read returns the steps of a chain for each packet.
func (t *simulation) read(b base, chain string, probes []*probe) [][]step {
	all, ended := make([][]step, len(probes)), make([]bool, len(probes))
	t.chains++
	exhausted := func() bool { return t.chains > mostChains || t.steps > mostSteps || t.err != nil }
	if !exhausted() {
		err := b.rules(chain, func(r rule) bool {
			t.rules++
			for i, p := range probes {
				if !ended[i] {
					p.hook = b.hook
					all[i] = t.extend(all[i], r, p)
					ended[i] = len(all[i]) > 0 && all[i][len(all[i])-1].final()
				}
			}
			return slices.Contains(ended, false) && !exhausted()
		})
		t.err = cmp.Or(t.err, err)
	}
	if exhausted() {
		for i := range all {
			all[i] = append(all[i], unknown())
		}
	}
	return all
}

// extend appends the effect of a rule. It evaluates the rule for each peer only if the address of the peer decides.
func (t *simulation) extend(steps []step, r rule, p *probe) []step {
	p.setPeer(netip.Addr{})
	s := r(p)
	switch {
	case s.idle():
		return steps
	case s.match == perhaps && p.askedPeer && t.trials < mostTrials:
		return append(steps, t.byPeer(r, p)...)
	case s.verdict == drop && len(steps) > 0 && steps[len(steps)-1] == s: // a list of blocked addresses
		return steps
	}
	t.steps++
	return append(steps, s)
}

func (t *simulation) byPeer(r rule, p *probe) (steps []step) {
	t.trials += len(p.Peers)
	for i, peer := range p.Peers {
		p.setPeer(peer)
		s := r(p)
		if s.idle() {
			continue
		}
		at := slices.IndexFunc(steps, func(other step) bool {
			other.peers = nil
			return other == s
		})
		if at < 0 {
			s.peers = new(big.Int)
			at, steps = len(steps), append(steps, s)
		}
		steps[at].peers.SetBit(steps[at].peers, i, 1)
	}
	t.steps += len(steps)
	return steps
}
