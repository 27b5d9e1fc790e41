package guard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/wait"
)

// Restrict lets a link admit only its addresses, in place of the addresses of an earlier link with that name.
func (g *Guard) Restrict(l Link) error {
	if len(l.Addresses) == 0 {
		return nil
	}
	return g.open(l.Bridged, func(t *table) error { return t.restrict(l) })
}

// Keep restricts exactly the links that list returns, and repairs the tables. It calls list after it has read a table,
// so it does not undo the Restrict of a plugin that records its link first.
func (g *Guard) Keep(list func() []Link) error {
	return g.each(func(t *table) error {
		needed, err := t.keep(list)
		if k, ok := g.keepers.Load(t.bridged); ok && t.wrote {
			k.(*nft.Keeper).Wrote()
		}
		if !needed {
			return ignoreUnsupported(err)
		}
		return err
	})
}

// Spoofing returns the sorted names of the links whose packets were refused within the last minute. It omits packets
// that nobody misses: those without a source address, redirects, and protocols besides IP and ARP.
func (g *Guard) Spoofing() (links []string, _ error) {
	err := g.each(func(t *table) error {
		elements, err := t.Conn.Elements(spoofingSet)
		for _, e := range elements {
			links = append(links, unix.ByteSliceToString(e.Key))
		}
		return ignoreUnsupported(err)
	})
	slices.Sort(links)
	return links, err
}

// Remove removes the tables with the addresses. Missing tables are not an error.
func (g *Guard) Remove() error {
	return ignoreUnsupported(g.each(func(t *table) error { return ignoreUnsupported(t.Conn.Remove()) }))
}

// Watch calls changed at its start, and within half a second after a change of the tables by any program.
// It returns nil when ctx ends. Calls of changed may overlap.
func (g *Guard) Watch(ctx context.Context, changed func()) error {
	ns, err := netns.Current()
	if err != nil {
		return fmt.Errorf("watch the source addresses of pods: %w", err)
	}
	defer func() { _ = ns.Close() }()
	watch := func(bridged bool) func(context.Context) error {
		k := nft.NewKeeper("", familyOf(bridged), g.Table())
		g.keepers.Store(bridged, k)
		return func(ctx context.Context) error {
			return ns.Call(func() error { return k.Watch(ctx, changed) })
		}
	}
	return wait.Together(ctx, watch(true), watch(false))
}

// Release takes addresses out of the table of a policy.Enforcer: they are no longer isolated, and no longer count as
// pods that a rule selects by labels. Call it only for a pod that no policy selects. A running enforcer undoes it,
// unless it has the pod by then.
func (g *Guard) Release(addrs ...netip.Addr) error {
	w, err := nft.Open(nil, unix.NFPROTO_INET, "cnikit_policy_"+cmp.Or(g.Network, "cnikit"))
	if err != nil {
		return ignoreUnsupported(err)
	}
	defer w.Close()
	for _, a := range addrs {
		if err := ignoreUnsupported(w.Purge(a.AsSlice())); err != nil {
			return fmt.Errorf("take %s out of the rules of policies: %w", a, err)
		}
	}
	return nil
}

func (g *Guard) each(do func(*table) error) error {
	return errors.Join(g.open(true, do), g.open(false, do))
}

// open does not use the connection of a keeper, because Restrict must not wait for the list of a Keep.
func (g *Guard) open(bridged bool, do func(*table) error) error {
	conn, err := nft.Open(nil, familyOf(bridged), g.Table())
	if err == nil {
		defer conn.Close()
		err = do(newTable(conn, bridged, g.Audit))
	}
	if err != nil {
		return fmt.Errorf("keep the source addresses of pods: %w", err)
	}
	return nil
}

// ignoreUnsupported returns nil for the error of a kernel without nftables: it cannot have rules.
func ignoreUnsupported(err error) error {
	if errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}
