package nft

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// A Batch collects the changes of one transaction.
type Batch struct {
	conn     *Conn
	requests []byte
	sets     uint32 // the number of sets declared so far

	generation uint32 // Unless it is 0, the commit fails if the ruleset has another generation.
	signed     bool   // See [Batch.Sign].
}

// Batch begins a transaction.
func (c *Conn) Batch() *Batch { return &Batch{conn: c} }

// Commit makes all changes in one system call. An error is the first one, and leaves the table unchanged.
func (b *Batch) Commit() error {
	if err := b.send(); err != nil {
		return fmt.Errorf("change nftables table %s: %w", b.conn.Name, err)
	}
	return nil
}

// send sends the requests. If the table is watched, the watcher sends them, so that it does not mistake them for
// another program's change.
func (b *Batch) send() error {
	switch {
	case len(b.requests) == 0:
		return nil
	case b.conn.watcher != nil:
		return b.conn.watcher.commit(b)
	case b.signed:
		_, err := b.sendNumbered()
		return err
	}
	return b.sendAt(b.generation)
}

// numberedAttempts limits the attempts of sendNumbered. A pod's start makes three commits at once.
const numberedAttempts = 4

// sendNumbered sends the requests, and returns the generation that they follow. If other commits keep coming first, it
// sends them regardless, and returns 0.
func (b *Batch) sendNumbered() (before uint32, err error) {
	if b.generation != 0 {
		return b.generation, b.sendAt(b.generation)
	}

	for range numberedAttempts {
		if before, err = b.conn.Generation(); err != nil {
			break
		}
		if err = b.sendAt(before); !errors.Is(err, unix.ERESTART) {
			return before, err
		}
	}
	return 0, b.sendAt(0)
}

// sendAt sends the requests as one nfnetlink batch. Unless generation is 0, the kernel refuses it with ERESTART if the
// ruleset has another one.
func (b *Batch) sendAt(generation uint32) error {
	ofTables := func(out []byte) []byte { // a struct nfgenmsg that names the subsystem
		return binary.BigEndian.AppendUint16(append(out, unix.AF_UNSPEC, unix.NFNETLINK_V0), unix.NFNL_SUBSYS_NFTABLES)
	}
	begin := func(out []byte) []byte {
		return append(ofTables(out), nlmsg.Number(unix.NFNL_BATCH_GENID, generation)...)
	}
	return b.conn.socket.Send(slices.Concat(nlmsg.Append(nil, unix.NFNL_MSG_BATCH_BEGIN, 0, 0, begin),
		b.requests, b.signAt(generation), nlmsg.Append(nil, unix.NFNL_MSG_BATCH_END, 0, 0, ofTables)))
}

func (b *Batch) add(kind, flags uint16, attrs ...[]byte) {
	b.requests = nlmsg.Append(b.requests, subsystem|kind, flags, 0, b.conn.request(attrs...).Append)
}

// Declare creates the table or switches it on, creates the missing chains, sets and keys of t, and replaces the rules
// of its chains. Other objects stay. The kernel refuses new hooks in the transaction that switches a table on.
func (b *Batch) Declare(t Table) {
	b.add(unix.NFT_MSG_NEWTABLE, unix.NLM_F_CREATE, nlmsg.Number(unix.NFTA_TABLE_FLAGS, 0))
	b.addCounters(Table{}, t)

	chains := slices.Sorted(maps.Keys(t.Chains))
	for _, name := range chains {
		b.addChain(0, name, t.Chains[name].Hook)
	}
	for _, name := range slices.Sorted(maps.Keys(t.Sets)) {
		b.addSet(0, name, t.Sets[name].Type)
		b.AddElements(name, elementsOf(t.Sets[name].Keys, t.Sets[name].Comments)...)
	}

	// Rules come last, because they refer to the other objects.
	for _, name := range chains {
		b.setRules(name, t.Chains[name].Rules)
	}
}

// DeleteTable deletes the table, which must exist.
func (b *Batch) DeleteTable() { b.add(unix.NFT_MSG_DELTABLE, 0) }

// AddChain creates a chain without a hook, unless it exists.
func (b *Batch) AddChain(name string) { b.addChain(0, name, Hook{}) }

func (b *Batch) addChain(flags uint16, name string, h Hook) {
	var base []byte
	if h != (Hook{}) {
		base = slices.Concat(
			nlmsg.Text(unix.NFTA_CHAIN_TYPE, h.Type),
			nlmsg.Number(unix.NFTA_CHAIN_POLICY, VerdictAccept), // without it, a repair would keep a changed policy
			nlmsg.Nest(unix.NFTA_CHAIN_HOOK,
				nlmsg.Number(unix.NFTA_HOOK_HOOKNUM, uint32(h.At)),
				nlmsg.Number(unix.NFTA_HOOK_PRIORITY, uint32(h.Priority))))
	}
	b.add(unix.NFT_MSG_NEWCHAIN, unix.NLM_F_CREATE|flags, nlmsg.Text(unix.NFTA_CHAIN_NAME, name), base)
}

// DeleteChain deletes a chain with its rules.
func (b *Batch) DeleteChain(name string) {
	b.setRules(name, nil)
	b.add(unix.NFT_MSG_DELCHAIN, 0, nlmsg.Text(unix.NFTA_CHAIN_NAME, name))
}

func (b *Batch) setRules(chain string, rules []Rule) {
	b.add(unix.NFT_MSG_DELRULE, 0, nlmsg.Text(unix.NFTA_RULE_CHAIN, chain))
	b.AddRules(chain, rules...)
}

// AddRules appends rules to a chain.
func (b *Batch) AddRules(chain string, rules ...Rule) {
	for _, r := range rules {
		b.addRule(unix.NLM_F_APPEND, chain, r, nil)
	}
}

// InsertRule adds a rule before the one with a handle.
func (b *Batch) InsertRule(chain string, before uint64, r Rule) {
	b.addRule(0, chain, r, nlmsg.Bytes(unix.NFTA_RULE_POSITION, binary.BigEndian.AppendUint64(nil, before)))
}

func (b *Batch) addRule(flags uint16, chain string, r Rule, position []byte) {
	b.add(unix.NFT_MSG_NEWRULE, unix.NLM_F_CREATE|flags, nlmsg.Text(unix.NFTA_RULE_CHAIN, chain), position,
		nlmsg.Nest(unix.NFTA_RULE_EXPRESSIONS, r.expressions),
		nlmsg.Bytes(unix.NFTA_RULE_USERDATA, comment(r.Comment)))
}

// DeleteRule deletes a rule that was read.
func (b *Batch) DeleteRule(r Rule) {
	b.add(unix.NFT_MSG_DELRULE, 0, nlmsg.Text(unix.NFTA_RULE_CHAIN, r.Chain),
		nlmsg.Bytes(unix.NFTA_RULE_HANDLE, binary.BigEndian.AppendUint64(nil, r.Handle)))
}

func (b *Batch) addSet(flags uint16, name string, t SetType) {
	b.sets++
	id := nlmsg.Number(unix.NFTA_SET_ID, b.sets)
	b.add(unix.NFT_MSG_NEWSET, unix.NLM_F_CREATE|flags, setName(name), id, t.encode())
}

// Retype replaces a set without ranges or values by one of another type, with the same keys. It deletes all rules of
// the table, because they may use the set, so the transaction must write them again.
//
// If any table changes before the commit, that fails with ERESTART. Otherwise it could lose a key that another process
// has added meanwhile.
func (b *Batch) Retype(set string, t SetType) (err error) {
	if b.generation == 0 {
		if b.generation, err = b.conn.Generation(); err != nil {
			return err
		}
	}
	keys, err := b.conn.Keys(set)
	if err != nil {
		return err
	}

	var elements []Element
	for key := range keys {
		elements = append(elements, Element{Key: key})
	}

	b.add(unix.NFT_MSG_DELRULE, 0)
	b.add(unix.NFT_MSG_DELSET, 0, setName(set))
	b.addSet(unix.NLM_F_EXCL, set, t)
	b.AddElements(set, elements...)
	return nil
}

// AddElements adds elements to a set. An existing one stays, with its comment.
func (b *Batch) AddElements(set string, elements ...Element) {
	b.elements(unix.NFT_MSG_NEWSETELEM, unix.NLM_F_CREATE, set, elements)
}

// CreateElements is AddElements, but fails if an element exists.
func (b *Batch) CreateElements(set string, elements ...Element) {
	b.elements(unix.NFT_MSG_NEWSETELEM, unix.NLM_F_CREATE|unix.NLM_F_EXCL, set, elements)
}

// DeleteElements deletes elements from a set. It fails if one is missing.
func (b *Batch) DeleteElements(set string, elements ...Element) {
	b.elements(unix.NFT_MSG_DELSETELEM, 0, set, elements)
}

// FlushSet deletes all elements of a set.
func (b *Batch) FlushSet(set string) { b.add(unix.NFT_MSG_DELSETELEM, 0, setName(set)) }

func (b *Batch) elements(kind, flags uint16, set string, elements []Element) {
	for len(elements) > 0 {
		var list []byte
		list, elements = encodeElements(elements)
		b.add(kind, flags, setName(set), list)
	}
}

func elementsOf(keys []Key, comments map[string]string) []Element {
	elements := make([]Element, len(keys))
	for i, k := range keys {
		elements[i] = Element{Key: []byte(k.Bytes), Behind: k.Behind, Counts: k.Counts, Jump: k.Jump}
		elements[i].Comment = comments[k.Bytes]
	}
	return elements
}

// Remove deletes the table. A missing table is not an error.
//
// The rules go first, in their own transaction. A deleted chain keeps its rules until the kernel unhooks it, but the
// maps are empty by then, so it would drop the packets that they accept.
func (c *Conn) Remove() error {
	rules, table := c.Batch(), c.Batch()
	rules.add(unix.NFT_MSG_DELRULE, 0)
	table.DeleteTable()

	err := rules.Commit()
	if err == nil {
		err = table.Commit()
	}
	if !errors.Is(err, unix.ENOENT) {
		return err
	}
	return nil
}

// Try checks whether the kernel would accept content, without changing anything. If the kernel lacks one of its sets
// or expressions, the error matches [errors.ErrUnsupported].
//
// It writes a table with another name, in a transaction whose last request fails. The chains have no hooks there,
// because the kernel drops other programs' queued packets when it removes a hook.
func (c *Conn) Try(content Table) error { return c.try(content, func(*Batch) {}) }

// try implements Try. The function first adds the objects that a Table cannot describe.
func (c *Conn) try(content Table, first func(*Batch)) error {
	content.Chains = maps.Clone(content.Chains)
	for name, chain := range content.Chains {
		content.Chains[name] = Chain{Rules: chain.Rules}
	}

	b := c.Beside(c.Family, "cnikit_trial").Batch()
	first(b)
	b.Declare(content)
	b.add(unix.NFT_MSG_NEWTABLE, unix.NLM_F_CREATE|unix.NLM_F_EXCL)

	err := b.send()
	for _, errno := range []unix.Errno{unix.EOPNOTSUPP, unix.EINVAL, unix.ENOENT, unix.EAFNOSUPPORT} {
		if errors.Is(err, errno) {
			return fmt.Errorf("%w (%w)", errors.ErrUnsupported, err)
		}
	}
	if errors.Is(err, unix.EEXIST) {
		return nil // only the last request failed, as intended
	}
	return err
}

// LacksBridgeRules reports whether the kernel refuses rules for a bridge's ports, because it lacks the bridge family or
// cannot load nft_meta_bridge. Any other failure, such as a missing capability, is no refusal.
func LacksBridgeRules() bool { return lacksFamily(unix.NFPROTO_BRIDGE) }

func lacksFamily(family byte) bool {
	ports := Chain{Rules: []Rule{NewRule("", IsNot(InLink, LinkName("lo")...))}}
	return errors.Is(probe(family, Table{Chains: map[string]Chain{"ports": ports}}), errors.ErrUnsupported)
}

// ProbeFIB returns an error that matches [errors.ErrUnsupported] if the kernel lacks nft_fib_inet.
func ProbeFIB() error {
	lookup := Chain{Rules: []Rule{NewRule("", IsNot(DestType, 0, 0, 0, 0))}}
	return probe(unix.NFPROTO_INET, Table{Chains: map[string]Chain{"lookup": lookup}})
}

// probe is [Conn.Try] in the namespace of the calling thread.
func probe(family byte, content Table) error {
	c, err := Open(nil, family, "")
	if err != nil {
		return err
	}
	defer c.Close()
	return c.Try(content)
}
