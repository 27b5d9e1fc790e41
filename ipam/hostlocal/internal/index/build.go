package index

import (
	"net/netip"
	"time"
)

// Lease is a taken address with the data of its file.
type Lease struct {
	Addr      netip.Addr
	Container string // empty: unknown
	Written   time.Time
}

// Node is the machine at the moment of a call.
type Node struct {
	Now   time.Time
	Boot  string        // the kernel's boot ID; empty: unknown
	Began time.Time     // the boot time; zero: unknown
	Rest  time.Duration // how long release times are kept; 0: not kept
}

// Build returns an index in memory of all leases, by ascending address. It copies the times
// of releases and the leases of earlier boots from the old index, as far as that is readable;
// old may be nil, or invalid. revisit is the time from which a new index is needed, if any.
func Build(leases []Lease, revisit time.Time, old *Index, node Node) (*Index, error) {
	past := old.past(node)
	x := newIndex(uint64(len(leases)+len(past.rests)), chunksOf(leases))
	if !revisit.IsZero() {
		x.header.Revisit = revisit.UnixNano()
	}

	for _, l := range leases {
		kind := past.kind(l)
		delete(past.rests, l.Addr)
		delete(past.leases, l.Addr)
		if err := x.take(l.Addr, l.Container, kind); err != nil {
			return nil, err
		}
	}

	for addr, at := range past.resting(node) {
		if _, err := x.Rest(addr, at); err != nil {
			return nil, err
		}
	}
	return x, nil
}

// chunksOf returns the approximate number of chunks for leases in order.
func chunksOf(leases []Lease) (n uint64) {
	var base number
	for i, l := range leases {
		if b := numberOf(l.Addr).base(8); i == 0 || b != base {
			base = b
			n++
		}
	}
	return n + n/chunkBits
}

// past is the content of an earlier index, valid or not.
type past struct {
	thisBoot bool
	began    time.Time // the boot time
	leases   map[netip.Addr]entry
	rests    map[netip.Addr]time.Time
}

// past salvages the leases and release times of an old index for [Build]. x may be nil or damaged.
func (x *Index) past(node Node) past {
	p := past{began: node.Began, leases: map[netip.Addr]entry{}, rests: map[netip.Addr]time.Time{}}
	if x == nil {
		return p
	}

	p.thisBoot = x.OfBoot(node.Boot)
	_ = x.entries.each(skipBadPages, func(slot []byte) { // cannot fail in this mode
		switch e := decodeEntry(slot); e.kind {
		case kindRest:
			p.rests[e.addr.addr()] = e.at
		case kindLease, kindEarlier:
			p.leases[e.addr.addr()] = e
		}
	})
	return p
}

// kind returns whether a lease is of this boot or an earlier one. A lease in an index of this
// boot keeps its kind, even if the clock has changed. For other leases the file's mtime decides,
// which is set once and may be truncated to the second.
func (p past) kind(l Lease) byte {
	if e, ok := p.leases[l.Addr]; ok && p.thisBoot && e.key == leaseKey(l.Container) {
		return e.kind
	}
	if !p.began.IsZero() && l.Written.Add(time.Second).Before(p.began) {
		return kindEarlier
	}
	return kindLease
}

// resting returns the free addresses that are in quarantine, with their release times. A lease that has
// disappeared was released by another writer at an unknown time, so its quarantine starts now.
func (p past) resting(node Node) map[netip.Addr]time.Time {
	if node.Rest <= 0 {
		return nil
	}

	expired := node.Now.Add(-node.Rest)
	for addr, at := range p.rests {
		if at.Before(expired) {
			delete(p.rests, addr)
		}
	}

	if p.thisBoot {
		for addr := range p.leases {
			p.rests[addr] = node.Now
		}
	}
	return p.rests
}
