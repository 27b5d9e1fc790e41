package nft

import (
	"encoding/binary"
	"errors"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// DeclareRaw creates the table, and a set whose keys are the name of the input interface and some bytes of the transport header.
// Existing objects stay. nft(8) reads a rule with such a key back only if the set notes its expressions ("typeof").
func (w *Writer) DeclareRaw(set string, offset, size uint32) error {
	const ( // of nft(8) and libnftnl/udata.h
		typeInteger                       = 4
		exprPayload, exprMeta, exprConcat = 7, 9, 13
		transportHeader                   = 3
		keyTypeOf                         = 3
	)
	note := func(kind byte, parts ...[]byte) []byte {
		value := slices.Concat(parts...)
		return append([]byte{kind, byte(len(value))}, value...)
	}
	value := func(kind byte, n uint32) []byte { return note(kind, binary.NativeEndian.AppendUint32(nil, n)) }
	expression := func(at byte, kind uint32, data ...[]byte) []byte { return note(at, value(0, kind), note(1, data...)) }
	typeOf := expression(keyTypeOf, exprConcat,
		expression(0, exprMeta, value(0, unix.NFT_META_IIFNAME)),
		expression(1, exprPayload, value(0, 0), value(1, 0), value(2, transportHeader), value(3, 8*offset), value(4, 8*size)))
	b := batch{Writer: w}
	b.add(unix.NFT_MSG_NEWTABLE, unix.NLM_F_CREATE)
	b.add(unix.NFT_MSG_NEWSET, unix.NLM_F_CREATE, attr(unix.NFTA_SET_NAME, set), integer(unix.NFTA_SET_ID, 1),
		integer(unix.NFTA_SET_KEY_TYPE, typeLink<<typeBits|typeInteger), integer(unix.NFTA_SET_KEY_LEN, unix.IFNAMSIZ+size),
		attrOf(unix.NFTA_SET_USERDATA, typeOf))
	return b.send()
}

// Purge deletes the elements whose key is an address, or begins with it, from all sets and maps without ranges. A missing table is
// not an error.
func (w *Writer) Purge(address []byte) (err error) {
	for range 5 { // another program may delete an element first
		var found map[string][]Member
		if found, err = (&Reader{w.conn, w.family, w.table}).beginningWith(address); err != nil || len(found) == 0 {
			return err
		}
		if err = w.Delete(found); !errors.Is(err, unix.ENOENT) {
			break
		}
	}
	return err
}

func (r *Reader) beginningWith(address []byte) (map[string][]Member, error) {
	headers, err := r.setHeaders()
	if err != nil {
		return nil, err
	}
	wanted, found := uint32(typeIPv6), map[string][]Member{}
	if len(address) == 4 {
		wanted = typeIPv4
	}
	for _, h := range headers {
		name, key := h.text(unix.NFTA_SET_NAME), number(h.attrs[unix.NFTA_SET_KEY_TYPE])
		first := key
		for first >= 1<<typeBits {
			first >>= typeBits
		}
		if first != wanted || number(h.attrs[unix.NFTA_SET_FLAGS])&(unix.NFT_SET_INTERVAL|unix.NFT_SET_ANONYMOUS) != 0 {
			continue
		}
		var members []Member
		if key == first {
			members, err = r.Find(name, address)
		} else {
			members, err = r.Members(name)
		}
		if err != nil {
			return nil, err
		}
		for _, m := range members {
			if strings.HasPrefix(string(m.Key), string(address)) {
				found[name] = append(found[name], Member{Key: m.Key})
			}
		}
	}
	return found, nil
}

// HasRules reports whether a table in the namespace of the calling thread is not dormant, and each of these chains has a rule.
func HasRules(family byte, table string, chains ...string) (bool, error) {
	r, err := ReadTable(nil, family, table)
	if err != nil {
		return false, err
	}
	defer r.Close()
	for _, chain := range chains {
		if rules, err := r.Rules(chain); len(rules) == 0 {
			return false, err
		}
	}
	dormant, err := r.Dormant()
	return !dormant, err
}
