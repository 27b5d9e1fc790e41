package netif

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"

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

	var done undoSteps
	for _, rule := range rules {
		var changed bool
		if changed, err = n.setRule(rule, present); err != nil {
			break
		}
		if changed {
			done = append(done, func(n *Namespace) error {
				_, err := n.setRule(rule, !present)
				return err
			})
		}
	}

	return n.commitOrRollBack("routing rules", done, err)
}

// setRule adds the rule if present is true, and deletes it otherwise.
func (n *Namespace) setRule(rule Rule, present bool) (changed bool, _ error) {
	r := kernelRule(rule)
	has, err := n.conn.Rules(r.Family)
	if err != nil {
		return false, err
	}

	var exists bool
	var shadow *Rule // a narrower rule that a deletion would hit first
	for _, h := range has {
		other, whole := ruleOf(h)
		exists = whole && other.Equal(rule)
		if exists {
			break
		}
		if rule.covers(other) {
			shadow = &other
		}
	}

	switch {
	case exists == present:
		return false, nil
	case shadow != nil:
		return false, fmt.Errorf("rule %q: the kernel mistakes a narrower rule for it (%s); give each its own priority",
			rule, shadow)
	case !present:
		return true, n.conn.DelRule(r, rule.String())
	}

	if err = n.conn.AddRule(r, rule.String()); errors.Is(err, nl.ErrExists) { // another process was faster
		return false, nil
	}
	return true, err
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
