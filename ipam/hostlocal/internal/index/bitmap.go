package index

import (
	"encoding/binary"
	"fmt"
	"math/bits"
	"net/netip"
)

// A chunk is a bitmap of 256 numbers. At level 0 the numbers are taken addresses; at
// level 1 they are chunks of level 0 whose addresses are all taken, and so on. The next
// free address is therefore found in a few chunks even if many addresses are taken, and
// scattered addresses cost one chunk each. Four levels cover 2^32 addresses, more than a
// directory can contain.
//
//	0   key
//	8   first address
//	25  level (1 byte), number of set bits (2 bytes)
//	32  256 bits
const (
	chunkSize = 64
	chunkBits = 256
	levels    = 4
)

// bitmap is a set of addresses, such as the taken ones.
type bitmap struct {
	table      table   // of chunks
	chunkCount *uint64 // number of chunks, in the header
	tag        int     // added to the stored level, so that two bitmaps can share a table
}

func chunkKey(level int, base number) uint64 { return base.hash(uint64(level) + 1) }

func levelOf(chunk []byte) int { return int(chunk[25]) }

// digit returns the bit for n in its chunk at a level.
func digit(level int, n number) int { return int(n.lo >> (8 * level) & 0xff) }

func (b bitmap) find(level int, n number) (slotPos, []byte, error) {
	base := n.base(8 * (level + 1))
	var found []byte
	at, _, err := b.table.find(chunkKey(b.tag+level, base), func(s []byte) bool {
		if getNumber(s[8:]) != base || levelOf(s) != b.tag+level {
			return false
		}
		found = s
		return true
	})
	return at, found, err
}

func word(chunk []byte, i int) uint64 { return binary.LittleEndian.Uint64(chunk[32+8*(i/64):]) }

func isSet(chunk []byte, i int) bool { return chunk != nil && word(chunk, i)>>(i%64)&1 == 1 }

// flip changes a bit and returns the number of set bits.
func flip(chunk []byte, i int) int {
	chunk[32+i/8] ^= 1 << (i % 8)

	n := 0
	for w := 0; w < chunkBits; w += 64 {
		n += bits.OnesCount64(word(chunk, w))
	}
	binary.LittleEndian.PutUint16(chunk[26:], uint16(n))
	return n
}

// clearFrom returns the first clear bit from i on, or chunkBits.
func clearFrom(chunk []byte, i int) int {
	for i < chunkBits && chunk != nil {
		if skip := bits.TrailingZeros64(^(word(chunk, i) >> (i % 64))); i%64+skip < 64 {
			return i + skip
		}
		i = i/64*64 + 64
	}
	return i
}

func (b bitmap) has(n number) (bool, error) {
	_, chunk, err := b.find(0, n)
	return isSet(chunk, digit(0, n)), err
}

// set marks an address as taken at level 0, and a chunk as full at higher levels.
func (b bitmap) set(level int, n number) error {
	at, chunk, err := b.find(level, n)
	if err != nil {
		return err
	}
	if isSet(chunk, digit(level, n)) {
		return fmt.Errorf("%s is taken already at level %d: %w", n.addr(), level, errDamaged)
	}

	if chunk == nil {
		if chunk, err = b.add(level, n); err != nil {
			return err
		}
	} else if chunk, err = b.table.edit(at); err != nil {
		return err
	}

	if flip(chunk, digit(level, n)) == chunkBits && level+1 < levels {
		return b.set(level+1, n)
	}
	return nil
}

func (b bitmap) add(level int, n number) ([]byte, error) {
	base := n.base(8 * (level + 1))
	chunk, err := b.table.insert(chunkKey(b.tag+level, base))
	if err != nil {
		return nil, err
	}

	*b.chunkCount++
	base.put(chunk[8:])
	chunk[25] = byte(b.tag + level)
	return chunk, nil
}

// unset is the reverse of set.
func (b bitmap) unset(level int, n number) error {
	at, chunk, err := b.find(level, n)
	if err != nil {
		return err
	}
	if !isSet(chunk, digit(level, n)) {
		return fmt.Errorf("%s is free already at level %d: %w", n.addr(), level, errDamaged)
	}

	if chunk, err = b.table.edit(at); err != nil {
		return err
	}
	left := flip(chunk, digit(level, n))
	if left == 0 {
		*b.chunkCount--
		if err := b.table.remove(at); err != nil {
			return err
		}
	}

	if left == chunkBits-1 && level+1 < levels {
		return b.unset(level+1, n)
	}
	return nil
}

// free returns the lowest address from n on that is not taken.
func (b bitmap) free(n number) (free number, ok bool, err error) {
	for level := 0; ; level = min(level+1, levels-1) {
		if free, ok, err = b.freeIn(level, n); ok || err != nil {
			return free, ok, err
		}
		if n, ok = n.base(8 * (level + 1)).plus(1 << (8 * (level + 1))); !ok {
			return number{}, false, nil
		}
	}
}

// freeIn is like free, inside the chunk of n at a level.
func (b bitmap) freeIn(level int, n number) (number, bool, error) {
	_, chunk, err := b.find(level, n)
	if err != nil {
		return number{}, false, err
	}

	for i := clearFrom(chunk, digit(level, n)); i < chunkBits; i = clearFrom(chunk, i+1) {
		from := n
		if i != digit(level, n) {
			from = n.base(8 * (level + 1))
			from.lo |= uint64(i) << (8 * level)
		}
		if level == 0 {
			return from, true, nil
		}
		if free, ok, err := b.freeIn(level-1, from); ok || err != nil {
			return free, ok, err
		}
	}
	return number{}, false, nil
}

// next returns the lowest address of the set from first to last.
func (b bitmap) next(first, last number) (_ number, found bool, _ error) {
	for at, ok := first, true; ok && !last.less(at); at, ok = at.base(8).plus(chunkBits) {
		_, chunk, err := b.find(0, at)
		if err != nil {
			return number{}, false, err
		}

		for i := digit(0, at); chunk != nil && i < chunkBits; i++ {
			if isSet(chunk, i) {
				n := at.base(8)
				n.lo |= uint64(i)
				return n, !last.less(n), nil
			}
		}
	}
	return number{}, false, nil
}

// count returns the number of taken addresses from first to last, inclusive.
func (b bitmap) count(first, last number) (n uint64, err error) {
	// For a wide range, reading every page is cheaper than looking up each chunk.
	if last.minus(first)/chunkBits > uint64(b.table.count) {
		err = b.table.each(failOnBadPage, func(chunk []byte) {
			if levelOf(chunk) == b.tag && getNumber(chunk[8:]).is4 == first.is4 {
				n += countIn(chunk, first, last)
			}
		})
		return n, err
	}

	for at, ok := first.base(8), true; ok && !last.less(at); at, ok = at.plus(chunkBits) {
		_, chunk, err := b.find(0, at)
		if err != nil {
			return 0, err
		}
		if chunk != nil {
			n += countIn(chunk, first, last)
		}
	}
	return n, nil
}

// countIn returns the number of set bits of a level 0 chunk from first to last.
func countIn(chunk []byte, first, last number) (n uint64) {
	base := getNumber(chunk[8:])
	from, to := 0, chunkBits-1
	if base.less(first) {
		from = int(min(first.minus(base), chunkBits))
	}
	if last.less(base) {
		return 0
	}
	to = int(min(last.minus(base), uint64(to)))

	for i := from; i <= to; i++ {
		if isSet(chunk, i) {
			n++
		}
	}
	return n
}

// number is an address as an integer. Compare numbers within one family only.
type number struct {
	hi, lo uint64
	is4    bool // IPv4
}

// numberSize is the length of an encoded number, in bytes.
const numberSize = 17

func numberOf(addr netip.Addr) number {
	if addr.Is4() {
		b := addr.As4()
		return number{lo: uint64(binary.BigEndian.Uint32(b[:])), is4: true}
	}
	b := addr.As16()
	return number{hi: binary.BigEndian.Uint64(b[:]), lo: binary.BigEndian.Uint64(b[8:])}
}

func getNumber(b []byte) number {
	return number{hi: binary.BigEndian.Uint64(b), lo: binary.BigEndian.Uint64(b[8:]), is4: b[16] == 4}
}

func (n number) put(b []byte) {
	binary.BigEndian.PutUint64(b, n.hi)
	binary.BigEndian.PutUint64(b[8:], n.lo)
	b[16] = 6
	if n.is4 {
		b[16] = 4
	}
}

func (n number) addr() netip.Addr {
	var b [numberSize]byte
	n.put(b[:])
	if n.is4 {
		return netip.AddrFrom4([4]byte(b[12:]))
	}
	return netip.AddrFrom16([16]byte(b[:]))
}

// plus returns n+d; ok is false if the result is after the last address.
func (n number) plus(d uint64) (sum number, ok bool) {
	lo, carry := bits.Add64(n.lo, d, 0)
	hi, carry := bits.Add64(n.hi, 0, carry)
	if n.is4 {
		return number{lo: lo, is4: true}, carry == 0 && lo>>32 == 0
	}
	return number{hi: hi, lo: lo}, carry == 0
}

func (n number) less(m number) bool { return n.hi < m.hi || (n.hi == m.hi && n.lo < m.lo) }

// minus returns n-m, limited to the largest uint64.
func (n number) minus(m number) uint64 {
	lo, borrow := bits.Sub64(n.lo, m.lo, 0)
	if hi, _ := bits.Sub64(n.hi, m.hi, borrow); hi != 0 {
		return ^uint64(0)
	}
	return lo
}

// base returns n with its lowest bits cleared.
func (n number) base(width int) number { return number{n.hi, n.lo &^ (1<<width - 1), n.is4} }

// hash returns the key for n in the table that salt selects.
func (n number) hash(salt uint64) uint64 {
	if n.is4 {
		salt += 1 << 32
	}
	return mix(mix(n.hi^salt<<16) ^ n.lo)
}
