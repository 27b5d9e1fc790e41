package ipam

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
)

type networkKey struct{}

// WithNetwork returns a context for the calls of one CNI network, because a runtime's GC lists only that network's
// attachments. Package ipam/plugin uses it for every call. An [Owner] cannot carry the network, because existing stores
// drop, refuse or compare its fields, and Retain may get no owner at all.
//
// A [Pool] over [Memory] or package hostlocal records the network with each lease, and leaves the leases of other
// networks alone. A lease without a network belongs to any, but Retain keeps it while the store also serves another
// network. Calls without a network, and pools over other stores, see all leases.
func WithNetwork(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, networkKey{}, name)
}

// networkRecords is the transaction of a store that can keep a network with each reservation.
type networkRecords interface {
	// Network returns the network of a reserved address, or "" if none is recorded.
	Network(addr netip.Addr) (string, error)
	// SetNetwork records the network of a reserved address, until its release. It needs an Update.
	SetNetwork(addr netip.Addr, name string) error
}

// A scope limits a transaction to the reservations of a network. The zero scope has all reservations.
type scope struct {
	network string
	records networkRecords
}

func scopeOf(ctx context.Context, tx ReadTx) scope {
	network, _ := ctx.Value(networkKey{}).(string)
	records, ok := tx.(networkRecords)
	if network == "" || !ok {
		return scope{}
	}
	return scope{network, records}
}

// networkOf returns the recorded network of an address. It is always "" for the zero scope.
func (s scope) networkOf(addr netip.Addr) (string, error) {
	if s.records == nil {
		return "", nil
	}

	network, err := s.records.Network(addr)
	if err != nil {
		return "", fmt.Errorf("read the network of %s: %w", addr, err)
	}
	return network, nil
}

// within returns the reservations that don't belong to another network. It omits those that it cannot read.
func (s scope) within(list []Reservation) ([]Reservation, error) {
	var errs []error
	list = without(list, func(r Reservation) bool {
		network, err := s.networkOf(r.Address)
		errs = append(errs, err)
		return err != nil || (network != "" && network != s.network)
	})
	return list, errors.Join(errs...)
}

// collectable returns the reservations of a whole store for which the network's GC speaks. If the store serves other
// networks too, one without a network may be theirs.
func (s scope) collectable(all []Reservation) ([]Reservation, error) {
	var own, unknown []Reservation
	var errs []error
	for _, r := range all {
		switch network, err := s.networkOf(r.Address); {
		case err != nil:
			errs = append(errs, err)
		case network == "":
			unknown = append(unknown, r)
		case network == s.network:
			own = append(own, r)
		}
	}

	if len(own)+len(unknown) == len(all) {
		return all, nil
	}
	return own, errors.Join(errs...)
}

// record notes the network with some leases.
func (s scope) record(leases []Lease) error {
	if s.records == nil {
		return nil
	}

	for _, l := range leases {
		if err := s.records.SetNetwork(l.Address.Addr(), s.network); err != nil {
			return fmt.Errorf("record the network of %s: %w", l.Address.Addr(), err)
		}
	}
	return nil
}
