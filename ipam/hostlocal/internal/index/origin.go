package index

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"net/netip"
)

// An origin says in which boot of which machine a lease was last allocated, or first seen. Each lease has its own,
// because a power loss leaves pages of different ages. It is zero in an entry that another version wrote.
type origin struct {
	boot uint32 // a hash of the boot ID
	host uint16 // a hash of the host name
	file uint64 // as in Lease
}

// origin returns the origin of a lease that the node allocates now.
func (n Node) origin(file uint64) origin {
	if n.Boot == "" || file == 0 {
		return origin{}
	}
	return origin{boot: uint32(hashOf(n.Boot)), host: uint16(hashOf(n.Host)), file: file}
}

func decodeOrigin(b []byte) origin {
	order := binary.LittleEndian
	return origin{boot: order.Uint32(b), host: order.Uint16(b[4:]), file: order.Uint64(b[6:])}
}

func (o origin) encode(b []byte) {
	binary.LittleEndian.PutUint32(b, o.boot)
	binary.LittleEndian.PutUint16(b[4:], o.host)
	binary.LittleEndian.PutUint64(b[6:], o.file)
}

// origin returns the origin of a lease for a new index. A lease counts as one of this boot unless the old index shows
// that the same file existed in another.
func (p past) origin(l Lease, node Node) origin {
	seenNow := node.origin(l.File)
	e, listed := p.leases[l.Addr]
	if !listed || e.key != hashOf(l.Container) || seenNow == (origin{}) {
		return seenNow
	}

	switch {
	case e.origin == origin{} && p.untouched: // no file has come or gone since the old index was saved
		return Node{Boot: p.boot, Host: node.Host}.origin(l.File)
	case e.origin == origin{}:
		return seenNow
	case e.origin.file == l.File, e.origin.host != seenNow.host: // another machine may identify the file differently
		return e.origin
	}
	return seenNow
}

// bootID returns the boot ID with which the index was saved.
func (h header) bootID() string { return string(bytes.TrimRight(h.Boot[:], "\x00")) }

// Renew records that the node has allocated a lease in this boot.
func (x *Index) Renew(l Lease, node Node) error { return x.setOrigin(l, node.origin(l.File), node) }

// setOrigin changes the origin of a recorded lease, and with it whether the lease is of an earlier boot.
func (x *Index) setOrigin(l Lease, o origin, node Node) error {
	at, e, err := x.lease(l.Addr, l.Container)
	if err != nil {
		return err
	}
	if err := x.unmarkEarlier(e); err != nil {
		return err
	}

	e.origin, e.kind = o, kindLease
	if o.boot != node.origin(l.File).boot {
		e.kind, x.header.Inherited = kindEarlier, 1
		if err := x.earlier.set(0, e.addr); err != nil {
			return err
		}
	}

	slot, err := x.entries.edit(at)
	if err == nil {
		e.encode(slot)
	}
	return err
}

// lease returns the entry of a lease that must be recorded.
func (x *Index) lease(addr netip.Addr, container string) (slotPos, entry, error) {
	at, e, ok, err := x.find(hashOf(container), numberOf(addr), findLease)
	if err == nil && !ok {
		err = fmt.Errorf("%s is not recorded as leased: %w", addr, errDamaged)
	}
	return at, e, err
}

// earlier reports whether the entry is a lease of an earlier boot. Without an origin, the kind is only another
// version's guess from the file's mtime.
func (e entry) earlier() bool { return e.kind == kindEarlier && e.origin != origin{} }

func (x *Index) unmarkEarlier(e entry) error {
	if !e.earlier() {
		return nil
	}
	return x.earlier.unset(0, e.addr)
}

// NextEarlier returns the lowest address from first to last that was leased in another boot, or the zero Addr. It looks
// at each group of 256 addresses, so the range should be a full one.
func (x *Index) NextEarlier(first, last netip.Addr) (netip.Addr, error) {
	if x.header.Inherited == 0 {
		return netip.Addr{}, nil
	}

	n, ok, err := x.earlier.next(numberOf(first), numberOf(last))
	if !ok {
		return netip.Addr{}, err
	}
	return n.addr(), nil
}

// Ended reports whether the index has this very lease from an earlier boot of the same machine.
func (x *Index) Ended(l Lease, node Node) (bool, error) {
	_, e, ok, err := x.find(hashOf(l.Container), numberOf(l.Addr), findLease)
	if !ok {
		return false, err
	}

	now := node.origin(l.File)
	return e.earlier() && e.origin.file == now.file && e.origin.host == now.host, nil
}
