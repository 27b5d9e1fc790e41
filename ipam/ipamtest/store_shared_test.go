package ipamtest

import (
	"context"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/ipam"
)

func TestMemoryIsASharedStore(t *testing.T) {
	SharedStore(t, func(_ *testing.T, rest time.Duration) (a, b ipam.Store) {
		m := ipam.NewMemory(ipam.MemoryOptions{Rest: rest})
		return m, m
	})
}

// TestSharedStoreCatchesEachFault checks that every rule detects a fault. The fault is in the second node's store.
func TestSharedStoreCatchesEachFault(t *testing.T) {
	faults := map[string]func(s *brokenStore){
		"record/keeps node and pod": func(s *brokenStore) {
			s.get = func(tx ipam.Tx, a netip.Addr) (ipam.Owner, bool, error) {
				o, ok, err := tx.Get(a)
				o.Pod = ""
				return o, ok, err
			}
		},
		"owned/of every node and pod": func(s *brokenStore) { // the whole Owner is the key
			s.owned = func(tx ipam.Tx, o ipam.Owner) ([]ipam.Reservation, error) {
				owned, err := tx.Owned(o)
				return slices.DeleteFunc(owned, func(r ipam.Reservation) bool { return r.Owner != o }), err
			}
		},
		"release/keeps the address of another node": func(s *brokenStore) {
			s.release = func(tx ipam.Tx, a netip.Addr, o ipam.Owner) error {
				if holder(tx, a).Attachment() == o.Attachment() {
					o = holder(tx, a)
				}
				return tx.Release(a, o)
			}
		},
		"view/sees the changes of another node": func(s *brokenStore) { // a cache of taken addresses
			cache := map[netip.Addr]ipam.Owner{}
			s.get = func(tx ipam.Tx, a netip.Addr) (ipam.Owner, bool, error) {
				if o, ok, _ := tx.Get(a); ok {
					cache[a] = o
				}
				o, ok := cache[a]
				return o, ok, nil
			}
		},
		"reserve/refuses an address that another node took": func(s *brokenStore) { // the last writer wins
			s.reserve = func(tx ipam.Tx, a netip.Addr, o ipam.Owner) (bool, error) {
				_ = tx.Release(a, holder(tx, a))
				return tx.Reserve(a, o)
			}
		},
		"update/one node at a time": func(s *brokenStore) { // the lock is local
			local := ipam.NewMemory(ipam.MemoryOptions{})
			s.update = func(ctx context.Context, fn func(ipam.Tx) error) error {
				return local.Update(context.WithoutCancel(ctx), fn) // it also enters after a stall
			}
		},
		"rest/after a release by another node": func(s *brokenStore) {
			s.next = func(tx ipam.Tx, first, last netip.Addr, _ time.Time) (netip.Addr, error) {
				return tx.NextFree(first, last, time.Time{})
			}
		},
		"pools/no address twice, and GC keeps to its node": func(s *brokenStore) { // as a store that predates nodes
			s.reserve = func(tx ipam.Tx, a netip.Addr, o ipam.Owner) (bool, error) { return tx.Reserve(a, o.Attachment()) }
		},
	}
	require.Len(t, faults, len(sharedRules()))
	for _, r := range sharedRules() {
		t.Run(r.name, func(t *testing.T) {
			sound, broken := newBrokenStore(r.rest), newBrokenStore(r.rest)
			require.NoError(t, r.check(t.Context(), sound.Memory, sound))
			require.Contains(t, faults, r.name, "a rule without a store that breaks it")
			faults[r.name](broken)
			require.Error(t, r.check(t.Context(), broken.Memory, broken))
		})
	}
}
