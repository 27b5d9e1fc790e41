package hostnet

import (
	"context"
	"maps"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/reconcile"
)

// EntryConn is the part of [Conn] for [Entries].
type EntryConn interface {
	Addresses(netlink.Link) (map[netip.Prefix]Address, error)
	WriteAddress(netlink.Link, reconcile.Write[netip.Prefix, Address]) error
	EachNeighbor(family, link int, take func(*nl.Neighbor)) error
	WriteNeighbors(nl.Op, []nl.Neighbor) []error
}

// Entries provides the stores for the entries on a backend's device.
type Entries struct {
	Device string
	// Find returns the index of the device, or 0 if it is absent. For a write, it may return the index that it saw last.
	Find func(write bool) (EntryConn, int, error)
}

// entryStore returns the store of one kind of entries on the backend's device. An absent device has no entries.
func entryStore[K comparable, V any](e Entries,
	dump func(conn EntryConn, device int, seen map[K]V) error,
	write func(conn EntryConn, device int, writes []reconcile.Write[K, V]),
) batch.Store[K, V] {
	size := 0 // number of entries at the last observation
	return batch.Store[K, V]{
		Read: func(context.Context) (map[K]V, error) {
			conn, device, err := e.Find(false) // a read needs the current index
			if err != nil || device == 0 {
				return nil, err
			}

			seen := make(map[K]V, size)
			err = dump(conn, device, seen)
			size = len(seen)
			return seen, Partial(err)
		},
		Write: func(_ context.Context, writes []reconcile.Write[K, V]) error {
			conn, device, err := e.Find(true) // a write may use the cached index
			switch {
			case err != nil:
			case device != 0:
				write(conn, device, writes)
			case writes[0].Op != reconcile.Remove: // without the device, there is nothing to remove
				err = NoDevice(e.Device)
			}
			return err
		},
	}
}

// NoDevice returns the error of a write that needs an absent device.
func NoDevice(name string) error {
	return &nl.Error{Op: "find device", Object: name, Err: nl.ErrNotFound}
}

// Addresses returns the store for the device's IP addresses. The backend owns all of them except IPv6
// link-local addresses.
func (e Entries) Addresses() batch.Store[netip.Prefix, Address] {
	link := func(index int) netlink.Link {
		return &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: index, Name: e.Device}}
	}

	return entryStore(e, func(conn EntryConn, device int, seen map[netip.Prefix]Address) error {
		all, err := conn.Addresses(link(device))
		maps.Copy(seen, all)
		return err
	}, func(conn EntryConn, device int, writes []reconcile.Write[netip.Prefix, Address]) {
		for i, w := range writes {
			writes[i].Err = conn.WriteAddress(link(device), w)
		}
	})
}

// Neighbors returns the store for the device's neighbor entries. The backend owns all of them.
func (e Entries) Neighbors() batch.Store[IP, Neighbor] {
	// Entries in other states record a running or failed resolution, or addresses that do not need one.
	const located = unix.NUD_PERMANENT | unix.NUD_REACHABLE | unix.NUD_STALE | unix.NUD_DELAY | unix.NUD_PROBE

	return entryStore(e, func(conn EntryConn, device int, seen map[IP]Neighbor) error {
		return conn.EachNeighbor(unix.AF_UNSPEC, device, func(n *nl.Neighbor) {
			if n.State&located != 0 && !n.IP.IsMulticast() {
				seen[IPOf(n.IP)] = Neighbor{MAC: n.MAC, Dynamic: n.State != unix.NUD_PERMANENT}
			}
		})
	}, writeNeighbors(func(w *reconcile.Write[IP, Neighbor]) nl.Neighbor {
		return nl.Neighbor{IP: w.Key.Addr(), MAC: w.Desired.MAC, State: unix.NUD_PERMANENT}
	}))
}

// FDB returns the store for the device's forwarding entries. The backend owns all entries, even foreign ones,
// because the kernel does not store a mark on them. A dump can miss entries during concurrent writes;
// setting an existing entry has no effect, so a miss costs one request, and the next observation is correct.
func (e Entries) FDB() batch.Store[FDBKey, FDBEntry] {
	const permanent = unix.NUD_PERMANENT | unix.NUD_NOARP
	return entryStore(e, func(conn EntryConn, device int, seen map[FDBKey]FDBEntry) error {
		return conn.EachNeighbor(unix.AF_BRIDGE, device, func(n *nl.Neighbor) {
			key := FDBKey{MAC: n.MAC}
			if !Unicast(key.MAC) {
				key.Group = IPOf(n.IP)
			}
			seen[key] = FDBEntry{Dst: IPOf(n.IP), Port: int32(n.Port), VNI: int32(n.VNI), Dynamic: n.State&permanent == 0}
		})
	}, writeNeighbors(func(w *reconcile.Write[FDBKey, FDBEntry]) nl.Neighbor {
		to := w.Desired // zero for a deletion, which then matches all destinations
		return nl.Neighbor{
			Forwarding: true, MAC: w.Key.MAC, IP: to.Dst.Addr(), Port: int(to.Port), VNI: int(to.VNI), State: permanent,
		}
	}))
}

// writeNeighbors returns the function that sends a batch of neighbors or forwarding entries.
func writeNeighbors[K comparable, V any](entry func(*reconcile.Write[K, V]) nl.Neighbor) func(EntryConn,
	int, []reconcile.Write[K, V]) {
	var all []nl.Neighbor
	return func(conn EntryConn, device int, writes []reconcile.Write[K, V]) {
		op := nl.Set
		if writes[0].Op == reconcile.Remove {
			op = nl.Delete
		}

		all = all[:0]
		for i := range writes {
			all = append(all, entry(&writes[i]))
			all[i].Link = device
		}

		for i, err := range conn.WriteNeighbors(op, all) {
			writes[i].Err = err
		}
	}
}
