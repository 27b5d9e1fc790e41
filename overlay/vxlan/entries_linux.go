package vxlan

import (
	"context"
	"errors"
	"maps"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// entryStore returns the store of one kind of entries on the backend's device. An absent device has no entries.
func entryStore[K comparable, V any](k *kernel,
	dump func(conn netConn, device int, seen map[K]V) error,
	write func(conn netConn, device int, writes []reconcile.Write[K, V]),
) batch.Store[K, V] {
	size := 0 // of the last observation
	return batch.Store[K, V]{
		Read: func(context.Context) (map[K]V, error) {
			conn, err := k.connect()
			if err != nil {
				return nil, err
			}
			device, _, err := k.device(conn)
			if err != nil || device == 0 {
				return nil, err
			}
			seen := make(map[K]V, size)
			err = dump(conn, device, seen)
			size = len(seen)
			return seen, hostnet.Partial(err)
		},
		Write: func(_ context.Context, writes []reconcile.Write[K, V]) error {
			conn, on, err := k.onDevice()
			if err == nil {
				write(conn, on.tunnel, writes)
			} else if writes[0].Op == reconcile.Remove && errors.Is(err, nl.ErrNotFound) {
				return nil
			}
			return err
		},
	}
}

// addressStore has the addresses of the backend's device. The backend owns all of them except IPv6
// link-local addresses.
func addressStore(k *kernel) reconcile.Store[netip.Prefix, hostnet.Address] {
	link := func(index int) netlink.Link {
		return &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: index, Name: k.config.Device}}
	}
	return entryStore(k, func(conn netConn, device int, seen map[netip.Prefix]hostnet.Address) error {
		all, err := conn.Addresses(link(device))
		maps.Copy(seen, all)
		return err
	}, func(conn netConn, device int, writes []addressWrite) {
		for i, w := range writes {
			writes[i].Err = conn.WriteAddress(link(device), w)
		}
	})
}

// neighborStore has the neighbors on the backend's device. The backend owns all of them.
func neighborStore(k *kernel) batch.Store[ip, neighbor] {
	// Entries in other states record a running or failed resolution, or addresses that do not need one.
	const located = unix.NUD_PERMANENT | unix.NUD_REACHABLE | unix.NUD_STALE | unix.NUD_DELAY | unix.NUD_PROBE
	return entryStore(k, func(conn netConn, device int, seen map[ip]neighbor) error {
		return conn.EachNeighbor(unix.AF_UNSPEC, device, func(n *nl.Neighbor) {
			if n.State&located != 0 && !n.IP.IsMulticast() {
				seen[ipOf(n.IP)] = neighbor{MAC: n.MAC, Dynamic: n.State != unix.NUD_PERMANENT}
			}
		})
	}, writeNeighbors(func(w *reconcile.Write[ip, neighbor]) nl.Neighbor {
		return nl.Neighbor{IP: w.Key.addr(), MAC: w.Desired.MAC, State: unix.NUD_PERMANENT}
	}))
}

// fdbStore has the forwarding entries of the backend's device. The backend owns all entries, even foreign ones,
// because the kernel does not store a mark on them. A dump can miss entries during concurrent writes;
// setting an existing entry has no effect, so a miss costs one request, and the next observation is correct.
func fdbStore(k *kernel) batch.Store[fdbKey, fdbEntry] {
	const permanent = unix.NUD_PERMANENT | unix.NUD_NOARP
	return entryStore(k, func(conn netConn, device int, seen map[fdbKey]fdbEntry) error {
		return conn.EachNeighbor(unix.AF_BRIDGE, device, func(n *nl.Neighbor) {
			key := fdbKey{MAC: n.MAC}
			if !unicast(key.MAC) {
				key.Group = ipOf(n.IP)
			}
			seen[key] = fdbEntry{Dst: ipOf(n.IP), Port: int32(n.Port), VNI: int32(n.VNI), Dynamic: n.State&permanent == 0}
		})
	}, writeNeighbors(func(w *reconcile.Write[fdbKey, fdbEntry]) nl.Neighbor {
		e := w.Desired // zero for a deletion, which then matches all destinations
		return nl.Neighbor{
			Forwarding: true, MAC: w.Key.MAC, IP: e.Dst.addr(), Port: int(e.Port), VNI: int(e.VNI), State: permanent,
		}
	}))
}

// writeNeighbors returns the function that sends a batch of neighbors or forwarding entries.
func writeNeighbors[K comparable, V any](entry func(*reconcile.Write[K, V]) nl.Neighbor) func(netConn,
	int, []reconcile.Write[K, V]) {
	var all []nl.Neighbor
	return func(conn netConn, device int, writes []reconcile.Write[K, V]) {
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
