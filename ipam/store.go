package ipam

import (
	"context"
	"iter"
	"net/netip"
	"time"
)

// Reservation is one record of a store: an address and its holder.
type Reservation struct {
	Address netip.Addr
	// Owner is the holder. An empty IfName means that the record names only the
	// container, as old versions of host-local wrote it. A zero Owner means that
	// the record is damaged: the address is taken, but its holder is unknown.
	Owner Owner
}

// Store keeps the reservations of one address space, which several networks may share.
// Implementations are safe for concurrent use, also by several processes if they keep them
// on disk.
//
// A store that several nodes share must also keep Node and Pod of each [Owner], and its lock must
// hold for all nodes; ipamtest.SharedStore checks this. Other stores may drop or refuse these fields.
type Store interface {
	// View runs fn with read access. It does not change reservations, and a store that
	// does not exist yet reads as empty.
	View(ctx context.Context, fn func(ReadTx) error) error
	// Update runs fn with exclusive access. It does not roll back: earlier changes stay
	// when fn fails. Releases are durable when Update returns nil. ctx limits the wait
	// for access, not fn.
	Update(ctx context.Context, fn func(Tx) error) error
	// Rest returns how long the store keeps release times, which is the longest quarantine that a pool
	// can use with it. 0 means that it does not keep them.
	Rest() time.Duration
}

// ReadTx reads a store; it is valid until the function that received it returns. The
// addresses in its calls have no zone, and are not IPv4 mapped into IPv6.
type ReadTx interface {
	// Get returns the holder of addr; ok is false when it is free.
	Get(addr netip.Addr) (o Owner, ok bool, err error)
	// Owned returns the reservations of the owner's container whose interface is
	// the owner's or not recorded, by ascending address. It omits
	// records without a readable owner, so that the rest can be released. With an error
	// it returns the reservations that it could read. Node and Pod of o are empty: the
	// result has the reservations of every node and pod, with their owners as recorded.
	Owned(o Owner) ([]Reservation, error)
	// All yields every reservation, in no particular order. A record that cannot
	// be read is yielded with its address, a zero Owner and its error, and the
	// sequence continues.
	All() iter.Seq2[Reservation, error]
	// Last returns the address that was reserved last in a range set; the zero Addr if
	// it is unknown.
	Last(set int) (netip.Addr, error)
	// Count returns the number of reserved addresses from first to last, both
	// included.
	Count(first, last netip.Addr) (uint64, error)
	// NextFree returns the lowest address from first to last, both included, that is
	// not reserved and was not released at or after rested; the zero time ignores
	// releases. It returns the zero Addr if it does not find one. A returned address
	// may still be reserved: [Tx.Reserve] decides. An address that it skips is reserved
	// or still in quarantine.
	NextFree(first, last netip.Addr, rested time.Time) (netip.Addr, error)
	// Resting returns the number of addresses from first to last, both included, that
	// are not reserved and were released at or after rested, and the time of the first
	// release among them; the zero time if n is 0.
	Resting(first, last netip.Addr, rested time.Time) (n uint64, oldest time.Time, err error)
	// Network returns the network that [Tx.SetNetwork] has recorded for a reserved address,
	// or "" if there is none. If the store was unable to record it, the error matches
	// [errors.ErrUnsupported], and no network's garbage collection frees anything. To exempt
	// the only network that has used the store, return its name along with that error.
	Network(addr netip.Addr) (string, error)
	// NextEnded returns the lowest reservation from first to last, both included, whose
	// container is proven to have ended, as after a reboot. A full pool gives its address to
	// another owner. A store without such proof returns the zero Reservation.
	NextEnded(first, last netip.Addr) (Reservation, error)
}

// Tx reads and writes a store; it is valid until the function that received it returns.
type Tx interface {
	ReadTx
	// Reserve reserves addr for o and reports whether it was free. It is exclusive even
	// against writers that do not honor the store's lock. A reservation is durable
	// when Reserve returns true, unless an option of the store defers this to the end of
	// Update; after an error addr is not reserved.
	Reserve(addr netip.Addr, o Owner) (bool, error)
	// Release frees addr if its record names exactly o. Otherwise it does nothing and
	// returns nil; it fails when the record cannot be read. A store that keeps release
	// times ([Store].Rest) records the time for [ReadTx.NextFree], unless the same Update
	// reserved the address. In that case the address was never used, so it keeps its
	// earlier release time.
	Release(addr netip.Addr, o Owner) error
	// SetLast records the address that was reserved last in a range set.
	SetLast(set int, addr netip.Addr) error
	// SetNetwork records the network of a reserved address, until its release.
	SetNetwork(addr netip.Addr, name string) error
}
