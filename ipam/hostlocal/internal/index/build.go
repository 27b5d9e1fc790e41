package index

import (
	"net/netip"
	"time"
)

// Lease is a taken address with the data of its file.
type Lease struct {
	Addr      netip.Addr
	Container string // empty: unknown
	File      uint64 // differs for a file that was removed and created again; 0: unknown
}

// Node is the machine at the moment of a call.
type Node struct {
	Now   time.Time
	Boot  string        // the kernel's boot ID; empty: unknown
	Host  string        // the host name
	Began time.Time     // the boot time; zero: unknown
	Rest  time.Duration // how long release times are kept; 0: not kept

	// Untouched means that the call found an index of another boot, and the directory with the stamp of that index.
	Untouched bool
}

// Build returns an index in memory of all leases, by ascending address. It copies the times
// of releases and the origins of leases from the old index, as far as that is readable;
// old may be nil, or invalid. revisit is the time from which a new index is needed, if any.
func Build(leases []Lease, revisit time.Time, old *Index, node Node) (*Index, error) {
	past := old.past(node)
	chunks := chunksOf(leases)
	if past.inherits {
		chunks *= 2 // for the second bitmap
	}

	x := newIndex(uint64(len(leases)+len(past.rests)), chunks)
	if !revisit.IsZero() {
		x.header.Revisit = revisit.UnixNano()
	}

	for _, l := range leases {
		origin := past.origin(l, node)
		delete(past.rests, l.Addr)
		delete(past.leases, l.Addr)

		err := x.take(l.Addr, l.Container)
		if err == nil && l.File != 0 {
			err = x.setOrigin(l, origin, node)
		}
		if err != nil {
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
	boot      string
	thisBoot  bool
	untouched bool // it is of another boot, and the directory still has its stamp
	inherits  bool // it may have leases of another boot
	leases    map[netip.Addr]entry
	rests     map[netip.Addr]time.Time
}

// past salvages the leases and release times of an old index for [Build]. x may be nil or damaged.
func (x *Index) past(node Node) past {
	p := past{leases: map[netip.Addr]entry{}, rests: map[netip.Addr]time.Time{}}
	if x == nil {
		return p
	}

	p.boot, p.thisBoot = x.header.bootID(), x.OfBoot(node.Boot)
	p.untouched = !p.thisBoot && node.Untouched
	p.inherits = p.untouched
	_ = x.entries.each(skipBadPages, func(slot []byte) { // cannot fail in this mode
		switch e := decodeEntry(slot); e.kind {
		case kindRest:
			p.rests[e.addr.addr()] = e.at
		case kindLease, kindEarlier:
			p.leases[e.addr.addr()] = e
			p.inherits = p.inherits || e.origin.boot != node.origin(e.origin.file).boot
		}
	})
	return p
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
