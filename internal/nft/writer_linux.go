package nft

import (
	"encoding/binary"
	"fmt"

	"golang.org/x/sys/unix"
)

// A Writer changes one table.
type Writer struct {
	conn    *conn
	family  byte
	table   string
	watcher *Watcher // nil: none
}

// WriteTable opens a writer in the namespace of the calling thread.
func WriteTable(family byte, table string) (*Writer, error) {
	c, err := dial(nil)
	if err != nil {
		return nil, fmt.Errorf("open nftables table %s: %w", table, err)
	}
	_ = unix.SetsockoptInt(c.fd, unix.SOL_NETLINK, unix.NETLINK_CAP_ACK, 1) // errors need not quote the request
	return &Writer{conn: c, family: family, table: table}, nil
}

func (w *Writer) transact(requests []byte) error {
	if w.watcher == nil {
		return w.conn.transact(requests)
	}
	return w.watcher.commit(w.conn, requests)
}

// Close closes the writer.
func (w *Writer) Close() { w.conn.close() }

// Add adds Key and Behind of up to 4,000 members, by the name of their set, in one transaction. It fails if one of them exists.
func (w *Writer) Add(sets map[string][]Member) error {
	return w.commit(unix.NFT_MSG_NEWSETELEM, unix.NLM_F_CREATE|unix.NLM_F_EXCL, sets)
}

// Delete is the reverse of Add. It fails if a member is missing.
func (w *Writer) Delete(sets map[string][]Member) error {
	return w.commit(unix.NFT_MSG_DELSETELEM, 0, sets)
}

func (w *Writer) commit(kind, flags uint16, sets map[string][]Member) error {
	b := batch{Writer: w}
	for name, members := range sets {
		b.members(kind, flags, name, members)
	}
	return b.send()
}

// elementList encodes the members that fit into one attribute. It does not separate the ends of a range.
func elementList(members []Member) (list []byte, rest []Member) {
	end := attrOf(unix.NFTA_SET_ELEM_FLAGS, binary.BigEndian.AppendUint32(nil, unix.NFT_SET_ELEM_INTERVAL_END))
	for rest = members; len(rest) > 0 && (len(list) < 60<<10 || rest[0].Behind); rest = rest[1:] {
		element := attrOf(unix.NFTA_SET_ELEM_KEY|unix.NLA_F_NESTED, attrOf(unix.NFTA_DATA_VALUE, rest[0].Key))
		if rest[0].Behind {
			element = append(element, end...)
		}
		if chain := rest[0].Jump; chain != "" {
			element = append(element, nest(unix.NFTA_SET_ELEM_DATA, decision(nftJump, attr(unix.NFTA_VERDICT_CHAIN, chain)...))...)
		}
		list = append(list, attrOf(unix.NFTA_LIST_ELEM|unix.NLA_F_NESTED, element)...)
	}
	return attrOf(unix.NFTA_SET_ELEM_LIST_ELEMENTS|unix.NLA_F_NESTED, list), rest
}
