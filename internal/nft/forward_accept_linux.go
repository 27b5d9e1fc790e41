package nft

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// Admits reports whether [Firewall.Admit] would leave the rules as they are.
func (f *Firewall) Admits(q *Inquiry, owner string, prefixes []netip.Prefix) (bool, error) {
	s, err := newSurvey()
	if err != nil {
		return false, fmt.Errorf("read firewall: %w", err)
	}
	defer s.close()
	defer func() { q.Rest = time.Duration(s.work) * restPerObject }()
	if q.holdsAt(s.generation) && slices.Equal(q.prefixes, prefixes) {
		return q.admitted, nil
	}
	changes, err := f.admissions(s, owner, prefixes)
	if err != nil {
		return false, fmt.Errorf("read firewall: %w", err)
	}
	q.generation, q.expires, q.prefixes, q.admitted = s.generation, s.expires, prefixes, len(changes) == 0
	return q.admitted, nil
}

// Admit keeps rules that accept packets from and to the prefixes in each chain of nftables at the forward hook whose policy is drop.
// They follow all rules that may drop a packet, so they only replace the policy. Their comments begin with owner, which has at most
// 70 bytes; other rules of the owner are removed. iptables-nft can list, save and restore the rules.
func (f *Firewall) Admit(owner string, prefixes []netip.Prefix) error {
	s, err := newSurvey()
	if err != nil {
		return fmt.Errorf("read firewall: %w", err)
	}
	defer s.close()
	changes, err := f.admissions(s, owner, prefixes)
	if err != nil {
		return fmt.Errorf("read firewall: %w", err)
	}
	for c, requests := range changes {
		if refused := s.conn.transact(requests); refused != nil {
			err = errors.Join(err, fmt.Errorf("change %s: %w", c, refused))
		}
	}
	return err
}

// admissions returns a transaction for each chain that needs one.
func (f *Firewall) admissions(s *survey, owner string, prefixes []netip.Prefix) (changes map[chainName][]byte, err error) {
	hooked, err := f.list(s)
	if err != nil {
		return nil, err
	}
	changes = map[chainName][]byte{}
	for _, c := range hooked {
		b, ok, err := s.base(c)
		if err != nil {
			return nil, err
		}
		if !ok || b.hook != hookForward {
			continue
		}
		var want []admission
		if b.drops {
			want = admissionsOf(c.family, owner, prefixes)
		}
		requests, err := s.amend(c, owner, want)
		if err != nil {
			return nil, err
		}
		if requests != nil {
			changes[c] = requests
		}
	}
	return changes, nil
}

// amend returns the requests that replace the rules of the owner in a chain, or nil if they are as wanted.
func (s *survey) amend(c chainName, owner string, want []admission) ([]byte, error) {
	b := batch{Writer: &Writer{family: c.family, table: c.table}}
	chain := attr(unix.NFTA_RULE_CHAIN, c.name)
	var have []string
	misplaced := false
	err := s.eachRule(c, func(rule []byte) {
		s.work++
		if comment := ruleComment(rule); strings.HasPrefix(comment, owner+" ") {
			have = append(have, comment)
			b.add(unix.NFT_MSG_DELRULE, 0, chain, attrOf(unix.NFTA_RULE_HANDLE, find(rule, unix.NFTA_RULE_HANDLE)))
		}
		// Rules that accept may follow: otherwise two owners would compete for the last place.
		misplaced = misplaced || len(have) > 0 && verdictOf(find(rule, unix.NFTA_RULE_EXPRESSIONS)).verdict != accept
	})
	if err != nil || !misplaced && slices.EqualFunc(have, want, func(comment string, a admission) bool { return comment == a.comment }) {
		return nil, err
	}
	for _, a := range want {
		comment := append([]byte{0, byte(len(a.comment) + 1)}, a.comment+"\x00"...)
		b.add(unix.NFT_MSG_NEWRULE, unix.NLM_F_CREATE|unix.NLM_F_APPEND, chain,
			nest(unix.NFTA_RULE_EXPRESSIONS, a.expressions), attrOf(unix.NFTA_RULE_USERDATA, comment))
	}
	return b.requests, nil
}

// ruleComment returns the comment of a rule. iptables-restore stores it in an extension.
func ruleComment(rule []byte) string {
	found := comment(find(rule, unix.NFTA_RULE_USERDATA))
	eachAttr(find(rule, unix.NFTA_RULE_EXPRESSIONS), func(_ uint16, element []byte) {
		attrs := find(element, unix.NFTA_EXPR_DATA)
		if text(find(element, unix.NFTA_EXPR_NAME)) == "match" && text(find(attrs, unix.NFTA_MATCH_NAME)) == "comment" {
			words, _, _ := bytes.Cut(find(attrs, unix.NFTA_MATCH_INFO), []byte{0})
			found = string(words)
		}
	})
	return found
}

// An admission is a rule that accepts packets from or to a prefix.
type admission struct {
	comment     string
	expressions []byte
}

func admissionsOf(table byte, owner string, prefixes []netip.Prefix) (all []admission) {
	for _, p := range prefixes {
		family, from, to := byte(unix.NFPROTO_IPV6), Source6, Dest6
		if p.Addr().Is4() {
			family, from, to = unix.NFPROTO_IPV4, Source4, Dest4
		}
		var only []byte
		if table == unix.NFPROTO_INET {
			only = Is(Family, family).encode(false)
		} else if table != family {
			continue
		}
		all = append(all,
			admission{fmt.Sprint(owner, " from ", p), slices.Concat(only, acceptPrefix(from, p))},
			admission{fmt.Sprint(owner, " to ", p), slices.Concat(only, acceptPrefix(to, p))})
	}
	return all
}

// acceptPrefix returns the expressions in the form that all versions of iptables-nft write and read.
func acceptPrefix(address Field, p netip.Prefix) []byte {
	const register = unix.NFT_REG_1
	mask := net.CIDRMask(p.Bits(), p.Addr().BitLen())
	return slices.Concat(
		address.load(register),
		expr("bitwise", integer(unix.NFTA_BITWISE_SREG, register), integer(unix.NFTA_BITWISE_DREG, register), integer(unix.NFTA_BITWISE_LEN, uint32(len(mask))),
			constant(unix.NFTA_BITWISE_MASK, mask), constant(unix.NFTA_BITWISE_XOR, make([]byte, len(mask)))),
		expr("cmp", integer(unix.NFTA_CMP_SREG, register), integer(unix.NFTA_CMP_OP, unix.NFT_CMP_EQ), constant(unix.NFTA_CMP_DATA, p.Masked().Addr().AsSlice())),
		expr("counter"),
		expr("immediate", integer(unix.NFTA_IMMEDIATE_DREG, unix.NFT_REG_VERDICT), nest(unix.NFTA_IMMEDIATE_DATA, decision(nfAccept))),
	)
}
