package nat

import (
	"errors"
	"fmt"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nft"
)

// attempts is the maximum number of attempts for a change when another process changes the same elements.
const attempts = 20

// A table has rules that never change, and sets whose elements belong to attachments.
type table struct {
	*nftables.Table
	reader *nft.Reader
	conn   *nftables.Conn
	sets   []*set // of attachments
	common []fixed
	chains []*chain

	needs   string // of the kernel
	records string // directory; empty: none

	// These are the changes of this handle.
	created        bool
	added, removed []element // added: also the elements that existed; removed: also after a failed transaction
}

// A set has elements of attachments. Of the elements that match a packet, only one may exist.
type set struct {
	*nftables.Set
	parts  []int // bytes of a key
	ranged int   // bytes at the beginning of a key that may be ranges

	claims, claimed *set // lead from a set of mappings to its claims, and back
}

// set adds a set. With ranges, each part of a key is a range.
func (t *table) set(name string, ranges bool, parts ...nftables.SetDatatype) *set {
	s := &set{Set: &nftables.Set{
		Table: t.Table, Name: name, KeyType: nftables.MustConcatSetType(parts...), Interval: ranges, Concatenation: ranges,
	}}
	for _, part := range parts {
		s.parts = append(s.parts, int(part.Bytes+3)&^3)
	}
	if ranges {
		s.ranged = int(s.KeyType.Bytes)
	}
	t.sets = append(t.sets, s)
	return s
}

// hook adds a chain.
func (t *table) hook(name string, kind nftables.ChainType, hook *nftables.ChainHook, priority *nftables.ChainPriority) *chain {
	c := &chain{Chain: &nftables.Chain{Table: t.Table, Name: name, Type: kind, Hooknum: hook, Priority: priority}}
	if hook != nil {
		accept := nftables.ChainPolicyAccept // without it, a repair would keep a changed policy
		c.Policy = &accept
	}
	t.chains = append(t.chains, c)
	return c
}

func open(family nftables.TableFamily, name string) (t *table, err error) {
	t = &table{Table: &nftables.Table{Name: name, Family: family}, needs: "the modules of nf_tables"}
	if t.reader, err = nft.ReadTable(nil, byte(family), name); err != nil {
		return nil, err
	}
	if t.conn, err = nftables.New(nftables.AsLasting()); err != nil {
		t.reader.Close()
		return nil, fmt.Errorf("open nftables table %s: %w", name, err)
	}
	return t, nil
}

// Close closes the handle. The table stays. After a deletion the kernel waits here until packets can no longer use the deleted
// objects, some 10 ms, unless enough time has already passed: close last.
func (t *table) Close() {
	t.reader.Close()
	_ = t.conn.CloseLasting()
}

// Change runs changes under a lock that excludes other handles.
func (t *table) Change(lock func() (unlock func(), err error), changes func() error) error {
	unlock, err := lock()
	if err != nil {
		return err
	}
	defer unlock()
	return changes()
}

// Retire removes the whole table. If an attachment has elements in it, the error matches [ErrInUse]. A missing table is not an
// error.
func (t *table) Retire() error {
	return t.change(func(c *nftables.Conn) error {
		left, err := t.list(anySet)
		if err != nil {
			return err
		}
		if len(left) > 0 {
			return fmt.Errorf("remove nftables table %s: left alone: %w, such as %s", t.Name, ErrInUse, left[0].Comment)
		}
		exists, err := t.reader.Exists()
		if exists {
			c.DelTable(t.Table)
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

// fixed is a set that belongs to the table itself.
type fixed struct {
	*nftables.Set
	elements []nftables.SetElement
}

type chain struct {
	*nftables.Chain
	rules []rule
}

// rule adds a rule with its conditions and its actions.
func (c *chain) rule(comment string, only, match []expr.Any, then ...expr.Any) {
	c.rules = append(c.rules, rule{comment, slices.Concat(only, match, then)})
}

// Released programs compare the rules of attachments by their comments: keep number, order and comments of the rules in a chain.
type rule struct {
	comment string
	exprs   []expr.Any
}

// change calls prepare, which reads the table and queues a transaction. It repeats both if the transaction fails because
// another process has created or deleted one of the objects first.
func (t *table) change(prepare func(*nftables.Conn) error) error {
	return t.retry(func() error {
		if err := prepare(t.conn); err != nil {
			return err
		}
		return t.flush()
	})
}

func (t *table) retry(attempt func() error) (err error) {
	for range attempts {
		if err = attempt(); err == nil {
			return nil
		}
		t.reset()
		if !errors.Is(err, unix.ENOENT) && !errors.Is(err, unix.EEXIST) && !errors.Is(err, unix.ENOTEMPTY) {
			break
		}
	}
	return err
}

func (t *table) flush() error {
	if err := t.conn.Flush(); err != nil {
		return fmt.Errorf("change nftables table %s: %w", t.Name, err)
	}
	return nil
}

// reset discards the queued messages, and answers that may remain in the socket. The new connection opens a socket for each
// transaction.
func (t *table) reset() {
	_ = t.conn.CloseLasting()
	t.conn = &nftables.Conn{}
}

// complete returns an error for the first chain whose rules differ from the rules of the table. It accepts the
// rules of earlier releases, which have the same comments but do not jump to all chains.
func (t *table) complete() error {
	all, err := t.reader.Rules("")
	if err != nil {
		return err
	}
	return t.compareRules(all, false)
}

func (t *table) compareRules(all []nft.Entry, exact bool) error {
	for _, c := range t.chains {
		if !exact && c.Hooknum == nil && !slices.ContainsFunc(all, func(e nft.Entry) bool { return e.Jump == c.Name }) {
			continue
		}
		there := slices.DeleteFunc(slices.Clone(all), func(e nft.Entry) bool { return e.Chain != c.Name })
		if !slices.EqualFunc(c.rules, there, func(r rule, e nft.Entry) bool { return r.comment == e.Comment && (!exact || t.isSame(r, e)) }) {
			return fmt.Errorf("nftables: chain %s of table %s is missing or was changed, as by a reload of the firewall; a node agent repairs it, else restart the container",
				c.Name, t.Name)
		}
	}
	return nil
}

func (t *table) isSame(r rule, e nft.Entry) bool {
	encoded := make([][]byte, len(r.exprs))
	for i, x := range r.exprs {
		encoded[i], _ = expr.Marshal(byte(t.Family), x) // the repair reports the error
	}
	return e.Has(encoded)
}

// drops reports whether a chain has the policy drop.
func (t *table) drops() (bool, error) {
	var names []string
	for _, c := range t.chains {
		names = append(names, c.Name)
	}
	return t.reader.Drops(names...)
}

// inForce reports whether the table has exactly its rules, and packets pass them.
func (t *table) inForce() (bool, error) {
	rules, err := t.reader.Rules("")
	if err != nil || t.compareRules(rules, true) != nil {
		return false, err
	}
	dormant, tableErr := t.reader.Dormant()
	drops, chainErr := t.drops()
	return !dormant && !drops, errors.Join(tableErr, chainErr)
}

// ensure writes the table unless it has exactly its rules.
func (t *table) ensure() error {
	rules, err := t.reader.Rules("")
	if err != nil || t.compareRules(rules, true) == nil {
		return err
	}
	t.created = t.created || len(rules) == 0
	return t.rewrite()
}

// rewrite is write for a table that may be dormant. It switches the table on first, because the kernel refuses new hooks in the
// transaction that does so.
func (t *table) rewrite() error {
	dormant, err := t.reader.Dormant()
	if dormant {
		err = t.change(func(c *nftables.Conn) error {
			c.AddTable(t.Table)
			return nil
		})
	}
	if err != nil {
		return err
	}
	return t.write()
}

// addSets queues the creation of the table and its sets. Existing objects stay.
func (t *table) addSets(c *nftables.Conn) {
	c.AddTable(t.Table)
	for i, s := range t.sets {
		s.ID = uint32(i + 1)     // otherwise the library uses a global counter, which concurrent tables would race for
		_ = c.AddSet(s.Set, nil) // fails only for anonymous sets
	}
	for i, s := range t.common {
		s.ID = uint32(len(t.sets) + i + 1)
		_ = c.AddSet(s.Set, s.elements)
	}
}

// write creates all objects but the elements of attachments. Existing objects stay.
func (t *table) write() error {
	return t.change(func(c *nftables.Conn) error {
		t.addSets(c)
		for _, chain := range t.chains {
			c.AddChain(chain.Chain)
		}
		t.addRules(c)
		return nil
	})
}

func (t *table) addRules(c *nftables.Conn) {
	for _, chain := range t.chains {
		c.FlushChain(chain.Chain)
		for _, r := range chain.rules {
			c.AddRule(&nftables.Rule{Table: t.Table, Chain: chain.Chain, Exprs: r.exprs, UserData: userdata.AppendString(nil, userdata.TypeComment, r.comment)})
		}
	}
}

// Try returns the reason why the table cannot be written, without a change. If the kernel lacks one of its sets or expressions, the
// error matches [errors.ErrUnsupported].
//
// Unless the table exists, Try writes it under another name in a transaction whose last request fails. The chains do not have hooks
// there, because the kernel drops the queued packets of other programs when it removes a hook.
func (t *table) Try() error {
	rules, err := t.reader.Rules("")
	if err != nil || t.compareRules(rules, false) == nil {
		return err
	}
	name := t.Name
	defer func() { t.Name = name }()
	defer t.reset()
	t.Name = "cnikit_trial"
	t.addSets(t.conn)
	for _, chain := range t.chains {
		t.conn.AddChain(&nftables.Chain{Table: t.Table, Name: chain.Name})
	}
	t.addRules(t.conn)
	t.conn.CreateTable(t.Table)
	err = t.conn.Flush()
	for _, errno := range []unix.Errno{unix.EOPNOTSUPP, unix.EINVAL, unix.ENOENT, unix.EAFNOSUPPORT} {
		if errors.Is(err, errno) {
			return fmt.Errorf("the kernel refuses the nftables table %s (%s): %w; it needs %s", name, errno.Error(), errors.ErrUnsupported, t.needs)
		}
	}
	if errors.Is(err, unix.EEXIST) {
		return nil
	}
	return fmt.Errorf("try nftables table %s: %w", name, err)
}
