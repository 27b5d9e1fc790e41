package nat

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// attempts is the maximum number of attempts for a change when another process changes the same elements.
const attempts = 20

// A table has rules that never change, and sets whose elements belong to attachments.
type table struct {
	conn   *nft.Conn
	sets   []*set             // of attachments
	common map[string]nft.Set // the other sets
	chains map[string]nft.Chain
	unused []string // chains that another configuration has, and that must not exist

	// released returns the chains that an earlier release wrote, where they differ. nil: they do not.
	released func() map[string]nft.Chain

	needs   string // of the kernel
	records string // directory; empty: none

	// These are the changes of this handle.
	created        bool
	added, removed []element // added: also the elements that existed; removed: also after a failed transaction
}

// A set has elements of attachments. Of the elements that match a packet, only one may exist.
type set struct {
	Name   string
	Type   nft.SetType
	fields []nft.Field // of a key
	ranged int         // bytes at the beginning of a key that may be ranges

	claims, claimed *set // lead from a set of mappings to its claims, and back
}

// set adds a set. With ranges, each part of a key is a range.
func (t *table) set(name string, ranges bool, fields ...nft.Field) *set {
	s := &set{Name: name, Type: nft.SetType{Ranges: ranges}.Of(fields...), fields: fields}
	if ranges {
		s.ranged, _ = s.Type.Sizes()
	}
	t.sets = append(t.sets, s)
	return s
}

// These are the priorities that nft(8) calls raw, filter and srcnat.
const (
	priorityRaw    = -300
	priorityFilter = 0
	prioritySNAT   = 100
)

// A chain adds rules to a chain of a table.
type chain struct {
	name string
	of   map[string]nft.Chain
}

// chain adds a chain. Other chains jump to one without a hook.
func (t *table) chain(name string, hook nft.Hook) chain {
	t.chains[name] = nft.Chain{Hook: hook}
	return chain{name, t.chains}
}

// rule adds a rule. Released plugins compare the rules of attachments by their comments: keep number, order and
// comments of the rules in their chains, or a rollback writes them again and fails CHECK until then.
func (c chain) rule(comment string, parts ...nft.Expr) {
	content := c.of[c.name]
	content.Rules = append(content.Rules, nft.NewRule(comment, parts...))
	c.of[c.name] = content
}

// omitEmpty takes the chains without rules out of the table, because each packet pays for a hook.
func (t *table) omitEmpty(chains ...chain) {
	for _, c := range chains {
		if len(t.chains[c.name].Rules) == 0 {
			delete(t.chains, c.name)
			t.unused = append(t.unused, c.name)
		}
	}
}

// surplus returns the unused chains that exist.
func (t *table) surplus() (names []string, err error) {
	for _, name := range t.unused {
		exists, err := t.conn.HasChain(name)
		if err != nil {
			return nil, err
		}
		if exists {
			names = append(names, name)
		}
	}
	return names, nil
}

func newTable() *table {
	return &table{common: map[string]nft.Set{}, chains: map[string]nft.Chain{}, needs: "the modules of nf_tables"}
}

func open(family byte, name string) (t *table, err error) {
	t = newTable()
	t.conn, err = nft.Open(nil, family, name)
	return t, err
}

// Close closes the handle. The table stays. Close last, see [nft.Conn.Close].
func (t *table) Close() { t.conn.Close() }

// Change runs changes under a lock that excludes other handles.
func (t *table) Change(lock func() (unlock func(), err error), changes func() error) error {
	unlock, err := lock()
	if err != nil {
		return err
	}
	defer unlock()
	return changes()
}

// Retire removes the whole table. If an attachment has elements in it, the error matches [ErrInUse].
// A missing table is not an error.
func (t *table) Retire() error {
	return change(t.conn, func(b *nft.Batch) error {
		left, err := t.list(anySet)
		if err != nil {
			return err
		}
		if len(left) > 0 {
			return fmt.Errorf("remove nftables table %s: left alone: %w, such as %s", t.conn.Name, ErrInUse, left[0].Comment)
		}
		exists, err := t.conn.Exists()
		if exists {
			b.DeleteTable()
		}
		return err
	})
}

// RetireUnused is Retire, but a table in use is not an error.
func (t *table) RetireUnused() error {
	if err := t.Retire(); !errors.Is(err, ErrInUse) {
		return err
	}
	return nil
}

// Created reports whether an Add of this handle found the table missing. It also works after Close.
func (t *table) Created() bool { return t.created }

// change calls prepare, which reads the table and fills a transaction. It repeats both if the transaction fails because
// another process has created or deleted one of the objects first.
func change(c *nft.Conn, prepare func(*nft.Batch) error) error {
	return retry(func() error {
		b := c.Batch()
		if err := prepare(b); err != nil {
			return err
		}
		return b.Commit()
	})
}

func retry(attempt func() error) (err error) {
	for range attempts {
		err = attempt()
		if !errors.Is(err, unix.ENOENT) && !errors.Is(err, unix.EEXIST) && !errors.Is(err, unix.ENOTEMPTY) {
			break
		}
	}
	return err
}

// content returns the sets, without the elements of attachments, and these chains.
func (t *table) content(chains map[string]nft.Chain) nft.Table {
	sets := maps.Clone(t.common)
	for _, s := range t.sets {
		sets[s.Name] = nft.Set{Type: s.Type}
	}
	return nft.Table{Sets: sets, Chains: chains}
}

// differing returns the name of the first chain whose rules are not among the rules of a table, or "".
func differing(chains map[string]nft.Chain, rules []nft.Rule) string {
	for _, name := range slices.Sorted(maps.Keys(chains)) {
		there := slices.DeleteFunc(slices.Clone(rules), func(r nft.Rule) bool { return r.Chain != name })
		if !slices.EqualFunc(chains[name].Rules, there, nft.Rule.Equal) {
			return name
		}
	}
	return ""
}

var errRules = errors.New("is missing or was changed, as by a reload of the firewall")

// complete returns an error unless the table has its rules, or the rules of an earlier release.
func (t *table) complete() error {
	rules, err := t.conn.Rules("")
	if err != nil {
		return err
	}
	name := differing(t.chains, rules)
	if name == "" || t.released != nil && differing(t.released(), rules) == "" {
		return nil
	}
	return fmt.Errorf("nftables: chain %s of table %s %w; a node agent repairs it, else restart the container",
		name, t.conn.Name, errRules)
}

// inForce reports whether the table has exactly its rules, and packets pass them.
func (t *table) inForce() (bool, error) {
	rules, err := t.conn.Rules("")
	if err != nil || differing(t.chains, rules) != "" {
		return false, err
	}
	header, tableErr := t.conn.Header()
	chains, chainErr := t.conn.Chains(slices.Collect(maps.Keys(t.chains))...)
	drops := slices.ContainsFunc(slices.Collect(maps.Values(chains)), func(c nft.Chain) bool { return c.Drops })
	surplus, err := t.surplus()
	return !header.Dormant && !drops && len(surplus) == 0, errors.Join(tableErr, chainErr, err)
}

// ensure writes the table unless it has exactly its rules.
func (t *table) ensure() error {
	rules, err := t.conn.Rules("")
	if err != nil || differing(t.chains, rules) == "" {
		return err
	}
	t.created = t.created || len(rules) == 0
	return t.rewrite()
}

// rewrite creates all objects but the elements of attachments, replaces the rules and deletes unused chains. It
// switches a dormant table on first, because the kernel refuses new hooks in the transaction that does so.
func (t *table) rewrite() error {
	header, err := t.conn.Header()
	if header.Dormant {
		err = t.declare(nft.Table{})
	}
	if err != nil {
		return err
	}
	surplus, err := t.surplus()
	if err != nil {
		return err
	}
	return t.declare(t.content(t.chains), surplus...)
}

func (t *table) declare(content nft.Table, deleted ...string) error {
	return change(t.conn, func(b *nft.Batch) error {
		b.Declare(content)
		for _, name := range deleted {
			b.DeleteChain(name)
		}
		return nil
	})
}

// Try is [nft.Conn.Try], unless the table exists with its rules.
func (t *table) Try() error {
	if err := t.complete(); !errors.Is(err, errRules) {
		return err
	}
	err := t.conn.Try(t.content(t.chains))
	if errors.Is(err, errors.ErrUnsupported) {
		return fmt.Errorf("the kernel refuses the nftables table %s: %w; it needs %s", t.conn.Name, err, t.needs)
	}
	if err != nil {
		return fmt.Errorf("try nftables table %s: %w", t.conn.Name, err)
	}
	return nil
}
