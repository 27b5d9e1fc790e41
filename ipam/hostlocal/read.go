package hostlocal

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"net/netip"
	"time"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal/internal/index"
)

// Get implements [ipam.ReadTx]. An address whose file cannot be read is taken, with a zero Owner;
// an address with a torn file is free. Get fails if it cannot determine whether the file exists.
func (t *tx) Get(addr netip.Addr) (ipam.Owner, bool, error) {
	r, err := t.read(addr.String())
	if retryable(err) && !r.exists {
		return ipam.Owner{}, false, err
	}
	return r.owner, r.exists && !r.torn(), nil
}

// Owned implements [ipam.ReadTx].
func (t *tx) Owned(o ipam.Owner) (owned []ipam.Reservation, err error) {
	var asked bool
	var readErr error
	err = t.query(func(x *index.Index) error {
		addrs, err := x.Owned(o.ContainerID)
		if err != nil {
			return err
		}

		// On the first try, a file that contradicts the index makes query rebuild the index and try again.
		retry := asked
		asked = true
		owned, readErr = nil, nil
		for _, addr := range addrs {
			r, err := t.read(addr.String())
			if retryable(err) {
				readErr = errors.Join(readErr, err)
				continue
			}
			if mismatch := err != nil || r.owner.ContainerID != o.ContainerID; mismatch && !retry {
				return fmt.Errorf("%s does not belong to container %s", addr, o.ContainerID)
			} else if mismatch {
				continue // released in the meantime
			}
			if r.owner.IfName == o.IfName || r.owner.IfName == "" {
				owned = append(owned, ipam.Reservation{Address: addr, Owner: r.owner})
			}
		}
		return nil
	})

	t.found = append(t.found, owned...)
	t.renew(owned)
	return owned, errors.Join(err, readErr)
}

// query runs a query on the index, and again on a new index if the answer is wrong.
func (t *tx) query(question func(x *index.Index) error) error {
	x, err := t.index()
	if err != nil {
		return err
	}
	if question(x) == nil {
		return nil
	}

	t.dropIndex()
	if x, err = t.index(); err != nil {
		return err
	}
	if err := question(x); err != nil {
		return fmt.Errorf("the leases changed while they were read: %w", err)
	}
	return nil
}

// All implements [ipam.ReadTx]. It reads the directory, not the index, and drops an index that
// differs. It yields torn records with a zero Owner, so that garbage collection removes them, but
// not young empty files, which a writer may be about to fill.
func (t *tx) All() iter.Seq2[ipam.Reservation, error] {
	return func(yield func(ipam.Reservation, error) bool) {
		names, err := t.names()
		if err != nil {
			yield(ipam.Reservation{}, err)
			return
		}

		var taken uint64
		for _, name := range names {
			addr, ok := addrOf(name)
			if !ok {
				continue
			}
			r, err := t.read(name)
			if errors.Is(err, fs.ErrNotExist) {
				continue
			}

			t.verifyAddr(addr, !r.torn())
			if !r.torn() {
				taken++
			}

			if err == nil && r.empty && r.young {
				continue
			}
			if !yield(ipam.Reservation{Address: addr, Owner: r.owner}, err) {
				return
			}
		}

		t.verifyCount(taken)
	}
}

// verifyCount drops the index if its number of addresses differs.
func (t *tx) verifyCount(taken uint64) {
	if !t.openIndex() {
		return
	}
	if n, err := t.loadedIndex.Taken(); err != nil || n != taken {
		t.dropIndex()
	}
}

// verifyAddr drops the index if it is wrong about an address.
func (t *tx) verifyAddr(addr netip.Addr, taken bool) {
	if !t.openIndex() {
		return
	}
	if has, err := t.loadedIndex.Has(addr); err != nil || has != taken {
		t.dropIndex()
	}
}

// Last implements [ipam.ReadTx]. The last reserved address is a hint: a damaged file only restarts the round robin.
func (t *tx) Last(set int) (netip.Addr, error) {
	_, data, err := t.readFile(t.path(lastName(set)))
	if err != nil {
		return netip.Addr{}, nil
	}
	addr, _ := addrOf(string(bytes.TrimSpace(data)))
	return addr, nil
}

// Count implements [ipam.ReadTx].
func (t *tx) Count(first, last netip.Addr) (n uint64, err error) {
	err = t.query(func(x *index.Index) (err error) {
		n, err = x.Count(first, last)
		return err
	})
	return n, err
}

// NextFree implements [ipam.ReadTx].
func (t *tx) NextFree(first, last netip.Addr, rested time.Time) (addr netip.Addr, err error) {
	if t.store.rest <= 0 {
		rested = time.Time{}
	}
	err = t.query(func(x *index.Index) (err error) {
		addr, err = x.NextFree(first, last, rested, time.Now())
		return err
	})
	return addr, err
}

// Resting implements [ipam.ReadTx].
func (t *tx) Resting(first, last netip.Addr, rested time.Time) (n uint64, oldest time.Time, err error) {
	if t.store.rest <= 0 {
		return 0, time.Time{}, nil
	}
	err = t.query(func(x *index.Index) (err error) {
		n, oldest, err = x.Resting(first, last, rested, time.Now())
		return err
	})
	return n, oldest, err
}
