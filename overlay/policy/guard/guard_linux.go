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

// Restrict drops packets from the link unless their source is one of the pod's IPs. These replace the IPs of any
// earlier link with the same name.
func (g *Guard) Restrict(l Link) error {
	if len(l.Addresses) == 0 {
		return nil
	}
	return g.withTable(l.Bridged, func(t *table) error { return t.restrict(l) })
}

// Keep restricts exactly the links that list returns, and repairs the tables. It calls list after it has read a table,
// so it does not undo the Restrict of a plugin that records its link first.
func (g *Guard) Keep(list func() []Link) error {
	return g.forEachTable(func(t *table) error {
		needed, err := t.keep(list)
		if !needed {
			return ignoreUnsupported(err)
		}
		return err
	})
}

// Spoofing returns the sorted names of the links whose packets were refused within the last minute. It ignores packets
// whose loss is harmless: those without a source address, redirects, and protocols other than IP and ARP.
func (g *Guard) Spoofing() (links []string, _ error) {
	err := g.forEachTable(func(t *table) error {
		elements, err := t.Conn.Elements(spoofingSet)
		for _, e := range elements {
			links = append(links, unix.ByteSliceToString(e.Key))
		}
		return ignoreUnsupported(err)
	})

	slices.Sort(links)
	return links, err
}

// Remove deletes the anti-spoofing tables. Missing tables are not an error.
func (g *Guard) Remove() error {
	return ignoreUnsupported(g.forEachTable(func(t *table) error { return ignoreUnsupported(t.Conn.Remove()) }))
}

// Watch calls changed when it starts, and within half a second after anyone but this Guard changes the tables.
// It returns nil when ctx ends. Calls of changed may overlap.
func (g *Guard) Watch(ctx context.Context, changed func()) error {
	ns, err := netns.Current()
	if err != nil {
		return fmt.Errorf("watch the anti-spoofing rules: %w", err)
	}
	defer func() { _ = ns.Close() }()

	watch := func(bridged bool) func(context.Context) error {
		k := nft.NewKeeper("", familyOf(bridged), g.Table())
		g.keepers.Store(bridged, k)
		return func(ctx context.Context) error {
			return ns.Call(func() error { return k.Watch(ctx, changed) })
		}
	}
	return wait.Together(ctx, watch(bridgePorts), watch(routedLinks))
}

// Release removes IPs from the table of a policy.Enforcer: they are no longer isolated, and no longer count as pods
// that a rule selects by labels. Call it only for a pod that no policy selects. A running enforcer restores the old
// entries, unless it has learned of the new pod by then; see its method SetCatchUp.
func (g *Guard) Release(addrs ...netip.Addr) error {
	w, err := nft.Open(nil, unix.NFPROTO_INET, "cnikit_policy_"+cmp.Or(g.Network, "cnikit"))
	if err != nil {
		return ignoreUnsupported(err)
	}
	defer w.Close()

	for _, a := range addrs {
		if err := ignoreUnsupported(w.Purge(a.AsSlice())); err != nil {
			return fmt.Errorf("remove %s from the policy rules: %w", a, err)
		}
	}
	return nil
}

// forEachTable calls do for the bridge table and then for the inet table, even if the first call fails.
func (g *Guard) forEachTable(do func(*table) error) error {
	return errors.Join(g.withTable(bridgePorts, do), g.withTable(routedLinks, do))
}

// withTable calls do for one table. It opens its own connection instead of sharing a keeper's, because Restrict must
// not block while Keep waits for its list function.
func (g *Guard) withTable(bridged bool, do func(*table) error) error {
	conn, err := nft.Open(nil, familyOf(bridged), g.Table())
	if err == nil {
		defer conn.Close()
		if k, ok := g.keepers.Load(bridged); ok {
			k.(*nft.Keeper).Adopt(conn)
		}
		err = do(g.tableOn(conn, bridged))
	}
	if err != nil {
		return fmt.Errorf("maintain the anti-spoofing rules: %w", err)
	}
	return nil
}

type layoutKey struct{ bridged, audit bool }

// tableOn returns a table with a connection. It builds the rules only once, because each new pod waits for this.
func (g *Guard) tableOn(conn *nft.Conn, bridged bool) *table {
	key := layoutKey{bridged, g.Audit}
	known, ok := g.layouts.Load(key)
	if !ok {
		known = newTable(nil, bridged, g.Audit)
		g.layouts.Store(key, known)
	}

	layout := *known.(*table).Table
	layout.Conn = conn
	return &table{Table: &layout, bridged: bridged}
}

// ignoreUnsupported returns nil if err says that the kernel lacks nftables, because such a kernel has no rules either.
func ignoreUnsupported(err error) error {
	if errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}
