package nft

import (
	"encoding/binary"
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// A Writer changes one table. Unlike a library, it reveals its port, by which a watcher can ignore the
// events of its writes.
type Writer struct {
	Port   uint32 // of its netlink socket
	conn   *conn
	family byte
	table  string
}

// WriteTable opens a writer in the namespace of the calling thread.
func WriteTable(family byte, table string) (*Writer, error) {
	c, err := dial(nil)
	if err != nil {
		return nil, fmt.Errorf("open nftables table %s: %w", table, err)
	}
	_ = unix.SetsockoptInt(c.fd, unix.SOL_NETLINK, unix.NETLINK_CAP_ACK, 1) // errors need not quote the request
	bound := unix.Bind(c.fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK})
	addr, err := unix.Getsockname(c.fd)
	if err = errors.Join(bound, err); err != nil {
		c.close()
		return nil, fmt.Errorf("open nftables table %s: %w", table, err)
	}
	return &Writer{addr.(*unix.SockaddrNetlink).Pid, c, family, table}, nil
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
