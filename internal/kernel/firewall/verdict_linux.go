package firewall

import (
	"cmp"
	"math/big"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// These limit the memory and the time of one [Firewall.Evaluate]. Beyond them, rules count as unknown.
const (
	maxChains = 1000
	maxSteps  = 10_000
	maxTrials = 300_000 // evaluations of a rule for a single peer
)

// A rule returns its effect on a packet.
type rule func(*probe) step

// A baseChain is a chain with a netfilter hook: an nftables base chain, or a built-in chain of iptables-legacy.
type baseChain struct {
	family byte
	hook   int
	nat    bool
	drops  bool // by its policy
	legacy bool
	title  string // describes the chain in messages
	table  string // of nftables
	start  string // the name to pass to rules for the base chain itself

	// rules calls yield for the rules of a chain of the same table, until it returns false.
	// A rule is valid only during the call.
	rules func(chain string, yield func(rule) bool) error
}

// describe names the chain and the tool for its rules.
func (b baseChain) describe() Chain {
	c := Chain{Tool: NFT, Table: nft.FamilyName(b.family) + " " + b.table, Name: b.start}
	switch ofIPTables := b.family != unix.NFPROTO_INET && b.table == "filter" && b.start == strings.ToUpper(b.start); {
	case b.legacy:
		c.Tool = IPTablesLegacy
	case b.table == "firewalld":
		c.Tool = Firewalld
	case ofIPTables:
		c.Tool = IPTables
	}
	return c
}

// sees reports whether a packet traverses the chain.
func (b baseChain) sees(p *probe) bool {
	hooks := [...][]int{
		Forwarded: {nft.Prerouting, nft.Forward, nft.Postrouting},
		Input:     {nft.Prerouting, nft.Input},
		Output:    {nft.Output, nft.Postrouting},
	}[p.Path]

	sameFamily := b.family == p.family() || b.family == unix.NFPROTO_INET
	wanted := !b.nat || p.FollowNAT
	return sameFamily && slices.Contains(hooks, b.hook) && wanted
}

// A simulation evaluates chains for packets. It reads each chain once for all packets, and keeps only the rules
// that may match.
type simulation struct {
	chains, steps, trials int // counted against maxChains, maxSteps and maxTrials
	rules                 int // read so far
	err                   error
}

// run returns the results of packets. Marks are 0 at first; a packet that may get a mark is evaluated again with
// an unknown one.
func (t *simulation) run(bases []baseChain, probes []*probe) []Result {
	t.runPass(bases, probes)
	t.runPass(bases, slices.DeleteFunc(slices.Clone(probes), func(p *probe) bool { return !p.getsMark }))

	results := make([]Result, len(probes))
	for i, p := range probes {
		results[i] = p.result
	}
	return results
}

// runPass resets the results of the probes, and evaluates all base chains for them.
func (t *simulation) runPass(bases []baseChain, probes []*probe) {
	for _, p := range probes {
		p.result = Result{risks: make([]int, max(1, len(p.Peers)))}
		p.marked = p.getsMark
	}

	for _, b := range bases {
		seen := slices.DeleteFunc(slices.Clone(probes), func(p *probe) bool { return !b.sees(p) })
		chains := map[string][][]step{}
		for i, p := range seen {
			b.evaluate(p, func(chain string) []step {
				if chains[chain] == nil {
					chains[chain] = t.readChain(b, chain, seen)
				}
				return chains[chain][i]
			})
		}
	}
}

// evaluate adds the effect of the chain to the result of a packet.
func (b baseChain) evaluate(p *probe, steps func(chain string) []step) {
	var w walk
	var possible verdict
	blocked := false
	for peer := range p.result.risks {
		// One walk serves all peers, unless it has met a step that applies only to some.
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
		if admitted := p.Admitted && b.hook == nft.Forward; possible&back != 0 && b.drops && !admitted {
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

// block describes how the chain drops a peer's packet: by its policy if policy is true, otherwise by a rule.
func (b baseChain) block(p *probe, peer int, policy bool) Block {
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

// readChain returns the steps of a chain for each packet.
func (t *simulation) readChain(b baseChain, chain string, probes []*probe) [][]step {
	all, ended := make([][]step, len(probes)), make([]bool, len(probes))
	t.chains++
	exhausted := func() bool { return t.chains > maxChains || t.steps > maxSteps || t.err != nil }

	if !exhausted() {
		err := b.rules(chain, func(r rule) bool {
			t.rules++
			for i, p := range probes {
				if !ended[i] {
					p.hook = b.hook
					all[i] = t.appendSteps(all[i], r, p)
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

// appendSteps appends the effect of a rule. It evaluates the rule per peer only if the match depends on the peer's IP.
func (t *simulation) appendSteps(steps []step, r rule, p *probe) []step {
	p.setPeer(netip.Addr{})
	s := r(p)
	switch {
	case s.hasNoEffect():
		return steps
	case s.match == perhaps && p.askedPeer && t.trials < maxTrials:
		return append(steps, t.stepsByPeer(r, p)...)
	case s.verdict == drop && len(steps) > 0 && steps[len(steps)-1] == s: // a list of blocked addresses
		return steps
	}

	t.steps++
	return append(steps, s)
}

// stepsByPeer evaluates a rule for each peer. Peers with the same outcome share a step.
func (t *simulation) stepsByPeer(r rule, p *probe) (steps []step) {
	t.trials += len(p.Peers)
	for i, peer := range p.Peers {
		p.setPeer(peer)
		s := r(p)
		if s.hasNoEffect() {
			continue
		}

		at := slices.IndexFunc(steps, func(other step) bool {
			other.peers = nil
			return other == s
		})
		if at < 0 {
			s.peers = new(big.Int)
			at = len(steps)
			steps = append(steps, s)
		}
		steps[at].peers.SetBit(steps[at].peers, i, 1)
	}

	t.steps += len(steps)
	return steps
}
