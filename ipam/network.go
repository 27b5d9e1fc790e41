package ipam

import (
	"errors"
	"fmt"
)

// inNetwork returns the reservations that don't belong to another network. It omits those that it cannot read.
func inNetwork(tx ReadTx, network string, list []Reservation) ([]Reservation, error) {
	if network == "" {
		return list, nil
	}

	var own []Reservation
	var errs []error
	for _, r := range list {
		switch recorded, err := tx.Network(r.Address); {
		case errors.Is(err, errors.ErrUnsupported): // the owner has to suffice, or no DEL would free it
			own = append(own, r)
		case err != nil:
			errs = append(errs, fmt.Errorf("read the network of %s: %w", r.Address, err))
		case recorded == "" || recorded == network:
			own = append(own, r)
		}
	}
	return own, errors.Join(errs...)
}

// collectable returns the reservations of a whole store that this network's GC may release. If the store serves other
// networks too, a reservation without a network may be theirs.
func collectable(tx ReadTx, network string, all []Reservation) ([]Reservation, error) {
	if network == "" {
		return all, nil
	}

	var own, unknown []Reservation
	var errs []error
	for _, r := range all {
		recorded, err := tx.Network(r.Address)
		unsupported := errors.Is(err, errors.ErrUnsupported)
		switch {
		case unsupported && recorded == network: // no other network has used the store
			unknown = append(unknown, r)
		case unsupported:
			return nil, fmt.Errorf("find the leases of network %q: %w", network, err)
		case err != nil:
			errs = append(errs, fmt.Errorf("read the network of %s: %w", r.Address, err))
		case recorded == "":
			unknown = append(unknown, r)
		case recorded == network:
			own = append(own, r)
		}
	}

	if len(own)+len(unknown) == len(all) {
		return all, nil
	}
	return own, errors.Join(errs...)
}

// recordNetwork stores the network of the allocation with its leases.
func (a *allocation) recordNetwork(leases []Lease) error {
	if a.network == "" {
		return nil
	}

	for _, l := range leases {
		if err := a.tx.SetNetwork(l.Address.Addr(), a.network); err != nil {
			return fmt.Errorf("record the network of %s: %w", l.Address.Addr(), err)
		}
	}
	return nil
}
