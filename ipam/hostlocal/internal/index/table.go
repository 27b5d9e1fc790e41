package index

import (
	"encoding/binary"
	"fmt"
)

// slotsAt is the offset of the slots in a page. Before them are the page's checksum and its overflow count: the
// number of slots whose home is this page or an earlier one, but that are stored after it.
const slotsAt = 8

// table is a hash table of slots of one size, over a run of pages. A slot begins with its key,
// which is not zero. It is stored in its home page, which follows from the key, or in the next
// page with room. A search ends at a page whose overflow count is zero, so an operation reads one
// page as long as the table has room.
type table struct {
	pages *pages
	first uint32 // number of the first page
	count uint32 // pages
	size  int    // of a slot, in bytes
}

// slots returns the number of slots of a size in a page.
func slots(size int) int { return (pageSize - slotsAt) / size }

// pagesFor returns the number of pages for n slots with room for twice as many.
func pagesFor(n uint64, size int) uint32 {
	return uint32(n*10/(3*uint64(slots(size)))) + 1 // at most 30 % used
}

// crowded reports whether one slot more than n would fill over 60 % of the table, which makes it slow.
func (t table) crowded(n uint64) bool {
	return (n+1)*10 > uint64(t.count)*uint64(slots(t.size))*6
}

func (t table) pageNumber(key uint64, step uint32) uint32 {
	return t.first + uint32((key+uint64(step))%uint64(t.count))
}

func overflowCount(p *page) uint32 { return binary.LittleEndian.Uint32(p[4:]) }

func setOverflowCount(p *page, n uint32) { binary.LittleEndian.PutUint32(p[4:], n) }

func (t table) slot(p *page, i int) []byte {
	at := slotsAt + i*t.size
	return p[at : at+t.size : at+t.size]
}

func keyOf(slot []byte) uint64 { return binary.LittleEndian.Uint64(slot) }

// find calls match with each slot of a key until match returns true, and returns the position of
// that slot. match must not change the slot.
func (t table) find(key uint64, match func(slot []byte) bool) (at slotPos, ok bool, err error) {
	for step := range t.count {
		p, err := t.pages.get(t.pageNumber(key, step))
		if err != nil {
			return slotPos{}, false, err
		}

		for i := range slots(t.size) {
			if s := t.slot(p, i); keyOf(s) == key && match(s) {
				return slotPos{key: key, step: step, slot: i}, true, nil
			}
		}
		if overflowCount(p) == 0 {
			break
		}
	}
	return slotPos{}, false, nil
}

// slotPos is the position of a slot. step is its distance in pages from its home page.
type slotPos struct {
	key  uint64
	step uint32
	slot int
}

// edit returns a slot for changes. The key must not be changed.
func (t table) edit(at slotPos) ([]byte, error) {
	p, err := t.pages.edit(t.pageNumber(at.key, at.step))
	if err != nil {
		return nil, err
	}
	return t.slot(p, at.slot), nil
}

// insert returns a new, empty slot for a key. The caller must ensure that the table is not
// crowded.
func (t table) insert(key uint64) ([]byte, error) {
	for step := range t.count {
		p, err := t.pages.edit(t.pageNumber(key, step))
		if err != nil {
			return nil, err
		}

		for i := range slots(t.size) {
			if s := t.slot(p, i); keyOf(s) == 0 {
				binary.LittleEndian.PutUint64(s, key)
				return s, nil
			}
		}
		setOverflowCount(p, overflowCount(p)+1)
	}
	return nil, fmt.Errorf("no free slot: %w", errDamaged)
}

// remove empties a slot, and lowers the overflow counts that its insertion raised.
func (t table) remove(at slotPos) error {
	s, err := t.edit(at)
	if err != nil {
		return err
	}
	clear(s)

	for step := range at.step {
		p, err := t.pages.edit(t.pageNumber(at.key, step))
		if err != nil {
			return err
		}
		if overflowCount(p) == 0 {
			return fmt.Errorf("page %d: %w", t.pageNumber(at.key, step), errDamaged)
		}
		setOverflowCount(p, overflowCount(p)-1)
	}
	return nil
}

// These are the values of each's lenient argument.
const failOnBadPage, skipBadPages = false, true

// each calls visit with every slot. visit must not change the slot. An unreadable page ends the
// iteration, or is skipped if lenient is set.
func (t table) each(lenient bool, visit func(slot []byte)) error {
	for n := range t.count {
		p, err := t.pages.get(t.first + n)
		if err != nil && !lenient {
			return err
		}
		if err != nil {
			continue
		}

		for i := range slots(t.size) {
			if s := t.slot(p, i); keyOf(s) != 0 {
				visit(s)
			}
		}
	}
	return nil
}

// mix distributes the bits of a hash over all of it (the finalizer of MurmurHash3), and never
// returns zero.
func mix(h uint64) uint64 {
	h ^= h >> 33
	h *= 0xff51afd7ed558ccd
	h ^= h >> 33
	h *= 0xc4ceb9fe1a85ec53
	h ^= h >> 33
	return max(h, 1)
}
