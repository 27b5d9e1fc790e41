package ipamtest

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/ipam"
)

func TestAllocatorVariesWhatCouldBeAssumed(t *testing.T) {
	changesLeases := func(change func([]ipam.Lease) []ipam.Lease) func(*brokenAllocator) {
		return func(a *brokenAllocator) {
			a.after(func(_ ipam.Owner, _ ipam.Options, leases []ipam.Lease) ([]ipam.Lease, error) {
				return change(leases), nil
			})
		}
	}
	for _, c := range []struct {
		name, rule, says string
		breakIt          func(*brokenAllocator)
	}{
		{"IPv4 comes first", "add/one address", "first address", changesLeases(func(l []ipam.Lease) []ipam.Lease {
			slices.SortFunc(l, func(a, b ipam.Lease) int { return a.Address.Addr().Compare(b.Address.Addr()) })
			return l
		})},
		{"the gateway is the first address", "add/one address", "gateways", changesLeases(func(l []ipam.Lease) []ipam.Lease {
			for i := range l {
				l[i].Gateway = l[i].Address.Masked().Addr().Next()
			}
			return l
		})},
		{"nothing is leased", "undo/keeps an address", "neither", changesLeases(func([]ipam.Lease) []ipam.Lease {
			return nil
		})},
		{"the sets ascend", "leases/by ascending", "Leases: got", func(a *brokenAllocator) {
			a.leases = func(ctx context.Context, o ipam.Owner) ([]ipam.Lease, error) {
				return a.Pool.Allocate(ctx, o, ipam.Options{})
			}
		}},
		{"IDs are short", "del/keeps", "Leases of", func(a *brokenAllocator) {
			short := func(o ipam.Owner) ipam.Owner { return owner(o.ContainerID[:min(12, len(o.ContainerID))]) }
			a.allocate = func(ctx context.Context, o ipam.Owner, opts ipam.Options) ([]ipam.Lease, error) {
				return a.Pool.Allocate(ctx, short(o), opts)
			}
			a.release = func(ctx context.Context, o ipam.Owner) error { return a.Pool.Release(ctx, "", short(o)) }
			a.leases = func(ctx context.Context, o ipam.Owner) ([]ipam.Lease, error) { return a.Pool.Leases(ctx, "", short(o)) }
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			rules := allocatorRules()
			r := rules[slices.IndexFunc(rules, func(r allocatorRule) bool { return strings.HasPrefix(r.name, c.rule) })]
			a := newBroken(t, r.sets)
			c.breakIt(a)
			require.ErrorContains(t, r.check(t.Context(), a), c.says)
		})
	}
}

func TestStoreVariesTheLengthOfIDs(t *testing.T) {
	s := newBrokenStore(0)
	s.reserve = func(tx ipam.Tx, a netip.Addr, o ipam.Owner) (bool, error) {
		o.ContainerID = o.ContainerID[:min(12, len(o.ContainerID))]
		return tx.Reserve(a, o)
	}
	require.ErrorContains(t, storeRule{steps: checkOwned}.check(t.Context(), s), "owned by 0000")
}

func TestLockRulesReportEachFailureAndDoNotHang(t *testing.T) {
	boom := errors.New("boom")
	for says, breakIt := range map[string]func(*brokenStore){
		"boom": func(s *brokenStore) { // never gets its lock
			s.update = func(context.Context, func(ipam.Tx) error) error { return boom }
		},
		"still waiting": func(s *brokenStore) { // ignores its context
			s.update = func(ctx context.Context, fn func(ipam.Tx) error) error {
				return s.Memory.Update(context.WithoutCancel(ctx), fn)
			}
		},
		"lock lost": func(s *brokenStore) { // a waiter that gives up takes the lock from its holder
			var lost atomic.Bool
			s.update = func(ctx context.Context, fn func(ipam.Tx) error) error {
				err := s.Memory.Update(ctx, fn)
				if lost.Swap(err != nil) {
					return errors.New("lock lost")
				}
				return err
			}
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newBrokenStore(0)
			breakIt(s)
			require.ErrorContains(t, storeRule{steps: checkWait}.check(t.Context(), s), says)
		})
	}
}
