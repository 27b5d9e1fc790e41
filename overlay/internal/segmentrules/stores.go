package segmentrules

import (
	"context"
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/reconcile"
)

// A family is the nftables family of one of the tables.
type family byte

// These are the constants of Linux, which x/sys lacks on other platforms.
const (
	inet   family = 1
	arp    family = 3
	bridge family = 7
)

func families() []family { return []family{inet, bridge, arp} }

// tableName returns the name of a table as in a command of nft(8).
func (r *Rules) tableName(f family) string {
	name := map[family]string{inet: "inet", arp: "arp", bridge: "bridge"}[f]
	return name + " " + tablePrefix + r.config.Network
}

// open calls a function with one of the tables.
func (r *Rules) open(f family, state tableState, do func(*table) error) error {
	return r.keepers[f].Do(func(conn *nft.Conn) error { return do(newTable(conn, r.config, state.own)) })
}

// A tableState is the desired or observed state of a table's rules.
type tableState struct {
	own     []netip.Addr // Other nodes send to these addresses of this node.
	differs bool         // The rules are missing, damaged or outdated.
}

func (r *Rules) formatTable(f family, state tableState) string {
	if state.differs {
		return r.tableName(f) + " is missing or has other rules"
	}
	return r.tableName(f) + " as configured"
}

// tableStore is the store of the rules, with a key for each table.
type tableStore struct{ *Rules }

// Observe implements [reconcile.Store].
func (s tableStore) Observe(context.Context) (map[family]tableState, error) {
	seen := map[family]tableState{}
	for _, f := range families() {
		have := s.desired()
		err := s.open(f, have, func(t *table) error {
			inForce, err := t.InForce()
			have.differs = !inForce
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("read nftables table %s: %w", s.tableName(f), err)
		}
		seen[f] = have
	}
	return seen, nil
}

// Apply implements [reconcile.Store].
func (s tableStore) Apply(_ context.Context, f family, want tableState, _ *tableState) error {
	err := s.open(f, want, (*table).Rewrite)
	if err == nil {
		return nil
	}

	if refusal := s.try(f); refusal != nil { // It explains the error better than an errno does.
		return refusal
	}
	return err
}

// Delete implements [reconcile.Store].
func (s tableStore) Delete(_ context.Context, f family, _ tableState) error {
	return s.keepers[f].Do((*nft.Conn).Remove)
}

// nodeStore is the store of the other nodes' addresses in the sets of the inet table.
type nodeStore struct{ *Rules }

// Observe implements [reconcile.Store].
func (s nodeStore) Observe(context.Context) (map[netip.Addr]struct{}, error) {
	all, err := s.addressesIn(nodesSet)
	seen := make(map[netip.Addr]struct{}, len(all))
	for _, a := range all {
		seen[a] = struct{}{}
	}
	return seen, err
}

// addressesIn returns the elements of the IPv4 and the IPv6 set with a name prefix.
func (r *Rules) addressesIn(sets string) (all []netip.Addr, _ error) {
	err := r.keepers[inet].Do(func(conn *nft.Conn) (err error) {
		all, err = readAddresses(conn, sets)
		return err
	})
	return all, err
}

func (s nodeStore) write(_ context.Context, writes []reconcile.Write[netip.Addr, struct{}]) error {
	all := make([]netip.Addr, len(writes))
	for i, w := range writes {
		all[i] = w.Key
	}
	return s.change(all, writes[0].Op == reconcile.Remove)
}

func (s nodeStore) change(all []netip.Addr, remove bool) error {
	return s.keepers[inet].Do(func(conn *nft.Conn) error { return changeNodes(conn, all, remove) })
}

// Apply implements [reconcile.Store].
func (s nodeStore) Apply(_ context.Context, a netip.Addr, _ struct{}, _ *struct{}) error {
	return s.change([]netip.Addr{a}, false)
}

// Delete implements [reconcile.Store].
func (s nodeStore) Delete(_ context.Context, a netip.Addr, _ struct{}) error {
	return s.change([]netip.Addr{a}, true)
}
