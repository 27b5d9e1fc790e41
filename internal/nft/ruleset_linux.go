package nft

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"

	"golang.org/x/sys/unix"
)

// Read returns the content of the table; of each rule only enough for a comparison. A missing table is not an error.
func (w *Writer) Read() (Ruleset, error) {
	r := &Reader{w.conn, w.family, w.table}
	table, err := r.header()
	if !table.exists {
		return Ruleset{}, err
	}
	all := Ruleset{Active: !table.dormant}
	if all.Sets, err = r.sets(); err != nil {
		return Ruleset{}, err
	}
	var targets []string
	for _, s := range all.Sets {
		for i := 0; s.Type.Jumps && i < len(s.Items); i++ {
			targets = append(targets, s.Items[i].Jump)
		}
	}
	if all.Chains, err = r.chains(targets...); err != nil {
		return Ruleset{}, err
	}
	return all, nil
}

// chains returns all chains. The expected names spare a search for chains without rules.
func (r *Reader) chains(expected ...string) (map[string]Rules, error) {
	rules, err := r.Rules("")
	if err != nil {
		return nil, err
	}
	for _, rule := range rules {
		expected = append(expected, rule.Chain)
	}
	listed, err := r.chainHeaders(expected)
	if err != nil {
		return nil, err
	}
	chains := map[string]Rules{}
	for _, m := range listed {
		chains[m.text(unix.NFTA_CHAIN_NAME)] = Rules{Hook: hookOf(m), drops: drops(m)}
	}
	for _, rule := range rules {
		c := chains[rule.Chain]
		c.Lines = append(c.Lines, Line{comment: rule.Comment, digest: digestOf(rule.expressions)})
		chains[rule.Chain] = c
	}
	return chains, nil
}

func hookOf(chain message) Hook {
	hook := chain.attrs[unix.NFTA_CHAIN_HOOK]
	if hook == nil {
		return NoHook
	}
	for h := Forward; h < OtherHook && !drops(chain); h++ {
		at, priority := h.place()
		if number(find(hook, unix.NFTA_HOOK_HOOKNUM)) == at && number(find(hook, unix.NFTA_HOOK_PRIORITY)) == uint32(priority) {
			return h
		}
	}
	return OtherHook
}

// place returns the number of the hook in the kernel, and the priority.
func (h Hook) place() (at uint32, priority int32) {
	switch h {
	case Input:
		return unix.NF_INET_LOCAL_IN, 99
	case Output:
		return unix.NF_INET_LOCAL_OUT, 0
	case Bridged:
		return hookForward, -200
	}
	return hookForward, 0
}

func (r *Reader) sets() (map[string]Keys, error) {
	listed, err := r.setHeaders()
	if err != nil {
		return nil, err
	}
	sets := map[string]Keys{}
	for _, m := range listed {
		name, flags := m.text(unix.NFTA_SET_NAME), number(m.attrs[unix.NFTA_SET_FLAGS])
		if flags&unix.NFT_SET_ANONYMOUS != 0 {
			continue // a part of its rule
		}
		members, err := r.Members(name)
		if err != nil {
			return nil, err
		}
		items := make([]Item, len(members))
		for i, m := range members {
			items[i] = Item{string(m.Key), m.Behind, m.Jump}
		}
		slices.SortFunc(items, Item.Compare)
		sets[name] = Keys{Items: items, Type: SetType{
			Ranges: flags&unix.NFT_SET_INTERVAL != 0, Jumps: flags&unix.NFT_SET_MAP != 0,
			key: number(m.attrs[unix.NFTA_SET_KEY_TYPE]), size: number(m.attrs[unix.NFTA_SET_KEY_LEN]),
		}}
	}
	return sets, nil
}

// Update writes the difference between two contents of the table. It replaces the whole table if from is not active, or declares
// an object in another way. Either is one transaction in one system call, and an error leaves the table unchanged.
func (w *Writer) Update(from, to Ruleset) error { return w.difference(from, to).send() }

func (w *Writer) difference(from, to Ruleset) *batch {
	b := &batch{Writer: w}
	if !from.leadsTo(to) {
		from = Ruleset{}
		b.add(unix.NFT_MSG_NEWTABLE, unix.NLM_F_CREATE) // so that the table exists for the deletion
		b.add(unix.NFT_MSG_DELTABLE, 0)
		b.add(unix.NFT_MSG_NEWTABLE, unix.NLM_F_CREATE)
	}
	b.declare(from, to)
	for name, want := range to.Sets {
		b.fillSet(name, from.Sets[name], want)
	}
	for name, want := range to.Chains {
		b.fillChain(name, from.Chains[name], want)
	}
	b.prune(from, to)
	return b
}

// Try returns an error if the kernel refuses a content. It writes the table, which must not exist, in a transaction whose last request
// fails. The chains do not have hooks there, because the kernel drops the queued packets of other programs when it removes a hook.
func (w *Writer) Try(content Ruleset) error {
	content.Chains = maps.Clone(content.Chains)
	for name, c := range content.Chains {
		content.Chains[name] = Rules{Lines: c.Lines}
	}
	b := w.difference(Ruleset{}, content)
	b.add(unix.NFT_MSG_NEWTABLE, unix.NLM_F_CREATE|unix.NLM_F_EXCL)
	if err := w.transact(b.requests); !errors.Is(err, unix.EEXIST) {
		return err
	}
	return nil
}

// Remove deletes the table. A missing table is not an error.
func (w *Writer) Remove() error {
	b := batch{Writer: w}
	b.add(unix.NFT_MSG_DELTABLE, 0)
	if err := b.send(); !errors.Is(err, unix.ENOENT) {
		return err
	}
	return nil
}

// leadsTo reports whether the table can be changed in place.
func (r Ruleset) leadsTo(to Ruleset) bool {
	for name, have := range r.Chains {
		if want, ok := to.Chains[name]; ok && want.Hook != have.Hook {
			return false
		}
	}
	for name, have := range r.Sets {
		if want, ok := to.Sets[name]; ok && want.Type != have.Type {
			return false
		}
	}
	return r.Active
}

// A batch collects the requests of a transaction.
type batch struct {
	*Writer
	requests []byte
}

// add queues a request. The attribute for the table has the same number in all of them.
func (b *batch) add(kind, flags uint16, attrs ...[]byte) {
	payload := append(attr(unix.NFTA_TABLE_NAME, b.table), slices.Concat(attrs...)...)
	b.requests = append(b.requests, encode(kind, flags, 0, &message{family: b.family, payload: payload})...)
}

func (b *batch) send() error {
	if err := b.transact(b.requests); err != nil {
		return fmt.Errorf("change nftables table %s: %w", b.table, err)
	}
	return nil
}

// declare creates the new chains and sets.
func (b *batch) declare(from, to Ruleset) {
	const create = unix.NLM_F_CREATE | unix.NLM_F_EXCL
	for name, c := range to.Chains {
		if _, ok := from.Chains[name]; !ok {
			b.add(unix.NFT_MSG_NEWCHAIN, create, attr(unix.NFTA_CHAIN_NAME, name), c.Hook.encode())
		}
	}
	var id uint32
	for name, s := range to.Sets {
		if _, ok := from.Sets[name]; !ok {
			id++
			b.add(unix.NFT_MSG_NEWSET, create, attr(unix.NFTA_SET_NAME, name), integer(unix.NFTA_SET_ID, id), s.Type.encode())
		}
	}
}

func (b *batch) fillSet(name string, have, want Keys) {
	if have.equal(want) {
		return
	}
	if want.Type.Ranges && len(have.Items) > 0 { // the ends of a range cannot change separately
		b.add(unix.NFT_MSG_DELSETELEM, 0, attr(unix.NFTA_SET_ELEM_LIST_SET, name))
		have.Items = nil
	}
	removed, added := Difference(have.Items, want.Items)
	var out, in []Member
	for _, i := range removed {
		out = append(out, Member{Key: []byte(i.Key)})
	}
	for _, i := range added {
		in = append(in, Member{Key: []byte(i.Key), Behind: i.Behind, Jump: i.Jump})
	}
	b.members(unix.NFT_MSG_DELSETELEM, 0, name, out)
	b.members(unix.NFT_MSG_NEWSETELEM, unix.NLM_F_CREATE, name, in)
}

func (b *batch) members(kind, flags uint16, set string, members []Member) {
	for len(members) > 0 {
		var list []byte
		list, members = elementList(members)
		b.add(kind, flags, attr(unix.NFTA_SET_ELEM_LIST_SET, set), list)
	}
}

func (b *batch) fillChain(name string, have, want Rules) {
	if have.equal(want) {
		return
	}
	chain := attr(unix.NFTA_RULE_CHAIN, name)
	b.add(unix.NFT_MSG_DELRULE, 0, chain)
	for _, l := range want.Lines {
		comment := append([]byte{0, byte(len(l.comment) + 1)}, l.comment+"\x00"...)
		b.add(unix.NFT_MSG_NEWRULE, unix.NLM_F_CREATE|unix.NLM_F_APPEND, chain,
			nest(unix.NFTA_RULE_EXPRESSIONS, l.encode()), attrOf(unix.NFTA_RULE_USERDATA, comment))
	}
}

// prune deletes the unwanted objects. Rules refer to sets, and both refer to chains.
func (b *batch) prune(from, to Ruleset) {
	var chains []string
	for name := range from.Chains {
		if _, ok := to.Chains[name]; !ok {
			chains = append(chains, name)
			b.add(unix.NFT_MSG_DELRULE, 0, attr(unix.NFTA_RULE_CHAIN, name))
		}
	}
	for name := range from.Sets {
		if _, ok := to.Sets[name]; !ok {
			b.add(unix.NFT_MSG_DELSET, 0, attr(unix.NFTA_SET_NAME, name))
		}
	}
	for _, name := range chains {
		b.add(unix.NFT_MSG_DELCHAIN, 0, attr(unix.NFTA_CHAIN_NAME, name))
	}
}

func (h Hook) encode() []byte {
	if h == NoHook {
		return nil
	}
	at, priority := h.place()
	return append(attr(unix.NFTA_CHAIN_TYPE, "filter"),
		nest(unix.NFTA_CHAIN_HOOK, integer(unix.NFTA_HOOK_HOOKNUM, at), integer(unix.NFTA_HOOK_PRIORITY, uint32(priority)))...)
}

func (t SetType) encode() []byte {
	attrs := append(integer(unix.NFTA_SET_KEY_TYPE, t.key), integer(unix.NFTA_SET_KEY_LEN, t.size)...)
	var flags uint32
	if t.Ranges {
		flags |= unix.NFT_SET_INTERVAL
	}
	if t.Jumps {
		flags |= unix.NFT_SET_MAP
		attrs = append(attrs, integer(unix.NFTA_SET_DATA_TYPE, unix.NFT_DATA_VERDICT)...)
	}
	if t.key == typeLink { // nft(8) prints names only if the set notes the byte order of the host (libnftnl/udata.h)
		attrs = append(attrs, attrOf(unix.NFTA_SET_USERDATA, binary.NativeEndian.AppendUint32([]byte{0, 4}, 1))...)
	}
	return append(attrs, integer(unix.NFTA_SET_FLAGS, flags)...)
}

func (l Line) encode() (list []byte) {
	for i, c := range l.conditions {
		list = append(list, c.encode(l.then == Dispatch && i == len(l.conditions)-1)...)
	}
	then := decision(nfAccept)
	switch {
	case l.target != "":
		then = decision(nftGoto, attr(unix.NFTA_VERDICT_CHAIN, l.target)...)
	case l.then == Dispatch:
		return list
	case l.then == Drop:
		then = decision(nfDrop)
	}
	return append(list, expr("immediate", integer(unix.NFTA_IMMEDIATE_DREG, unix.NFT_REG_VERDICT), nest(unix.NFTA_IMMEDIATE_DATA, then))...)
}

func (c Condition) encode(dispatch bool) (list []byte) {
	const first = unix.NFT_REG32_00
	for i, f := range c.fields {
		list = append(list, f.load(first+SetType{}.Of(c.fields[:i]...).size/4)...)
	}
	compare := func(op uint32, with []byte) []byte {
		return expr("cmp", integer(unix.NFTA_CMP_SREG, first), integer(unix.NFTA_CMP_OP, op), constant(unix.NFTA_CMP_DATA, with))
	}
	switch {
	case c.set != "":
		var result []byte
		if dispatch {
			result = integer(unix.NFTA_LOOKUP_DREG, unix.NFT_REG_VERDICT)
		}
		if c.absent {
			result = integer(unix.NFTA_LOOKUP_FLAGS, unix.NFT_LOOKUP_F_INV)
		}
		return append(list, expr("lookup", attr(unix.NFTA_LOOKUP_SET, c.set), integer(unix.NFTA_LOOKUP_SREG, first), result)...)
	case c.bits != nil:
		zero := make([]byte, 4)
		mask := expr("bitwise", integer(unix.NFTA_BITWISE_SREG, first), integer(unix.NFTA_BITWISE_DREG, first), integer(unix.NFTA_BITWISE_LEN, 4),
			constant(unix.NFTA_BITWISE_MASK, c.bits), constant(unix.NFTA_BITWISE_XOR, zero))
		return slices.Concat(list, mask, compare(unix.NFT_CMP_NEQ, zero))
	case bytes.Equal(c.first, c.last):
		return append(list, compare(unix.NFT_CMP_EQ, c.first)...)
	}
	return slices.Concat(list, compare(unix.NFT_CMP_GTE, c.first), compare(unix.NFT_CMP_LTE, c.last))
}

// load returns the expression that copies the field into a register.
func (f Field) load(register uint32) []byte {
	const network, transport = unix.NFT_PAYLOAD_NETWORK_HEADER, unix.NFT_PAYLOAD_TRANSPORT_HEADER
	from := [...]struct {
		name              string
		key, offset, size uint32
	}{
		Family:     {name: "meta", key: unix.NFT_META_NFPROTO},
		Protocol:   {name: "meta", key: unix.NFT_META_L4PROTO},
		PacketType: {name: "meta", key: unix.NFT_META_PKTTYPE},
		OutLink:    {name: "meta", key: unix.NFT_META_OIFNAME},
		State:      {name: "ct", key: unix.NFT_CT_STATE},
		Status:     {name: "ct", key: unix.NFT_CT_STATUS},
		Source4:    {"payload", network, 12, 4},
		Dest4:      {"payload", network, 16, 4},
		Source6:    {"payload", network, 8, 16},
		Dest6:      {"payload", network, 24, 16},
		HopLimit:   {"payload", network, 7, 1},
		Port:       {"payload", transport, 2, 2},
		ICMPType:   {"payload", transport, 0, 1},
		SourcePort: {"payload", transport, 0, 2},
		Direction:  {name: "ct", key: unix.NFT_CT_DIRECTION},
		InLink:     {name: "meta", key: unix.NFT_META_IIFNAME},
		InLinkType: {name: "meta", key: unix.NFT_META_IIFTYPE},
		EtherType:  {name: "meta", key: unix.NFT_META_PROTOCOL},
		SourceMAC:  {"payload", unix.NFT_PAYLOAD_LL_HEADER, 6, 6},
	}[f]
	if from.size == 0 { // ct numbers its attributes like meta
		return expr(from.name, integer(unix.NFTA_META_DREG, register), integer(unix.NFTA_META_KEY, from.key))
	}
	return expr(from.name, integer(unix.NFTA_PAYLOAD_DREG, register), integer(unix.NFTA_PAYLOAD_BASE, from.key),
		integer(unix.NFTA_PAYLOAD_OFFSET, from.offset), integer(unix.NFTA_PAYLOAD_LEN, from.size))
}

func expr(name string, attrs ...[]byte) []byte {
	return nest(unix.NFTA_LIST_ELEM, attr(unix.NFTA_EXPR_NAME, name), nest(unix.NFTA_EXPR_DATA, attrs...))
}

func decision(code int32, chain ...byte) []byte {
	return nest(unix.NFTA_DATA_VERDICT, integer(unix.NFTA_VERDICT_CODE, uint32(code)), chain)
}

func constant(kind uint16, value []byte) []byte {
	return nest(kind, attrOf(unix.NFTA_DATA_VALUE, value))
}
