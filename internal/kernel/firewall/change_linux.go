package firewall

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// ownerPrefix begins the comments of all our networks.
const ownerPrefix = "cnikit_"

// ownRulesPerObject is the number of our rules that count as one object. There may be thousands, and pods wait for
// their repair.
const ownRulesPerObject = 10

// A change is the transaction for a forward chain and for our chains behind it.
type change struct {
	chain chainName
	dialect

	present, wanted []string // These are the comments of our rules before and after the change.

	created, removed []string
	deleted          []nft.Rule
	added            []wantedRule
}

// A wantedRule is a [forwardRule] in its place.
type wantedRule struct {
	forwardRule
	family  int
	comment string

	inChain string
	before  uint64 // It is the handle of the following rule, or 0 at the end.
}

func (c change) isNeeded() bool {
	return len(c.created)+len(c.removed)+len(c.deleted)+len(c.added) > 0
}

// ownChain returns the name of one of our chains. iptables allows 28 characters.
func (c change) ownChain(owner string, family, index int) string {
	digest := sha256.Sum256(fmt.Append(nil, owner, " ", c.chain.name, " ", family))
	return fmt.Sprintf("CNIKIT-%X-%d", digest[:4], index)
}

// planChange compares a forward chain and our chains behind it with the rules that they need.
func (s *reader) planChange(b baseChain, families [2]familyRules) (change, error) {
	c := change{chain: chainName{b.family, b.table, b.start}}

	var want []wantedRule
	var hasBans bool
	for i, f := range families {
		var chains [][]forwardRule
		if f.amends(b, i) {
			want, chains = append(want, s.withComments(f.forward(), i, b.family)...), f.chains
		}
		for _, rules := range chains {
			hasBans = hasBans || slices.ContainsFunc(rules, func(r forwardRule) bool { return r.verdict == drop })
		}

		if err := s.planOwnChains(&c, i, chains); err != nil {
			return c, err
		}
	}

	have, err := s.readOwnRules(c.chain)
	c.dialect = have.dialect

	// A rule that accepts may follow ours unless they would drop its packets, so that nobody fights for the last place.
	c.update(have, want, have.beforeOthers || (hasBans && have.beforeAccepts))
	return c, err
}

// planOwnChains adds the changes of our chains for one family. They are numbered without a gap.
func (s *reader) planOwnChains(c *change, family int, chains [][]forwardRule) error {
	for i := 0; ; i++ {
		have := ownRules{chain: c.chain}
		have.chain.name = c.ownChain(s.owner, family, i)

		exists, err := s.conn.Beside(c.chain.family, c.chain.table).HasChain(have.chain.name)
		if exists {
			have, err = s.readOwnRules(have.chain)
		}

		switch isWanted := i < len(chains); {
		case err != nil, !exists && !isWanted:
			return err
		case !isWanted:
			c.removed = append(c.removed, have.chain.name)
			c.update(have, nil, false)
			continue
		case !exists:
			c.created = append(c.created, have.chain.name)
		}
		c.update(have, s.withComments(chains[i], family, c.chain.family), false)
	}
}

// withComments returns the rules without repetitions.
func (s *reader) withComments(rules []forwardRule, family int, table byte) (all []wantedRule) {
	seen := make(map[string]bool, len(rules))
	for _, r := range rules {
		if comment := r.comment(s.owner, family, table); !seen[comment] {
			seen[comment] = true
			all = append(all, wantedRule{forwardRule: r, family: family, comment: comment})
		}
	}
	return all
}

// update adds the changes of one chain. Unless all rules have to move, those that are in the right order stay, so that
// a ban or a node that joins costs only its own rules.
func (c *change) update(have ownRules, want []wantedRule, moveAll bool) {
	index := make(map[string]int, len(want))
	for i, r := range want {
		index[r.comment] = i
		c.wanted = append(c.wanted, r.comment)
	}

	done := 0
	addUpTo := func(end int, before uint64) {
		for _, r := range want[done:end] {
			r.inChain, r.before = have.chain.name, before
			c.added = append(c.added, r)
		}
		done = end + 1
	}

	for _, r := range have.rules {
		c.present = append(c.present, r.Comment)
		if at, wanted := index[r.Comment]; wanted && at >= done && !moveAll {
			addUpTo(at, r.Handle)
		} else {
			c.deleted = append(c.deleted, r)
		}
	}
	addUpTo(len(want), 0)
}

func (c change) commit(s *reader, d dialect) error {
	b := s.conn.Beside(c.chain.family, c.chain.table).Batch()
	for _, name := range c.created {
		b.AddChain(name)
	}
	for _, r := range c.deleted {
		b.DeleteRule(r)
	}

	for _, r := range c.added {
		rule := r.encode(r.comment, c.ownChain(s.owner, r.family, r.chain), r.family, d)
		if r.before == 0 {
			b.AddRules(r.inChain, rule)
		} else {
			b.InsertRule(r.inChain, r.before, rule)
		}
	}

	for _, name := range c.removed {
		b.DeleteChain(name)
	}
	return b.Commit()
}

// ownRules describes the owner's rules in a chain. Only their comments are compared, because iptables-restore writes
// the expressions in its own way.
type ownRules struct {
	chain chainName
	dialect
	rules []nft.Rule

	// Rules of the host follow them: some that accept, or others, which may drop packets.
	beforeAccepts, beforeOthers bool
}

func (s *reader) readOwnRules(c chainName) (ownRules, error) {
	own := ownRules{chain: c, dialect: dialect{table: c.family}}
	own.iptables = c.family != unix.NFPROTO_INET && c.name == "FORWARD"

	var expressions []expression
	err := s.eachRule(c, func(o nlmsg.Object) {
		rule := nft.DecodeRule(o.Attrs)
		expressions = decodeExpressions(expressions[:0], o.Get(unix.NFTA_RULE_EXPRESSIONS))
		comment := commentOf(rule, expressions)
		if s.owns(comment) {
			own.rules = append(own.rules, nft.Rule{Chain: c.name, Handle: rule.Handle, Comment: comment})
			return
		}
		s.work++

		// Only nft(8) writes these, and it may fail to restore a saved rule that has an extension.
		if slices.ContainsFunc(expressions, func(x expression) bool { return string(x.name) == "ct" }) {
			own.iptables = false
		}

		// The rules of another network are about other pods.
		if len(own.rules) > 0 && !strings.HasPrefix(comment, ownerPrefix) {
			verdict, _ := rule.Verdict()
			own.beforeAccepts = own.beforeAccepts || verdict == nft.VerdictAccept
			own.beforeOthers = own.beforeOthers || verdict != nft.VerdictAccept
		}
	})

	s.work += len(own.rules) / ownRulesPerObject
	return own, err
}

func (s *reader) owns(comment string) bool { return strings.HasPrefix(comment, s.owner+" ") }

// commentOf returns the comment of a rule. iptables-restore writes it as an extension.
func commentOf(rule nft.Rule, expressions []expression) (comment string) {
	for _, x := range expressions {
		if string(x.name) == "match" && x.attrs[unix.NFTA_MATCH_NAME].Text() == "comment" {
			words, _, _ := bytes.Cut(x.attrs[unix.NFTA_MATCH_INFO], []byte{0})
			comment = string(words)
		}
	}
	return cmp.Or(comment, rule.Comment)
}
