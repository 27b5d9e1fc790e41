package nft

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/netns"
)

// A Member is an element of a set or map with all its stored data.
type Member struct {
	Key, End []byte // the first and the last key of a range, or the same key twice
	Data     []byte // of a map
	Jump     string // the chain, in a map of verdicts
	Comment  string

	// Behind is true for the end of a range in a set of single addresses: the first key after the range.
	Behind bool
}

// An Entry is a rule of a chain, with the data that identify it for its owner.
type Entry struct {
	Chain   string
	Handle  uint64
	Comment string
	Jump    string // the chain to which it jumps

	expressions []byte
}

// A Reader reads one table. For missing objects it returns an empty result without an error.
type Reader struct {
	conn   *conn
	family byte
	table  string
}

// ReadTable opens a reader for a table of a family, such as [unix.NFPROTO_INET]. A nil ns is the namespace of the calling
// thread.
func ReadTable(ns *netns.NS, family byte, table string) (*Reader, error) {
	c, err := dial(ns)
	if err != nil {
		return nil, fmt.Errorf("read nftables table %s: %w", table, err)
	}
	return &Reader{c, family, table}, nil
}

// Beside returns a reader for another table. It is closed together with the first one.
func (r *Reader) Beside(family byte, table string) *Reader { return &Reader{r.conn, family, table} }

// Close closes the reader.
func (r *Reader) Close() { r.conn.close() }

// Generation returns a number that changes with each commit to any table of the namespace.
func (r *Reader) Generation() (uint32, error) { return r.conn.generation() }

// Exists reports whether the table exists.
func (r *Reader) Exists() (bool, error) {
	table, err := r.header()
	return table.exists, err
}

// Dormant reports whether the table is switched off.
func (r *Reader) Dormant() (bool, error) {
	table, err := r.header()
	return table.dormant, err
}

// A header describes a table without its content.
type header struct {
	exists, dormant bool
	handle          string // changes when the table is replaced
	objects         int    // chains, sets, stateful objects and flow tables
}

func (r *Reader) header() (header, error) {
	const handle = 4 // NFTA_TABLE_HANDLE, which x/sys lacks
	tables, err := r.ask(unix.NFT_MSG_GETTABLE, unix.NLM_F_ACK, attr(unix.NFTA_TABLE_NAME, r.table))
	if err != nil || len(tables) == 0 {
		return header{}, err
	}
	attrs := tables[0].attrs
	return header{true, number(attrs[unix.NFTA_TABLE_FLAGS])&unix.NFT_TABLE_F_DORMANT != 0, string(attrs[handle]), int(number(attrs[unix.NFTA_TABLE_USE]))}, nil
}

func (r *Reader) setHeaders() ([]message, error) {
	return r.ask(unix.NFT_MSG_GETSET, unix.NLM_F_DUMP, attr(unix.NFTA_SET_TABLE, r.table))
}

// chainHeaders returns all chains of the table. The kernel lists chains only for a whole family, where kube-proxy may have 50,000, so
// it asks for the expected ones by name, and lists the family only if the table has more.
func (r *Reader) chainHeaders(expected []string) (found []message, err error) {
	for _, name := range slices.Compact(slices.Sorted(slices.Values(expected))) {
		got, err := r.chain(name)
		if err != nil {
			return nil, err
		}
		found = append(found, got...)
	}
	table, tableErr := r.header()
	sets, setErr := r.setHeaders()
	stateful, objectErr := r.ask(unix.NFT_MSG_GETOBJ, unix.NLM_F_DUMP, attr(unix.NFTA_OBJ_TABLE, r.table))
	if err := cmp.Or(tableErr, setErr, objectErr); err != nil || table.objects <= len(found)+len(sets)+len(stateful) {
		return found, err
	}
	found = nil
	err = r.conn.each(unix.NFT_MSG_GETCHAIN, unix.NLM_F_DUMP, &message{family: r.family}, func(m message) {
		if m.text(unix.NFTA_CHAIN_TABLE) == r.table {
			found = append(found, m)
		}
	})
	if err != nil && !errors.Is(err, errChanged) { // a write that misses a chain fails, and replaces the table
		return nil, fmt.Errorf("read nftables table %s: %w", r.table, err)
	}
	return found, nil
}

func (r *Reader) chain(name string) ([]message, error) {
	if name == "" {
		return nil, nil
	}
	return r.ask(unix.NFT_MSG_GETCHAIN, unix.NLM_F_ACK, append(attr(unix.NFTA_CHAIN_TABLE, r.table), attr(unix.NFTA_CHAIN_NAME, name)...))
}

// Drops reports whether a chain of the table has the policy drop. It is cheap if the table has only the expected chains.
func (r *Reader) Drops(expected ...string) (bool, error) {
	chains, err := r.chainHeaders(expected)
	return slices.ContainsFunc(chains, drops), err
}

func drops(chain message) bool {
	policy := chain.attrs[unix.NFTA_CHAIN_POLICY]
	return policy != nil && number(policy) != nfAccept
}

// Rules returns the rules of a chain; "" means all chains.
func (r *Reader) Rules(chain string) ([]Entry, error) {
	request := attr(unix.NFTA_RULE_TABLE, r.table)
	if chain != "" {
		request = append(request, attr(unix.NFTA_RULE_CHAIN, chain)...)
	}
	got, err := r.ask(unix.NFT_MSG_GETRULE, unix.NLM_F_DUMP, request)
	var rules []Entry
	for _, m := range got {
		e := Entry{Chain: m.text(unix.NFTA_RULE_CHAIN), Comment: comment(m.attrs[unix.NFTA_RULE_USERDATA])}
		if m.text(unix.NFTA_RULE_TABLE) != r.table || chain != "" && e.Chain != chain {
			continue // of a kernel that lists all rules
		}
		if handle := m.attrs[unix.NFTA_RULE_HANDLE]; len(handle) == 8 {
			e.Handle = binary.BigEndian.Uint64(handle)
		}
		e.expressions = m.attrs[unix.NFTA_RULE_EXPRESSIONS]
		e.Jump = verdictOf(e.expressions).chain
		rules = append(rules, e)
	}
	return rules, err
}

// HasChain reports whether a chain of that name exists.
func (r *Reader) HasChain(name string) (bool, error) {
	got, err := r.chain(name)
	return len(got) > 0, err
}

// HasSet reports whether a set of that name exists.
func (r *Reader) HasSet(name string) (bool, error) {
	got, err := r.ask(unix.NFT_MSG_GETSET, unix.NLM_F_ACK, append(attr(unix.NFTA_SET_TABLE, r.table), attr(unix.NFTA_SET_NAME, name)...))
	return len(got) > 0, err
}

// Members returns the elements of a set.
func (r *Reader) Members(set string) ([]Member, error) {
	got, err := r.ask(unix.NFT_MSG_GETSETELEM, unix.NLM_F_DUMP, r.inSet(set))
	return members(got), err
}

// Find returns the element that a packet with this key matches. Its cost does not depend on the size of the set.
func (r *Reader) Find(set string, key []byte) ([]Member, error) {
	nested := attrOf(unix.NFTA_DATA_VALUE, key)
	for _, kind := range []uint16{unix.NFTA_SET_ELEM_KEY, unix.NFTA_LIST_ELEM, unix.NFTA_SET_ELEM_LIST_ELEMENTS} {
		nested = attrOf(kind|unix.NLA_F_NESTED, nested)
	}
	got, err := r.ask(unix.NFT_MSG_GETSETELEM, unix.NLM_F_ACK, append(r.inSet(set), nested...))
	return members(got), err
}

func (r *Reader) inSet(name string) []byte {
	return append(attr(unix.NFTA_SET_ELEM_LIST_TABLE, r.table), attr(unix.NFTA_SET_ELEM_LIST_SET, name)...)
}

func (r *Reader) ask(kind, flags uint16, payload []byte) ([]message, error) {
	request := &message{family: r.family, payload: payload}
	var got []message
	var err error
	if flags == unix.NLM_F_DUMP {
		got, err = r.conn.dump(kind, request)
	} else {
		got, err = r.conn.ask(kind, flags, request)
	}
	if errors.Is(err, unix.ENOENT) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read nftables table %s: %w", r.table, err)
	}
	return got, nil
}

func members(lists []message) []Member {
	all := slices.Grow([]Member(nil), countElements(lists))
	eachElement(lists, func(element []byte) { all = append(all, decodeMember(element)) })
	return all
}

func eachElement(lists []message, fn func(element []byte)) {
	for _, list := range lists {
		eachAttr(list.attrs[unix.NFTA_SET_ELEM_LIST_ELEMENTS], func(_ uint16, element []byte) { fn(element) })
	}
}

func countElements(lists []message) (n int) {
	eachElement(lists, func([]byte) { n++ })
	return n
}

func decodeMember(element []byte) (m Member) {
	const end = 10 // NFTA_SET_ELEM_KEY_END, which x/sys lacks
	eachAttr(element, func(kind uint16, value []byte) {
		switch kind {
		case unix.NFTA_SET_ELEM_KEY:
			m.Key = data(value)
		case end:
			m.End = data(value)
		case unix.NFTA_SET_ELEM_DATA:
			m.Data = data(value)
			if v := find(value, unix.NFTA_DATA_VERDICT); int32(number(find(v, unix.NFTA_VERDICT_CODE))) == nftJump {
				m.Jump = text(find(v, unix.NFTA_VERDICT_CHAIN))
			}
		case unix.NFTA_SET_ELEM_USERDATA:
			m.Comment = comment(value)
		case unix.NFTA_SET_ELEM_FLAGS:
			m.Behind = number(value)&unix.NFT_SET_ELEM_INTERVAL_END != 0
		}
	})
	if m.End == nil {
		m.End = m.Key
	}
	return m
}

// comment returns the comment in the user data of a rule or an element, a list of type, length and value. In both a
// comment has type 0 (libnftnl/udata.h).
func comment(list []byte) string {
	for len(list) >= 2 && len(list) >= 2+int(list[1]) {
		value := list[2 : 2+int(list[1])]
		if list[0] == 0 {
			return text(value)
		}
		list = list[2+len(value):]
	}
	return ""
}
