package firewall

import (
	"bytes"
	"errors"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// tableSets asks the kernel for single elements of the sets of a table.
type tableSets struct {
	*reader
	table chainName
	known map[string]setInfo
	found map[[2]string]lookupResult // by set and key, because many packets share a key
}

// A setInfo describes a set. It is zero if the set cannot be read.
type setInfo struct {
	keySize      int  // in bytes
	isDynamic    bool // Packets or timeouts change its content.
	hasIntervals bool

	expression, expressions nlmsg.Attrs // Each element has these.
}

type lookupResult struct {
	value []byte
	found match
}

// open returns the connection for lookups.
func (t *tableSets) open() (*nft.Conn, error) {
	if t.lookups == nil {
		c, err := nft.Open(nil, unix.NFPROTO_UNSPEC, "")
		if err != nil {
			return nil, err
		}
		t.lookups = c
	}
	return t.lookups.Beside(t.table.family, t.table.table), nil
}

func (t *tableSets) get(kind uint16, set string, more []byte) (nlmsg.Attrs, error) {
	conn, err := t.open()
	if err != nil {
		return nil, err
	}

	t.work++
	// Requests for sets, elements and objects use the same attribute number for the name.
	return conn.Get(kind, nlmsg.Text(unix.NFTA_SET_NAME, set), more)
}

// elements returns all elements of a set. ok is false if it has more than limit, is dynamic, or cannot be read.
func (t *tableSets) elements(set string, limit int) (all []nft.Element, ok bool) {
	conn, err := t.open()
	if err != nil || t.describe(set).isDynamic {
		return nil, false
	}

	// Count them first, because a block list may not fit into memory.
	count := 0
	err = conn.Scan(unix.NFT_MSG_GETSETELEM, func(list nlmsg.Object) {
		for range list.Get(unix.NFTA_SET_ELEM_LIST_ELEMENTS).All() {
			count++
		}
	}, nlmsg.Text(unix.NFTA_SET_NAME, set))
	t.work += 1 + count/10
	if count > limit || (err != nil && !errors.Is(err, nlmsg.ErrChanged)) {
		return nil, false
	}

	all, err = conn.Elements(set)
	return all, err == nil
}

func (t *tableSets) describe(set string) setInfo {
	if info, ok := t.known[set]; ok {
		return info
	}

	if len(t.known) > maxChains { // each rule may have a set of its own
		clear(t.known)
	}

	const expression, expressions = 17, 18 // NFTA_SET_EXPR and NFTA_SET_EXPRESSIONS
	got, _ := t.get(unix.NFT_MSG_GETSET, set, nil)
	t.known[set] = setInfo{
		keySize: int(got.Get(unix.NFTA_SET_KEY_LEN).Number()), isDynamic: nft.IsDynamic(got),
		hasIntervals: got.Get(unix.NFTA_SET_FLAGS).Number()&unix.NFT_SET_INTERVAL != 0,
		expression:   bytes.Clone(got.Get(expression)), expressions: bytes.Clone(got.Get(expressions)),
	}
	return t.known[set]
}

func (t *tableSets) listOf(set string) List {
	return List{Kind: NFTSet, Name: set, Table: nft.FamilyName(t.table.family) + " " + t.table.table}
}

// element returns the nested data of the element that matches a key.
func (t *tableSets) element(set string, key []byte) (value []byte, found match) {
	id := [2]string{set, string(key)}
	result, ok := t.found[id]
	if !ok {
		if len(t.found) > maxCells {
			clear(t.found)
		}
		value, result.found = t.ask(set, key)
		result.value = bytes.Clone(value)
		t.found[id] = result
	}
	return result.value, result.found
}

// ask is [tableSets.element] without its cache.
func (t *tableSets) ask(set string, key []byte) (value []byte, found match) {
	const catchAll = 2 // NFT_SET_ELEM_CATCHALL, since Linux 5.13
	get := func(element []byte) (nlmsg.Attrs, error) {
		list := nlmsg.Nest(unix.NFTA_SET_ELEM_LIST_ELEMENTS, nlmsg.Nest(unix.NFTA_LIST_ELEM, element))
		return t.get(unix.NFT_MSG_GETSETELEM, set, list)
	}

	got, err := get(nlmsg.Nest(unix.NFTA_SET_ELEM_KEY, nlmsg.Bytes(unix.NFTA_DATA_VALUE, key)))
	if err != nil {
		return nil, perhaps
	}

	if got == nil {
		got, _ = get(nlmsg.Number(unix.NFTA_SET_ELEM_FLAGS, catchAll)) // older kernels refuse the request
	}
	if got == nil {
		return nil, never
	}
	return got.Get(unix.NFTA_SET_ELEM_LIST_ELEMENTS, unix.NFTA_LIST_ELEM, unix.NFTA_SET_ELEM_DATA), always
}
