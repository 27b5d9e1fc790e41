package hostlocal

import (
	"context"
	"fmt"
	"net/netip"
	"time"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal/internal/index"
)

// Stale returns the reservations whose containers are proven to have ended with an earlier boot of the machine, by
// ascending address; the package comment has the rules. It does not release them. Outside of Linux the error matches
// errors.ErrUnsupported.
func (s *Store) Stale(ctx context.Context) (stale []ipam.Reservation, err error) {
	if _, _, err := s.boot(); err != nil {
		return nil, fmt.Errorf("find stale leases: %w", err)
	}

	err = s.view(ctx, func(t *tx) error {
		var addrs []netip.Addr
		err := t.query(func(x *index.Index) (err error) {
			addrs, err = x.Earlier()
			return err
		})
		if err != nil {
			return err
		}

		for _, addr := range addrs {
			r, ended, err := t.ended(addr)
			if err != nil {
				return err
			}
			if ended {
				stale = append(stale, r)
			}
		}
		return nil
	})
	return stale, err
}

// maxDoubts is the number of leases without proof after which NextEnded gives up, so that its cost has a limit. A
// doubt, such as a changed host name, usually applies to all of them.
const maxDoubts = 16

// NextEnded implements [ipam.ReadTx] for the reservations that [Store.Stale] would return.
func (t *tx) NextEnded(first, last netip.Addr) (ipam.Reservation, error) {
	for doubts := 0; first.IsValid() && doubts < maxDoubts; doubts++ {
		var addr netip.Addr
		err := t.query(func(x *index.Index) (err error) {
			addr, err = x.NextEarlier(first, last)
			return err
		})
		if err != nil || !addr.IsValid() {
			return ipam.Reservation{}, err
		}

		r, ended, err := t.ended(addr)
		if err != nil {
			return ipam.Reservation{}, err
		}
		if ended {
			return r, nil
		}
		first = addr.Next()
	}
	return ipam.Reservation{}, nil
}

// ended reports whether the container of a lease has ended with an earlier boot.
func (t *tx) ended(addr netip.Addr) (_ ipam.Reservation, ended bool, _ error) {
	r, err := t.read(addr.String())
	if retryable(err) {
		return ipam.Reservation{}, false, err
	}
	if err != nil || t.duringThisBoot(r.written) || !t.sys().IsLocal(t.store.dir) {
		return ipam.Reservation{}, false, nil
	}

	err = t.query(func(x *index.Index) (err error) {
		ended, err = x.Ended(t.describe(addr, r.owner), t.node)
		return err
	})
	return ipam.Reservation{Address: addr, Owner: r.owner}, ended, err
}

// duringThisBoot reports whether a file's time lies in this boot. A time proves nothing, because clocks jump, but it is
// a reason for doubt: a container can have a boot ID of its own. A time far in the future is none, since a machine
// without a clock battery starts in the past.
func (t *tx) duringThisBoot(written time.Time) bool {
	return written.After(t.node.Began.Add(-coarsest)) && written.Before(t.node.Now.Add(time.Minute))
}

// describe returns a lease for the index. A record without an interface name gets no identity, and so never counts as
// ended: administrators write such files to keep an address out of use.
func (t *tx) describe(addr netip.Addr, o ipam.Owner) index.Lease {
	l := index.Lease{Addr: addr, Container: o.ContainerID}
	if o.IfName != "" {
		l.File = t.sys().Identify(t.path(addr.String()))
	}
	return l
}

// renew marks the leases that a repeated ADD takes over as new: in the index, because their container may have returned
// after a reboot, and by their mtime, because those who free the leases of dead containers spare the young ones.
func (t *tx) renew(leases []ipam.Reservation) {
	if !t.updating || len(leases) == 0 {
		return
	}

	_ = t.change(func() error { return nil }) // a new stamp, so that the index is saved
	if t.stamp.IsZero() {
		t.indexFileStale = true // it cannot be saved, and may still have the leases as ended
	}

	for _, r := range leases {
		_ = t.sys().Touch(t.path(r.Address.String()), t.node.Now) // the lease is valid with any time
		t.updateIndex(func(x *index.Index) error { return x.Renew(t.describe(r.Address, r.Owner), t.node) })
	}
}
