package segmentrules

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/reconcile"
)

// A family is the nftables family of one of the tables.
type family byte

// These are the constants of Linux, which x/sys lacks on other platforms.
const (
	ip     family = 2
	arp    family = 3
	bridge family = 7
	ip6    family = 10
)

func families() []family { return []family{ip, ip6, bridge, arp} }

// ipFamilies returns the families that guard the port. In one inet table, each rule would have to test the IP version.
func ipFamilies() []family { return []family{ip, ip6} }

// only returns the addresses of the ip or ip6 family.
func (f family) only(all []netip.Addr) []netip.Addr {
	return slices.DeleteFunc(slices.Clone(all), func(a netip.Addr) bool { return a.Is4() != (f == ip) })
}

// tableName returns the name of a table as in a command of nft(8).
func (r *Rules) tableName(f family) string {
	name := map[family]string{ip: "ip", ip6: "ip6", arp: "arp", bridge: "bridge"}[f]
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

// readNodes returns the other nodes' addresses in the sets of the ip and ip6 tables.
func (r *Rules) readNodes(context.Context) (map[netip.Addr]struct{}, error) {
	all, err := r.addressesIn(nodesSet)
	seen := make(map[netip.Addr]struct{}, len(all))
	for _, a := range all {
		seen[a] = struct{}{}
	}
	return seen, err
}

// addressesIn returns the elements of the IPv4 and the IPv6 set with a name, sorted.
func (r *Rules) addressesIn(set string) (all []netip.Addr, _ error) {
	for _, f := range ipFamilies() {
		err := r.keepers[f].Do(func(conn *nft.Conn) error {
			found, err := readAddresses(conn, set)
			all = append(all, found...)
			return err
		})
		if err != nil {
			return nil, err
		}
	}

	slices.SortFunc(all, netip.Addr.Compare)
	return all, nil
}

func (r *Rules) writeNodes(_ context.Context, writes []reconcile.Write[netip.Addr, struct{}]) error {
	remove := writes[0].Op == reconcile.Remove
	all := make([]netip.Addr, len(writes))
	for i, w := range writes {
		all[i] = w.Key
	}

	var errs []error
	for _, f := range ipFamilies() {
		errs = append(errs, r.keepers[f].Do(func(conn *nft.Conn) error { return changeNodes(conn, f.only(all), remove) }))
	}
	return errors.Join(errs...)
}
