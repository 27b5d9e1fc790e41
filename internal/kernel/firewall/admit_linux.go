package firewall

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// Admits reports whether [Firewall.Admit] would leave the rules as they are.
func (f *Firewall) Admits(cache *Cache, owner string, a Admission) (bool, error) {
	s, err := newReader()
	if err != nil {
		return false, fmt.Errorf("read firewall: %w", err)
	}
	defer s.close()
	defer func() { cache.Rest = time.Duration(s.work) * restPerObject }()

	if cache.validAt(s.generation) && reflect.DeepEqual(cache.admission, a) {
		return cache.admitted, nil
	}

	plan, err := f.planAdmit(s, owner, a)
	if err != nil {
		return false, fmt.Errorf("read firewall: %w", err)
	}

	cache.generation, cache.expires = s.generation, s.expires
	cache.admission = a
	cache.admitted = len(plan.changes) == 0
	cache.Opened = plan.opened
	return cache.admitted, nil
}

// Admit maintains rules that accept the admitted packets, in each nftables forward chain whose policy is
// drop. They come after all rules that may drop a packet, so they only override the policy.
// Their comments begin with owner, which has at most 70 bytes; other rules of the owner are removed.
// iptables-nft can list, save and restore the rules.
func (f *Firewall) Admit(owner string, a Admission) error {
	s, err := newReader()
	if err != nil {
		return fmt.Errorf("read firewall: %w", err)
	}
	defer s.close()

	plan, err := f.planAdmit(s, owner, a)
	if err != nil {
		return fmt.Errorf("read firewall: %w", err)
	}

	for c, batch := range plan.changes {
		if refused := batch.Commit(); refused != nil {
			err = errors.Join(err, fmt.Errorf("change %s: %w", c, refused))
		}
	}
	return err
}

// An admitPlan is the work of [Firewall.Admit].
type admitPlan struct {
	changes map[chainName]*nft.Batch
	opened  []string // the chains that have the rules afterward
}

func (f *Firewall) planAdmit(s *reader, owner string, a Admission) (admitPlan, error) {
	bases, err := f.bases(s)
	if err != nil {
		return admitPlan{}, err
	}

	plan := admitPlan{changes: map[chainName]*nft.Batch{}}
	for _, b := range bases {
		if b.hook != nft.Forward {
			continue
		}

		c := chainName{b.family, b.table, b.start}
		var want []nft.Rule
		if b.drops {
			want = acceptRules(c.family, owner, a)
		}
		if len(want) > 0 {
			plan.opened = append(plan.opened, c.String())
		}

		batch, err := s.planChain(c, owner, want)
		if err != nil {
			return admitPlan{}, err
		}
		if batch != nil {
			plan.changes[c] = batch
		}
	}
	return plan, nil
}

// planChain returns the transaction that replaces the owner's rules in a chain, or nil if they are up to date. It
// compares only their comments, because iptables-restore writes the expressions in its own way.
func (s *reader) planChain(c chainName, owner string, want []nft.Rule) (*nft.Batch, error) {
	b := s.conn.Beside(c.family, c.table).Batch()
	var have []string
	misplaced := false
	err := s.eachRule(c, func(o nlmsg.Object) {
		s.work++
		rule := nft.DecodeRule(o.Attrs)
		if comment := cmp.Or(extensionComment(o.Attrs), rule.Comment); strings.HasPrefix(comment, owner+" ") {
			have = append(have, comment)
			b.DeleteRule(rule)
		}

		// Rules that accept may follow: otherwise two owners would compete for the last place.
		verdict, _ := rule.Verdict()
		if len(have) > 0 && verdict != nft.VerdictAccept {
			misplaced = true
		}
	})

	present := slices.EqualFunc(have, want, func(comment string, r nft.Rule) bool { return comment == r.Comment })
	if err != nil || (present && !misplaced) {
		return nil, err
	}

	b.AddRules(c.name, want...)
	return b, nil
}

// extensionComment returns the comment of a rule that iptables-restore has written, or "".
func extensionComment(rule nlmsg.Attrs) string {
	for _, x := range decodeExpressions(nil, rule) {
		if string(x.name) == "match" && x.attrs[unix.NFTA_MATCH_NAME].Text() == "comment" {
			words, _, _ := bytes.Cut(x.attrs[unix.NFTA_MATCH_INFO], []byte{0})
			return string(words)
		}
	}
	return ""
}

// acceptRules returns the rules that accept the admitted packets, in the form that all versions of
// iptables-nft write and read.
func acceptRules(table byte, owner string, a Admission) (all []nft.Rule) {
	for _, p := range a.Prefixes {
		family := byte(unix.NFPROTO_IPV6)
		from, to := nft.Source6, nft.Dest6
		if p.Addr().Is4() {
			family = unix.NFPROTO_IPV4
			from, to = nft.Source4, nft.Dest4
		}

		var only nft.Expr
		if table == unix.NFPROTO_INET {
			only = nft.Is(nft.Family, family)
		} else if table != family {
			continue
		}

		all = append(all,
			nft.NewRule(fmt.Sprint(owner, " from ", p), only, nft.Within(from, p), nft.Counter(), nft.Accept()),
			nft.NewRule(fmt.Sprint(owner, " to ", p), only, nft.Within(to, p), nft.Counter(), nft.Accept()))
	}

	if len(all) > 0 && a.Link != "" {
		name := nft.LinkName(a.Link)
		all = append(all,
			nft.NewRule(owner+" from "+a.Link, nft.Is(nft.InLink, name...), nft.Counter(), nft.Accept()),
			nft.NewRule(owner+" to "+a.Link, nft.Is(nft.OutLink, name...), nft.Counter(), nft.Accept()))
	}
	return all
}
