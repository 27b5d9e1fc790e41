package firewall

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// A survey is a cached exposure. It has a pause of its own, so that a costly one does not delay the repair of rules.
type survey struct {
	exposure
	uplinks   []string
	addresses []netip.Addr
	due       time.Time // it is not repeated earlier
}

const (
	sweepWorkPerObject = 100                    // takes about as long as reading one object
	ownRulesPerObject  = 10                     // there may be thousands, and pods wait for their repair
	minSurveyRest      = 250 * time.Millisecond // shorter pauses are skipped
	legacyInterval     = 2 * time.Second        // iptables-legacy has no generation that tells of a change
)

// Admits reports whether [Firewall.Admit] would leave the rules as they are.
func (f *Firewall) Admits(cache *AdmitCache, owner string, a Admission) (bool, error) {
	if cache.Conn != nil {
		if generation, err := cache.Conn.Generation(); err == nil && cache.knows(generation, a) {
			cache.Rest = 0
			return cache.admitted, nil
		}
	}

	s, err := newReader()
	if err != nil {
		return false, fmt.Errorf("read firewall: %w", err)
	}
	defer s.close()
	defer func() { cache.Rest = time.Duration(s.work) * restPerObject }()

	if cache.knows(s.generation, a) {
		return cache.admitted, nil
	}

	changes, err := f.planAdmit(s, cache, owner, a)
	if err != nil {
		return false, fmt.Errorf("read firewall: %w", err)
	}

	cache.generation, cache.expires = s.generation, s.expires
	cache.admission = a
	cache.admitted = len(changes) == 0
	if cache.admitted {
		cache.placed = cache.wanted
	}
	return cache.admitted, nil
}

// knows reports whether the last result still holds.
func (cache *AdmitCache) knows(generation uint32, a Admission) bool {
	return cache.validAt(generation) && cache.admission.equal(a) && !cache.missesLegacy()
}

// missesLegacy reports whether iptables-legacy has got its first chains since the last reading.
func (cache *AdmitCache) missesLegacy() bool {
	if len(cache.Opened) == 0 || !cache.expires.IsZero() {
		return false
	}
	legacy, _ := legacyInput(new(int)) // the next reading reports the error
	return len(legacy) > 0
}

// Admit maintains rules in each nftables forward chain whose policy is drop. They accept what pods send, what comes
// from the tunnel or from other nodes, and the replies. On links where the host accepts incoming connections, they also
// accept all other packets to pods. Elsewhere they accept DNAT as far as the input chains would accept the connection.
//
// They come after all rules that may drop a packet, so they only override the policy, and a chain changes in one
// transaction. Their comments begin with owner, which has at most 70 bytes; other rules of the owner are removed.
// iptables-nft can list, save and restore the rules.
func (f *Firewall) Admit(cache *AdmitCache, owner string, a Admission) error {
	s, err := newReader()
	if err != nil {
		return fmt.Errorf("read firewall: %w", err)
	}
	defer s.close()

	cache.generation = 0
	changes, err := f.planAdmit(s, cache, owner, a)
	if err != nil {
		return fmt.Errorf("read firewall: %w", err)
	}

	for _, c := range changes {
		refused := c.commit(s, c.dialect)
		if c.iptables && errors.Is(refused, unix.ENOENT) && !s.hasExtensions() { // so iptables-nft cannot be in use
			refused = c.commit(s, dialect{table: c.table})
		}
		if refused != nil {
			err = errors.Join(err, fmt.Errorf("change %s: %w", c.chain, refused))
		}
	}

	if err == nil {
		cache.placed = cache.wanted
	}
	return err
}

// hasExtensions reports whether the kernel has the matches of iptables for nftables.
func (s *reader) hasExtensions() bool {
	trial := nft.Chain{Rules: []nft.Rule{nft.NewRule("", acceptRule{state: replies}.conntrackExtension())}}
	err := s.conn.Beside(unix.NFPROTO_IPV4, "").Try(nft.Table{Chains: map[string]nft.Chain{"trial": trial}})
	return !errors.Is(err, errors.ErrUnsupported)
}

// planAdmit returns the changes of the chains that are not up to date, and records its findings in the cache.
func (f *Firewall) planAdmit(s *reader, cache *AdmitCache, owner string, a Admission) (changes []change, err error) {
	s.owner = owner
	bases, err := f.bases(s)
	if err != nil {
		return nil, err
	}

	families, err := cache.families(s, bases, a)
	if err != nil {
		return nil, err
	}

	var opened []Opening
	var present, wanted []string
	for _, b := range bases {
		if b.hook != nft.Forward {
			continue
		}

		have, err := s.readOwnRules(chainName{b.family, b.table, b.start})
		if err != nil {
			return nil, err
		}
		want, err := s.wantedRules(b, families, have.comments)
		if err != nil {
			return nil, err
		}

		present = append(present, have.comments...)
		for _, r := range slices.Concat(want.usual, want.rare) {
			wanted = append(wanted, r.comment)
		}

		if len(want.usual) > 0 {
			opened = append(opened, want.Opening)
		}
		if c := have.changeTo(want); len(c.deleted)+len(c.added) > 0 {
			changes = append(changes, c)
		}
	}

	slices.Sort(present)
	slices.Sort(wanted)
	cache.Opened, cache.wanted = opened, wanted
	cache.Untouched = slices.Equal(present, cache.placed)
	return changes, nil
}

// families returns the makers of rules for IPv4 and IPv6. One has no PodCIDRs if no chain needs its rules.
func (cache *AdmitCache) families(s *reader, bases []baseChain, a Admission) (all [2]familyRules, err error) {
	for i := range all {
		if !slices.ContainsFunc(bases, func(b baseChain) bool { return b.dropsForwarded(i) }) {
			continue
		}

		all[i].Admission = a
		all[i].PodCIDRs = slices.DeleteFunc(slices.Clone(a.PodCIDRs), func(cidr netip.Prefix) bool {
			return !cidr.IsValid() || ruleset.FamilyOf(cidr.Addr()) != i
		})
		if len(all[i].PodCIDRs) == 0 {
			continue
		}

		if err := cache.surveys[i].refresh(s, bases, all[i].Admission); err != nil {
			return all, err
		}
		all[i].exposure = cache.surveys[i].exposure
	}
	return all, nil
}

// dropsForwarded reports whether the policy drops forwarded packets of a family, an index into [ruleset.Families].
func (b baseChain) dropsForwarded(family int) bool {
	ofFamily := b.family == unix.NFPROTO_INET || b.family == ruleset.Families()[family].Proto
	return b.hook == nft.Forward && b.drops && ofFamily
}

// refresh evaluates the input chains again, unless it is too early.
func (v *survey) refresh(s *reader, bases []baseChain, a Admission) error {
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

	var t sweep
	x := t.expose(slices.Concat(bases, legacy), a, a.PodCIDRs[0])
	if t.err != nil {
		return t.err
	}

	*v = survey{exposure: x, uplinks: a.Uplinks, addresses: a.Addresses}
	if rest := time.Duration(s.work-before+t.work/sweepWorkPerObject) * restPerObject; rest >= minSurveyRest {
		v.due = time.Now().Add(rest)
	}
	s.work = before
	return nil
}

// expireAt makes the results of this reading expire, at the latest at a time.
func (s *reader) expireAt(latest time.Time) {
	if s.expires.IsZero() || latest.Before(s.expires) {
		s.expires = latest
	}
}

// A wantedRule is an [acceptRule] for one chain.
type wantedRule struct {
	acceptRule
	family  int
	comment string
}

// wanted has the rules that a chain needs.
type wanted struct {
	Opening
	usual []wantedRule // they come first, in this order
	rare  []wantedRule // only the first packets of connections get this far, so there may be thousands
}

func (s *reader) wantedRules(b baseChain, families [2]familyRules, have []string) (wanted, error) {
	w := wanted{Opening: Opening{Chain: b.title}}
	seen := map[string]bool{}

	for i, f := range families {
		if !b.dropsForwarded(i) || len(f.PodCIDRs) == 0 {
			continue
		}

		strangers, doubts, err := f.admitStrangers(s, b, have)
		if err != nil {
			return w, err
		}
		w.Closed = w.Closed || !f.open
		for _, d := range doubts {
			if !slices.Contains(w.Doubts, d) {
				w.Doubts = append(w.Doubts, d)
			}
		}

		add := func(list []wantedRule, rules []acceptRule) []wantedRule {
			for _, r := range rules {
				if comment := r.comment(s.owner, i, b.family); !seen[comment] {
					seen[comment] = true
					list = append(list, wantedRule{r, i, comment})
				}
			}
			return list
		}
		w.usual = add(w.usual, f.usual())
		w.rare = add(w.rare, slices.Concat(strangers, f.ofNodes()))
	}
	return w, nil
}

// ownRules describes the owner's rules in a chain. Only their comments are compared, because iptables-restore writes
// the expressions in its own way.
type ownRules struct {
	chain chainName
	dialect

	comments  []string
	handles   []uint64
	misplaced bool // a rule that may drop packets follows them
}

func (s *reader) readOwnRules(c chainName) (ownRules, error) {
	own := ownRules{chain: c, dialect: dialect{table: c.family}}
	own.iptables = c.family != unix.NFPROTO_INET && c.name == "FORWARD"

	var expressions []expression
	err := s.eachRule(c, func(o nlmsg.Object) {
		rule := nft.DecodeRule(o.Attrs)
		expressions = decodeExpressions(expressions[:0], o.Attrs)
		if comment, ours := s.ownComment(rule, expressions); ours {
			own.comments, own.handles = append(own.comments, comment), append(own.handles, rule.Handle)
			return
		}
		s.work++

		// Only nft(8) writes these, and it may fail to restore a saved rule that has an extension.
		if slices.ContainsFunc(expressions, func(x expression) bool { return string(x.name) == "ct" }) {
			own.iptables = false
		}

		// Rules that accept may follow: otherwise two owners would compete for the last place.
		if verdict, _ := rule.Verdict(); len(own.comments) > 0 && verdict != nft.VerdictAccept {
			own.misplaced = true
		}
	})

	s.work += len(own.comments) / ownRulesPerObject
	return own, err
}

// ownComment returns the comment of a rule, and whether it is the owner's. iptables-restore writes it as an extension.
func (s *reader) ownComment(rule nft.Rule, expressions []expression) (comment string, ours bool) {
	for _, x := range expressions {
		if string(x.name) == "match" && x.attrs[unix.NFTA_MATCH_NAME].Text() == "comment" {
			words, _, _ := bytes.Cut(x.attrs[unix.NFTA_MATCH_INFO], []byte{0})
			comment = string(words)
		}
	}

	comment = cmp.Or(comment, rule.Comment)
	return comment, strings.HasPrefix(comment, s.owner+" ")
}

// A change is the transaction for one chain.
type change struct {
	chain chainName
	dialect

	deleted []uint64
	added   []wantedRule
}

// changeTo replaces all rules unless the usual ones are in place. Otherwise a node that joins costs only its own rules.
func (own ownRules) changeTo(want wanted) change {
	c := change{chain: own.chain, dialect: own.dialect}

	usual := min(len(want.usual), len(own.comments))
	hasUsual := slices.EqualFunc(own.comments[:usual], want.usual, func(comment string, r wantedRule) bool {
		return comment == r.comment
	})
	if own.misplaced || !hasUsual {
		c.deleted, c.added = own.handles, slices.Concat(want.usual, want.rare)
		return c
	}

	missing := make(map[string]bool, len(want.rare))
	for _, r := range want.rare {
		missing[r.comment] = true
	}
	for i := usual; i < len(own.comments); i++ {
		if !missing[own.comments[i]] {
			c.deleted = append(c.deleted, own.handles[i])
		}
		delete(missing, own.comments[i])
	}

	c.added = slices.DeleteFunc(want.rare, func(r wantedRule) bool { return !missing[r.comment] })
	return c
}

func (c change) commit(s *reader, d dialect) error {
	b := s.conn.Beside(c.chain.family, c.chain.table).Batch()
	for _, handle := range c.deleted {
		b.DeleteRule(nft.Rule{Chain: c.chain.name, Handle: handle})
	}
	for _, r := range c.added {
		b.AddRules(c.chain.name, r.encode(r.comment, r.family, d))
	}
	return b.Commit()
}
