package ipam

import (
	"fmt"
	"net/netip"
)

// findEnded returns the first reservation in segments whose container has ended, or the zero Reservation.
func findEnded(tx ReadTx, segments ...segment) (Reservation, error) {
	for _, s := range segments {
		if r, err := tx.NextEnded(s.first, s.last); err != nil || r.Address.IsValid() {
			return r, err
		}
	}
	return Reservation{}, nil
}

// chooseEnded is the last resort of an allocation. It returns an address in segments whose container has ended, or the
// zero Addr, and leaves the reservation to takeEnded.
func (a *allocation) chooseEnded(segments ...segment) (netip.Addr, error) {
	r, err := findEnded(a.tx, segments...)
	if r.Address.IsValid() {
		a.ended = append(a.ended, r)
	}
	return r.Address, err
}

// takeEnded takes the chosen addresses from their owners. It runs once every set has an address, so that a call that
// fails for another set frees nothing.
func (a *allocation) takeEnded() error {
	for _, r := range a.ended {
		if err := a.tx.Release(r.Address, r.Owner); err != nil {
			return fmt.Errorf("release %s of %s, which has ended: %w", r.Address, r.Owner, err)
		}

		ok, err := a.tryReserve(r.Address)
		if err != nil {
			return err
		}
		if !ok {
			return fmt.Errorf("%w: another program has just reserved %s; try again", ErrTaken, r.Address)
		}
	}
	return nil
}
