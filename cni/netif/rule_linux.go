package netif

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// Rules returns the routing rules of both families, each family in the kernel's order, in the form that
// [Namespace.AddRules] takes. It omits the rules that [Rule] cannot express.
func (n *Namespace) Rules() (rules []Rule, _ error) {
	for _, family := range []int{unix.AF_INET, unix.AF_INET6} {
		has, err := n.conn.Rules(family)
		if err != nil && !errors.Is(err, unix.EAFNOSUPPORT) && !errors.Is(err, unix.EOPNOTSUPP) {
			return nil, err
		}
		for _, h := range has {
			if rule, whole := ruleOf(h); whole && h.Family == family {
				rules = append(rules, rule)
			}
		}
	}
	return rules, nil
}

// AddRules adds routing rules; an equal rule that exists stays. It refuses a rule if an existing one has the
// same priority and table, and only further conditions: the kernel could not delete the new rule alone.
// When AddRules fails, it removes the rules that it added.
//
// Rules outlast the interfaces that they name, so a DEL has to delete them.
func (n *Namespace) AddRules(rules ...Rule) error { return n.setRules(rules, true) }

// DeleteRules deletes the rules that equal the given ones, and succeeds when they do not exist.
// When it fails, it restores the rules that it deleted.
func (n *Namespace) DeleteRules(rules ...Rule) error { return n.setRules(rules, false) }

// setRules adds the rules if present is true, and deletes them otherwise. After an error it reverts its changes.
func (n *Namespace) setRules(rules []Rule, present bool) error {
	err := n.checkOpen()
	if err != nil {
		return err
	}
	for _, rule := range rules {
		if err := rule.check(); err != nil {
			return fmt.Errorf("rule %q: %w", rule, err)
		}
	}

	var changed []Rule
	known := ruleIndexes{}
	for _, rule := range rules {
		var isChange bool
		if isChange, err = n.setRule(rule, present, known); err != nil {
			break
		}
		if isChange {
			changed = append(changed, rule)
		}
	}

	var done undoSteps
	if len(changed) > 0 {
		done = append(done, func(n *Namespace) error { return n.revertRules(changed, !present) })
	}
	return n.commitOrRollBack("routing rules", done, err)
}

// revertRules calls setRule for the last rule first, and continues after errors.
func (n *Namespace) revertRules(rules []Rule, present bool) error {
	var errs []error
	known := ruleIndexes{}
	for _, rule := range slices.Backward(rules) {
		_, err := n.setRule(rule, present, known)
		errs = append(errs, unlessGone(err))
	}
	return errors.Join(errs...)
}

// setRule adds the rule if present is true, and deletes it otherwise.
func (n *Namespace) setRule(rule Rule, present bool, known ruleIndexes) (changed bool, err error) {
	r := kernelRule(rule)
	if known[r.Family] == nil {
		if known[r.Family], err = n.indexRules(r.Family); err != nil {
			return false, err
		}
	}

	switch equal, shadow := known[r.Family].find(rule); {
	case (equal != nil) == present:
		return false, nil
	case shadow != nil:
		return false, fmt.Errorf("rule %q: the kernel mistakes a narrower rule for it (%s); give each its own priority",
			rule, shadow.Rule)
	case !present:
		err = n.conn.DelRule(r, rule.String())
		equal.deleted = err == nil
		return true, err
	}

	switch err = n.conn.AddRule(r, rule.String()); {
	case errors.Is(err, nl.ErrExists): // another process was faster
		delete(known, r.Family)
		return false, nil
	case err == nil:
		known[r.Family].add(rule, true)
	}
	return true, err
}

// ruleIndexes has the rules that one call has read, by family, with the changes that it has made since.
type ruleIndexes map[int]ruleIndex

// A ruleIndex lists each rule, in the kernel's order, under the keys of all rules that may cover it.
type ruleIndex map[ruleKey][]*knownRule

// A ruleKey has the zero Prefix for an address that matches all packets.
type ruleKey struct {
	priority, table int
	from, to        netip.Prefix
}

type knownRule struct {
	Rule
	whole   bool // see ruleOf
	deleted bool
}

func (n *Namespace) indexRules(family int) (ruleIndex, error) {
	has, err := n.conn.Rules(family)
	if err != nil {
		return nil, err
	}

	index := ruleIndex{}
	for _, h := range has {
		index.add(ruleOf(h))
	}
	return index, nil
}

func keyOfRule(rule Rule) ruleKey {
	rule = rule.canonical()
	if rule.From.Bits() == 0 {
		rule.From = netip.Prefix{}
	}
	return ruleKey{rule.Priority, rule.Table, rule.From, rule.To}
}

func (x ruleIndex) add(rule Rule, whole bool) {
	known, own := &knownRule{Rule: rule, whole: whole}, keyOfRule(rule)
	for _, from := range slices.Compact([]netip.Prefix{own.from, {}}) {
		for _, to := range slices.Compact([]netip.Prefix{own.to, {}}) {
			key := ruleKey{own.priority, own.table, from, to}
			x[key] = append(x[key], known)
		}
	}
}

// find returns the equal rule, and a narrower one before it, which a deletion would hit first. Either may be nil.
func (x ruleIndex) find(rule Rule) (equal, shadow *knownRule) {
	for _, other := range x[keyOfRule(rule)] {
		switch {
		case other.deleted:
		case other.whole && other.Equal(rule):
			return other, shadow
		case rule.covers(other.Rule):
			shadow = other
		}
	}
	return nil, shadow
}

func kernelRule(rule Rule) *netlink.Rule {
	r := netlink.NewRule()
	r.Family = familyOf(cmp.Or(rule.From, rule.To))
	r.Priority = rule.Priority
	r.Table = cmp.Or(rule.Table, mainTable)
	r.IifName, r.OifName = rule.In, rule.Out
	r.Mark = rule.Mark

	if rule.Mask != 0 {
		r.Mask = &rule.Mask
	}
	if rule.From.Bits() > 0 {
		r.Src = inet.IPNet(rule.From)
	}
	if rule.To.Bits() > 0 {
		r.Dst = inet.IPNet(rule.To)
	}
	return r
}

// ruleOf is the reverse of kernelRule; whole is false if the rule has further conditions or another action.
func ruleOf(h netlink.Rule) (_ Rule, whole bool) {
	prefix := func(n *net.IPNet) netip.Prefix {
		if p := inet.Prefix(n); p.IsValid() {
			return p
		}
		return routeDst(netlink.Route{Family: h.Family})
	}

	rule := Rule{Priority: h.Priority, From: prefix(h.Src), In: h.IifName, Out: h.OifName, Mark: h.Mark, Table: h.Table}
	if h.Dst != nil {
		rule.To = prefix(h.Dst)
	}
	if h.Mask != nil {
		rule.Mask = *h.Mask
	}

	whole = h.Table != 0 && !h.Invert && h.Tos == 0 && h.TunID == 0 && h.IPProto == 0 &&
		h.Goto < 0 && h.Flow < 0 && h.SuppressIfgroup < 0 && h.SuppressPrefixlen < 0 &&
		h.Dport == nil && h.Sport == nil && h.UIDRange == nil
	return rule.canonical(), whole
}
