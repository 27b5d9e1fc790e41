package guard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// Restrict lets a link admit only its addresses, in place of the addresses of an earlier link with that name.
func (g *Guard) Restrict(l Link) error {
	if len(l.Addresses) == 0 {
		return nil
	}
	return g.open(l.Bridged, func(s *nat.Sources) error { return s.Restrict(l.Name, l.Addresses) })
}

// Keep restricts exactly the links that list returns, and repairs the tables. It calls list after it has read a table,
// so it does not undo the Restrict of a plugin that records its link first.
func (g *Guard) Keep(list func() []Link) error {
	return g.each(func(s *nat.Sources, bridged bool) error {
		wanted := map[string][]netip.Addr{}
		err := s.Keep(func() map[string][]netip.Addr {
			clear(wanted)
			for _, l := range list() {
				if l.Bridged == bridged && len(l.Addresses) > 0 {
					wanted[l.Name] = l.Addresses
				}
			}
			return wanted
		})
		if w, ok := g.watchers.Load(bridged); ok && s.Wrote() {
			w.(*nft.Watcher).Wrote()
		}
		if len(wanted) == 0 {
			return orWithout(err)
		}
		return err
	})
}

// Remove removes the tables with the addresses. Missing tables are not an error.
func (g *Guard) Remove() error {
	return orWithout(g.each(func(s *nat.Sources, _ bool) error { return orWithout(s.Remove()) }))
}

// Watch calls changed at its start, and within half a second after a change of the tables by any program.
// It returns nil when ctx ends. Calls of changed may overlap.
func (g *Guard) Watch(ctx context.Context, changed func()) error {
	var watchers []*nft.Watcher
	err := g.each(func(s *nat.Sources, bridged bool) error {
		w, err := s.Watch()
		if err == nil {
			g.watchers.Store(bridged, w)
			watchers = append(watchers, w)
		}
		return err
	})
	for _, w := range watchers {
		defer w.Close()
	}
	if orWithout(err) != nil {
		return err
	}
	var watching sync.WaitGroup
	for _, w := range watchers {
		watching.Go(func() { w.Run(ctx, changed) })
	}
	<-ctx.Done()
	watching.Wait()
	return nil
}

// Release takes addresses out of the table of a policy.Enforcer: they are no longer isolated, and no longer count as
// pods that a rule allows. Call it only for a pod that no policy selects. A running enforcer undoes it, unless it has
// the pod by then.
func (g *Guard) Release(addrs ...netip.Addr) error {
	w, err := nft.Open(nil, unix.NFPROTO_INET, "cnikit_policy_"+cmp.Or(g.Network, "cnikit"))
	if err != nil {
		return orWithout(err)
	}
	defer w.Close()
	for _, a := range addrs {
		if err := orWithout(w.Purge(a.AsSlice())); err != nil {
			return fmt.Errorf("take %s out of the rules of policies: %w", a, err)
		}
	}
	return nil
}

func (g *Guard) each(do func(s *nat.Sources, bridged bool) error) (err error) {
	for _, bridged := range []bool{true, false} {
		err = errors.Join(err, g.open(bridged, func(s *nat.Sources) error { return do(s, bridged) }))
	}
	return err
}

func (g *Guard) open(bridged bool, do func(*nat.Sources) error) error {
	s, err := nat.OpenSources(g.Table(), bridged)
	if err == nil {
		defer s.Close()
		err = do(s)
	}
	if err != nil {
		return fmt.Errorf("keep the source addresses of pods: %w", err)
	}
	return nil
}

// orWithout returns nil for the error of a kernel without nftables: it cannot have rules.
func orWithout(err error) error {
	if errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}
