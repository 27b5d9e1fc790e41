package segments

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// misdirected reports whether a forwarding entry would send a segment's frames to another port or VNI.
func misdirected(n *nl.Neighbor) bool { return n.Port != 0 || n.VNI != 0 }

// readFloodList reads the flood list of a segment's device.
func (k *kernel) readFloodList(conn *hostnet.Conn, have *present) error {
	if have.device == 0 {
		return nil
	}

	err := conn.EachNeighbor(unix.AF_BRIDGE, have.device, func(n *nl.Neighbor) {
		if misdirected(n) {
			have.misdirected = true
		} else if n.Floods() {
			have.floods = append(have.floods, n.IP)
		}
	})
	slices.SortFunc(have.floods, netip.Addr.Compare)
	have.floods = slices.Compact(have.floods)
	return err
}

// writeFloodList adds the missing nodes to a flood list, and removes those that the segment no longer spans. It leaves
// the addresses that belong to no node to the store of the remotes.
func (k *kernel) writeFloodList(conn *hostnet.Conn, have *present, want []netip.Addr) error {
	var left []netip.Addr
	k.set.locked(func() { left = without(k.set.nodes.known(have.floods), want) })
	if len(left) > 0 || have.misdirected {
		if err := prune(conn, have, left); err != nil {
			return err
		}
	}

	missing := without(want, have.floods)
	entries := make([]nl.Neighbor, len(missing))
	for i, address := range missing {
		entries[i] = nl.Neighbor{Link: have.device, IP: address, Forwarding: true}
	}
	errs := conn.WriteNeighbors(nl.Append, entries)
	if i := slices.IndexFunc(errs, func(err error) bool { return err != nil }); i >= 0 {
		return errs[i]
	}

	unknown := without(have.floods, want)
	have.floods = want
	if len(unknown) > 0 {
		have.floods = slices.SortedFunc(slices.Values(slices.Concat(want, unknown)), netip.Addr.Compare)
	}
	return nil
}

// prune removes a device's entries that lead to some sorted addresses, including the learned ones, so that frames for a
// MAC address that has moved are flooded again. It also removes misdirected entries.
func prune(conn *hostnet.Conn, have *present, addresses []netip.Addr) error {
	var entries []nl.Neighbor
	err := conn.EachNeighbor(unix.AF_BRIDGE, have.device, func(n *nl.Neighbor) {
		if misdirected(n) || contains(addresses, n.IP) {
			entries = append(entries, *n)
		}
	})
	errs := conn.WriteNeighbors(nl.Delete, entries)
	if err := errors.Join(append(errs, err)...); err != nil {
		return err
	}

	have.floods = without(have.floods, addresses)
	have.misdirected = false
	return nil
}

func contains(sorted []netip.Addr, address netip.Addr) bool {
	_, found := slices.BinarySearchFunc(sorted, address, netip.Addr.Compare)
	return found
}

// without returns the addresses of one sorted list that another lacks.
func without(all, others []netip.Addr) (rest []netip.Addr) {
	for _, address := range all {
		for len(others) > 0 && others[0].Less(address) {
			others = others[1:]
		}
		if len(others) == 0 || others[0] != address {
			rest = append(rest, address)
		}
	}
	return rest
}

// remoteStore returns the store of the addresses in the flood lists. It reads no kernel state of its own, and adds no
// entry: the store of the segments does both.
func (k *kernel) remoteStore() batch.Store[netip.Addr, struct{}] {
	read := func(*hostnet.Conn) (seen map[netip.Addr]struct{}, _ error) {
		k.set.locked(func() {
			seen = k.set.nodes.peerSet()
			for _, have := range k.set.present {
				for _, address := range without(have.floods, k.set.nodes.peers) {
					seen[address] = struct{}{}
				}
			}
		})
		return seen, nil
	}

	write := func(_ context.Context, writes []reconcile.Write[netip.Addr, struct{}]) error {
		var gone []netip.Addr
		for _, w := range writes {
			if w.Op == reconcile.Remove {
				gone = append(gone, w.Key)
			}
		}
		if gone == nil {
			return nil
		}

		slices.SortFunc(gone, netip.Addr.Compare)
		return k.do(func(conn *hostnet.Conn) error { return k.removeRemotes(conn, gone) })
	}
	return batch.Store[netip.Addr, struct{}]{Read: reading(k, read), Write: write}
}

// removeRemotes removes some sorted addresses from all segments.
func (k *kernel) removeRemotes(conn *hostnet.Conn, gone []netip.Addr) (err error) {
	for _, have := range k.set.records() {
		if len(without(gone, have.floods)) < len(gone) {
			err = errors.Join(err, prune(conn, &have, gone))
			k.set.locked(func() { k.set.record(have) })
		}
	}
	return err
}
