package nat

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"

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

	created bool // by this handle
	exact   bool // rules are compared by their expressions, too
}

// A set has elements of attachments. Its rivals serve the same look-up: the set with the longest keys, and sets without some of
// the first parts, which then match any value. Of all elements in them that match a packet, only one may exist.
type set struct {
	*nftables.Set
	rivals string // their common name
	parts  []int  // bytes of a key
	claims *set   // on its elements, with their order of arrival after the key; nil: each attachment has elements of its own
}

// set adds a set. With ranges, each part of a key is a range.
func (t *table) set(name, rivals string, ranges bool, parts ...nftables.SetDatatype) *set {
	s := &set{rivals: rivals, Set: &nftables.Set{
		Table: t.Table, Name: name, KeyType: nftables.MustConcatSetType(parts...), Interval: ranges, Concatenation: ranges,
	}}
	for _, part := range parts {
		s.parts = append(s.parts, int(part.Bytes+3)&^3)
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
	t = &table{Table: &nftables.Table{Name: name, Family: family}}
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

// Delete removes all elements of an attachment from the table. An unknown attachment is not an error.
func (t *table) Delete(o Owner) error {
	_, err := t.remove(o.owns)
	return err
}

// GC removes the elements of all attachments of a network, except the valid ones.
func (t *table) GC(network string, valid ...Owner) error {
	_, err := t.remove(stale(network, valid))
	return err
}

// Retire removes the whole table. If an attachment has elements in it, the error matches [ErrInUse]. A missing table is not an
// error.
func (t *table) Retire() error {
	return t.change(func(c *nftables.Conn) error {
		left, err := t.list(func(*set) bool { return true })
		if err != nil {
			return err
		}
		if len(left) > 0 {
			return fmt.Errorf("remove nftables table %s: left alone: %w, such as %s", t.Name, ErrInUse, left[0].Comment)
		}
		rules, err := t.reader.Rules("")
		if err != nil || len(rules) == 0 {
			return err
		}
		c.DelTable(t.Table)
		return nil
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

// Usable returns the reason why the table cannot be changed: the kernel lacks nf_tables, or the permission is missing.
func (t *table) Usable() error {
	_, err := t.reader.Rules("")
	return err
}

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

// A rule is identified by its comment: if you change the expressions, change the comment, too.
type rule struct {
	comment string
	exprs   []expr.Any
}

// An element belongs to an attachment. It replaces elements of others that match the same packets.
type element struct {
	set *set
	nft.Member

	// probe is a key that all of these elements match, if it exists. The cost of finding them then does not depend on the size
	// of the set.
	probe []byte
}

func (e element) equal(o element) bool {
	return e.set == o.set && e.Comment == o.Comment && bytes.Equal(e.Key, o.Key) && bytes.Equal(e.End, o.End) && bytes.Equal(e.Data, o.Data)
}

// overlaps reports whether a packet could match both elements.
func (e element) overlaps(o element) bool {
	if len(e.Key) < len(o.Key) {
		return o.overlaps(e)
	}
	skipped := len(e.Key) - len(o.Key)
	at := 0
	for _, size := range e.set.parts {
		if from, to := at-skipped, at-skipped+size; from >= 0 &&
			(bytes.Compare(e.Key[at:at+size], o.End[from:to]) > 0 || bytes.Compare(o.Key[from:to], e.End[at:at+size]) > 0) {
			return false
		}
		at += size
	}
	return true
}

// most is the maximum number of elements in a transaction, and in one of its messages: a socket takes 200 kB, an attribute 64
// kB.
const (
	most    = 500
	message = 100
)

// put adds elements, for an ordinary container in one transaction. If the table is missing or damaged, put creates it first.
func (t *table) put(elements []element) error {
	rules, err := t.reader.Rules("")
	if err != nil {
		return err
	}
	if t.compareRules(rules) != nil {
		t.created = t.created || len(rules) == 0
		if err := t.write(); err != nil {
			return err
		}
	}
	for part := range slices.Chunk(elements, most) {
		err := t.change(func(c *nftables.Conn) error {
			missing, inTheWay, err := t.compare(part)
			if err != nil {
				return err
			}
			return errors.Join(t.each(inTheWay, c.SetDeleteElements), t.each(missing, c.SetAddElements))
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// compare returns the elements that the table lacks, and the elements that conflict with them.
func (t *table) compare(elements []element) (missing, inTheWay []element, err error) {
	known := map[string][]element{}
	for _, e := range elements {
		there, listed := known[e.set.rivals]
		if e.probe != nil {
			there, err = t.find(e)
		} else if !listed {
			there, err = t.list(func(s *set) bool { return s.rivals == e.set.rivals })
			known[e.set.rivals] = there
		}
		if err != nil {
			return nil, nil, err
		}
		if slices.ContainsFunc(there, e.equal) {
			continue
		}
		missing = append(missing, e)
		for _, other := range there {
			if e.overlaps(other) && !slices.ContainsFunc(inTheWay, other.equal) {
				inTheWay = append(inTheWay, other)
			}
		}
	}
	return missing, inTheWay, nil
}

func (t *table) find(e element) ([]element, error) {
	members, err := t.reader.Find(e.set.Name, e.probe)
	return of(e.set, members), err
}

// list returns the elements of some sets.
func (t *table) list(wanted func(*set) bool) (all []element, err error) {
	for _, s := range t.sets {
		if wanted(s) {
			members, err := t.reader.Members(s.Name)
			if err != nil {
				return nil, err
			}
			all = append(all, of(s, members)...)
		}
	}
	return all, nil
}

func of(s *set, members []nft.Member) (elements []element) {
	for _, m := range members {
		elements = append(elements, element{set: s, Member: m})
	}
	return elements
}

// each queues a change of elements.
func (t *table) each(elements []element, queue func(*nftables.Set, []nftables.SetElement) error) error {
	bySet := map[*set][]nftables.SetElement{}
	for _, e := range elements {
		next := nftables.SetElement{Key: e.Key, Val: e.Data, Comment: e.Comment}
		if e.set.Interval {
			next.KeyEnd = e.End
		}
		bySet[e.set] = append(bySet[e.set], next)
	}
	for s, all := range bySet {
		for part := range slices.Chunk(all, message) {
			if err := queue(s.Set, part); err != nil {
				return err
			}
		}
	}
	return nil
}

func (o Owner) owns(e element) bool { return e.Comment == o.comment() }

// stale returns a function that selects the elements of a network whose owners are not valid.
func stale(network string, valid []Owner) func(element) bool {
	keep := map[string]bool{}
	for _, o := range valid {
		keep[o.comment()] = true
	}
	return func(e element) bool { return strings.HasPrefix(e.Comment, ofNetwork(network)) && !keep[e.Comment] }
}

// remove deletes unwanted elements, for an ordinary container in one transaction, and returns them.
func (t *table) remove(unwanted func(element) bool) (removed []element, err error) {
	for more := true; more && err == nil; {
		err = t.change(func(c *nftables.Conn) error {
			all, err := t.list(func(*set) bool { return true })
			if err != nil {
				return err
			}
			all = slices.DeleteFunc(all, func(e element) bool { return !unwanted(e) })
			more = len(all) > most
			all = all[:min(len(all), most)]
			removed = append(removed, all...)
			return t.each(all, c.SetDeleteElements)
		})
	}
	return removed, err
}

// check returns an error that names the missing elements.
func (t *table) check(elements []element) error {
	if err := t.complete(); err != nil {
		return err
	}
	missing, _, err := t.compare(elements)
	if err != nil || len(missing) == 0 {
		return err
	}
	return fmt.Errorf("nftables: table %s has lost %d elements of %s, the first in set %s; restart the container to get them back",
		t.Name, len(missing), missing[0].Comment, missing[0].set.Name)
}

// change calls prepare, which reads the table and queues a transaction. It repeats both if the transaction fails because
// another process has created or deleted one of the objects first.
func (t *table) change(prepare func(*nftables.Conn) error) error {
	var err error
	for range attempts {
		if err := prepare(t.conn); err != nil {
			t.reset()
			return err
		}
		if err = t.conn.Flush(); err == nil {
			return nil
		}
		t.reset()
		if !errors.Is(err, unix.ENOENT) && !errors.Is(err, unix.EEXIST) && !errors.Is(err, unix.ENOTEMPTY) {
			break
		}
	}
	return fmt.Errorf("change nftables table %s: %w", t.Name, err)
}

// reset discards the queued messages, and answers that may remain in the socket. The new connection opens a socket for each
// transaction.
func (t *table) reset() {
	_ = t.conn.CloseLasting()
	t.conn = &nftables.Conn{}
}

// complete returns an error for the first chain whose rules differ from the rules of the table.
func (t *table) complete() error {
	all, err := t.reader.Rules("")
	if err != nil {
		return err
	}
	return t.compareRules(all)
}

// drops reports whether a chain has the policy drop.
func (t *table) drops() (bool, error) {
	var names []string
	for _, c := range t.chains {
		names = append(names, c.Name)
	}
	return t.reader.Drops(names...)
}

func (t *table) compareRules(all []nft.Entry) error {
	for _, c := range t.chains {
		there := slices.DeleteFunc(slices.Clone(all), func(e nft.Entry) bool { return e.Chain != c.Name })
		if !slices.EqualFunc(c.rules, there, t.isSame) {
			return fmt.Errorf("nftables: chain %s of table %s is missing or was changed; the next ADD on the node repairs it", c.Name, t.Name)
		}
	}
	return nil
}

func (t *table) isSame(r rule, e nft.Entry) bool {
	if !t.exact || r.comment != e.Comment {
		return r.comment == e.Comment
	}
	encoded := make([][]byte, len(r.exprs))
	for i, x := range r.exprs {
		encoded[i], _ = expr.Marshal(byte(t.Family), x) // the repair reports the error
	}
	return e.Has(encoded)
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
		for _, chain := range t.chains {
			c.FlushChain(chain.Chain)
			for _, r := range chain.rules {
				c.AddRule(&nftables.Rule{Table: t.Table, Chain: chain.Chain, Exprs: r.exprs, UserData: userdata.AppendString(nil, userdata.TypeComment, r.comment)})
			}
		}
		return nil
	})
}
