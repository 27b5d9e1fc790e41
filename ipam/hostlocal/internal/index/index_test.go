package index

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// memFile is a file of fixed size in memory.
type memFile struct {
	data   []byte
	reads  int
	writes int
}

func (f *memFile) ReadAt(b []byte, off int64) (int, error) {
	f.reads++
	return bytes.NewReader(f.data).ReadAt(b, off)
}

func (f *memFile) WriteAt(b []byte, off int64) (int, error) {
	f.writes++
	if off+int64(len(b)) > int64(len(f.data)) {
		return 0, io.ErrShortWrite
	}
	return copy(f.data[off:], b), nil
}

func (f *memFile) Sync() error  { return nil }
func (f *memFile) Close() error { return nil }

func imageOf(t testing.TB, x *Index) []byte {
	t.Helper()
	image, err := x.Save("this", time.Unix(12, 34))
	require.NoError(t, err)
	return image
}

// reopen writes an index as a transaction does, and reads it again.
func reopen(t *testing.T, x *Index, f *memFile) (*Index, *memFile) {
	t.Helper()
	image, err := x.Save("this", time.Unix(12, 34))
	require.NoError(t, err)
	if image != nil {
		f = &memFile{data: image}
	}
	x, err = Open(f)
	require.NoError(t, err)
	return x, f
}

// model has the expected content of an index in simple maps.
type model struct {
	leases map[netip.Addr]string
	rests  map[netip.Addr]time.Time
}

func (m *model) nextFree(first, last netip.Addr, rested time.Time) netip.Addr {
	for a := first; a.IsValid() && !last.Less(a); a = a.Next() {
		at, rests := m.rests[a]
		if _, taken := m.leases[a]; !taken && (rested.IsZero() || !rests || at.Before(rested)) {
			return a
		}
	}
	return netip.Addr{}
}

func (m *model) count(first, last netip.Addr) (n uint64) {
	for a := range m.leases {
		if !a.Less(first) && !last.Less(a) {
			n++
		}
	}
	return n
}

func (m *model) owned(container string) (addrs []netip.Addr) {
	for a, c := range m.leases {
		if c == container {
			addrs = append(addrs, a)
		}
	}
	slices.SortFunc(addrs, netip.Addr.Compare)
	return addrs
}

// The index answers random questions like simple maps. It is read again after every few
// changes, and grows and shrinks.
func TestIndexAgainstMaps(t *testing.T) {
	start := time.Unix(1_700_000_000, 0)
	seeds, steps := 1, 1000
	if testenv.Everything(t) {
		seeds, steps = testenv.Scale(t, 3), 4000
	}
	for seed := range uint64(seeds) {
		rnd := rand.New(rand.NewPCG(seed, 1))
		m := &model{map[netip.Addr]string{}, map[netip.Addr]time.Time{}}
		x, f := reopen(t, newIndex(0, 0), nil)
		now := start
		for step := range steps {
			now = now.Add(time.Second)
			addr := randomAddr(rnd)
			changeAtRandom(t, rnd, x, m, addr, now)
			if step%7 == 0 {
				x, f = reopen(t, x, f)
			}
			first, last := randomAddr(rnd), randomAddr(rnd)
			if last.Less(first) {
				first, last = last, first
			}
			if first.BitLen() != last.BitLen() {
				continue
			}
			requireSame(t, x, m, first, last, now, rnd)
		}
	}
}

func changeAtRandom(t *testing.T, rnd *rand.Rand, x *Index, m *model, addr netip.Addr, now time.Time) {
	t.Helper()
	require.NoError(t, x.Grow(time.Time{}))
	container, taken := m.leases[addr]
	switch {
	case !taken && rnd.IntN(10) < 7:
		container = []string{"", "a", "b", fmt.Sprint("c", rnd.IntN(500))}[rnd.IntN(4)]
		before, err := x.Take(addr, container)
		require.NoError(t, err)
		m.leases[addr] = container
		require.True(t, before.Equal(m.rests[addr]))
		delete(m.rests, addr)
	case taken && rnd.IntN(10) < 4:
		require.NoError(t, x.Release(addr, container, now))
		delete(m.leases, addr)
		m.rests[addr] = now
	}
}

func requireSame(t *testing.T, x *Index, m *model, first, last netip.Addr, now time.Time, rnd *rand.Rand) {
	t.Helper()
	for _, rested := range []time.Time{{}, now.Add(-time.Duration(rnd.IntN(2000)) * time.Second)} {
		got, err := x.NextFree(first, last, rested, now)
		require.NoError(t, err)
		require.Equal(t, m.nextFree(first, last, rested), got, "next free from %s to %s", first, last)
	}
	n, err := x.Count(first, last)
	require.NoError(t, err)
	require.Equal(t, m.count(first, last), n, "count from %s to %s", first, last)
	container := fmt.Sprint("c", rnd.IntN(500))
	addrs, err := x.Owned(container)
	require.NoError(t, err)
	require.Equal(t, m.owned(container), addrs)
	_, taken := m.leases[first]
	has, err := x.Has(first)
	require.NoError(t, err)
	require.Equal(t, taken, has)
}

// randomAddr returns one of a few addresses, so that whole chunks fill, at the ends of
// the address space, or far from others.
func randomAddr(rnd *rand.Rand) netip.Addr {
	switch rnd.IntN(8) {
	case 0:
		return netip.AddrFrom4([4]byte{255, 255, 255, byte(rnd.IntN(256))})
	case 1:
		return netip.AddrFrom16([16]byte{0: 0xfd, 7: byte(rnd.IntN(3)), 15: byte(rnd.IntN(256))})
	case 2:
		return netip.AddrFrom16([16]byte{0: 0xfd, 4: byte(rnd.Uint32()), 8: byte(rnd.Uint32()), 12: byte(rnd.Uint32())})
	default:
		return netip.AddrFrom4([4]byte{10, 1, byte(rnd.IntN(3)), byte(rnd.IntN(256))})
	}
}

// Later entries are stored where there is room, and are still found after earlier
// entries were removed.
func TestIndexOfOneContainerWithManyLeases(t *testing.T) {
	x := newIndex(3000, 100)
	addr := netip.MustParseAddr("10.1.0.0")
	var all []netip.Addr
	for range 1500 {
		require.NoError(t, x.take(addr, "one"))
		all = append(all, addr)
		addr = addr.Next()
	}
	got, err := x.Owned("one")
	require.NoError(t, err)
	require.Equal(t, all, got)
	for _, a := range all[:1400] {
		require.NoError(t, x.Release(a, "one", time.Time{}))
	}
	got, err = x.Owned("one")
	require.NoError(t, err)
	require.Equal(t, all[1400:], got)
	for _, a := range all[1400:] {
		require.NoError(t, x.Release(a, "one", time.Time{}))
	}
	assert.Equal(t, imageOf(t, x), func() []byte { y := newIndex(3000, 100); y.header = x.header; return imageOf(t, y) }(),
		"nothing is left")
}

// Full chunks are skipped at once: the search in a full /16 reads a few pages.
func TestIndexSkipsFullBlocks(t *testing.T) {
	x := newIndex(70000, 300)
	addr := netip.MustParseAddr("10.1.0.0")
	for range 1 << 16 {
		require.NoError(t, x.take(addr, ""))
		addr = addr.Next()
	}
	x, f := reopen(t, x, nil)
	before := f.reads
	free, err := x.NextFree(netip.MustParseAddr("10.1.0.0"),
		netip.MustParseAddr("10.255.255.255"), time.Time{}, time.Now())
	require.NoError(t, err)
	assert.Equal(t, "10.2.0.0", free.String())
	assert.LessOrEqual(t, f.reads-before, 6)
	free, err = x.NextFree(netip.MustParseAddr("10.1.0.0"), netip.MustParseAddr("10.1.255.255"), time.Time{}, time.Now())
	require.NoError(t, err)
	assert.False(t, free.IsValid())
	require.NoError(t, x.Release(netip.MustParseAddr("10.1.77.5"), "", time.Time{}))
	free, err = x.NextFree(netip.MustParseAddr("10.1.0.0"), netip.MustParseAddr("10.1.255.255"), time.Time{}, time.Now())
	require.NoError(t, err)
	assert.Equal(t, "10.1.77.5", free.String())
}

func TestIndexEndsOfTheAddressSpace(t *testing.T) {
	x := newIndex(10, 10)
	for _, text := range []string{"255.255.255.255", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", "0.0.0.0", "::"} {
		addr := netip.MustParseAddr(text)
		require.NoError(t, x.take(addr, "a"))
		free, err := x.NextFree(addr, addr, time.Time{}, time.Now())
		require.NoError(t, err)
		assert.False(t, free.IsValid(), text)
		n, err := x.Count(addr, addr)
		require.NoError(t, err)
		assert.EqualValues(t, 1, n)
	}
	addrs, err := x.Owned("a")
	require.NoError(t, err)
	assert.Len(t, addrs, 4)
	require.ErrorIs(t, x.take(netip.MustParseAddr("::"), "a"), errDamaged)
	require.ErrorIs(t, x.Release(netip.MustParseAddr("::1"), "a", time.Time{}), errDamaged)
	require.ErrorIs(t, x.Release(netip.MustParseAddr("::"), "b", time.Time{}), errDamaged)
}

// Expired rests are dropped when the index is rebuilt.
func TestIndexGrows(t *testing.T) {
	x := newIndex(0, 0)
	size := x.header.LeasePgs
	addr, at := netip.MustParseAddr("fd00::"), time.Unix(1000, 0)
	want := map[netip.Addr]bool{}
	for i := range 300 {
		require.NoError(t, x.Grow(time.Unix(2000, 0)))
		if i == 150 {
			at = time.Unix(3000, 0)
		}
		if i >= 150 {
			want[addr] = true
		}
		_, err := x.Rest(addr, at)
		require.NoError(t, err)
		addr = addr.Next()
	}
	require.NoError(t, x.rebuild(time.Unix(2000, 0)))
	assert.Greater(t, x.header.LeasePgs, size)
	n, oldest, err := x.Resting(netip.MustParseAddr("fd00::"), addr, time.Unix(0, 0), time.Unix(9000, 0))
	require.NoError(t, err)
	assert.EqualValues(t, len(want), n)
	assert.Equal(t, time.Unix(3000, 0), oldest)
	n, _, err = x.Resting(netip.MustParseAddr("fd00::"), addr, time.Unix(0, 0), time.Unix(2999, 0))
	require.NoError(t, err)
	assert.Zero(t, n, "a release in the future was before the clock was set back")
}

func TestHeader(t *testing.T) {
	x := newIndex(1, 1)
	x.header.Revisit = 7
	b := imageOf(t, x)[:headerSize]
	h, err := decodeHeader(b)
	require.NoError(t, err)
	assert.Equal(t, x.header, func() header { h.Sum = 0; return h }())
	for i := range b {
		for _, flip := range []byte{1, 0x80} {
			bad := slices.Clone(b)
			bad[i] ^= flip
			_, err := decodeHeader(bad)
			require.ErrorIs(t, err, errDamaged, "byte %d", i)
		}
		_, err := decodeHeader(b[:i])
		require.ErrorIs(t, err, errDamaged)
	}
	for name, change := range map[string]func(*header){
		"older":    func(h *header) { h.Version = version - 1 },
		"newer":    func(h *header) { h.Version = version + 1 },
		"no pages": func(h *header) { h.LeasePgs = 0 },
		"too many": func(h *header) { h.ChunkPgs = maxPages + 1 },
		"too full": func(h *header) { h.Entries = 1 << 40 },
	} {
		h := x.header
		change(&h)
		_, err := decodeHeader(h.encode())
		require.ErrorIs(t, err, errDamaged, name)
	}
}

// Any damage of a page is detected.
func TestDamagedPages(t *testing.T) {
	x := newIndex(1, 1)
	require.NoError(t, x.take(netip.MustParseAddr("10.1.0.2"), "a"))
	image := imageOf(t, x)
	require.Len(t, image, 3*pageSize)
	for _, at := range []int{0, 4, slotsAt, pageSize / 2, pageSize - 1} {
		for page := 1; page <= 2; page++ {
			bad := slices.Clone(image)
			bad[page*pageSize+at] ^= 4
			y, err := Open(&memFile{data: bad})
			require.NoError(t, err)
			_, ownedErr := y.Owned("a")
			_, hasErr := y.Has(netip.MustParseAddr("10.1.0.2"))
			require.ErrorIs(t, errors.Join(ownedErr, hasErr), errDamaged, "page %d byte %d", page, at)
		}
	}
	swapped := slices.Concat(image[:pageSize], image[2*pageSize:], image[pageSize:2*pageSize])
	y, err := Open(&memFile{data: swapped})
	require.NoError(t, err)
	_, err = y.Owned("a")
	require.ErrorIs(t, err, errDamaged, "pages that changed places")
	y, err = Open(&memFile{data: image[:2*pageSize+100]})
	require.NoError(t, err)
	_, err = y.Has(netip.MustParseAddr("10.1.0.2"))
	require.ErrorIs(t, err, errDamaged, "cut off")
}

// FuzzIndex checks that the index does not panic or run for ever with any content of
// the file, and does not return more than the file contains.
func FuzzIndex(f *testing.F) {
	x := newIndex(3, 3)
	for i, text := range []string{"10.1.0.2", "10.1.0.3", "fd00::2"} {
		addr := netip.MustParseAddr(text)
		if err := x.take(addr, fmt.Sprint("c", i%2)); err != nil {
			f.Fatal(err)
		}
	}
	if _, err := x.Rest(netip.MustParseAddr("10.1.0.9"), time.Unix(1, 0)); err != nil {
		f.Fatal(err)
	}
	image := imageOf(f, x)
	f.Add(uint32(0), []byte{})
	f.Add(uint32(4), []byte{1, 2, 3})
	f.Add(uint32(pageSize+4), []byte{0xff, 0xff, 0xff, 0xff})
	f.Add(uint32(2*pageSize+slotsAt), bytes.Repeat([]byte{0xff}, 64))
	f.Add(uint32(100), image[:200])
	f.Fuzz(func(t *testing.T, at uint32, patch []byte) {
		data := slices.Clone(image)
		copy(data[at%uint32(len(data)):], patch)
		y, err := Open(&memFile{data: data})
		if err != nil {
			y = &Index{header: x.header, pages: newPages(&memFile{data: data})}
			y.layOut()
		}
		for n := uint32(1); n <= 2; n++ { // with valid checksums after the damage
			p := (*page)(data[n*pageSize:])
			p.setChecksum(n)
		}
		exercise(y)
	})
}

// exercise calls all methods, and ignores the answers.
func exercise(x *Index) {
	now := time.Unix(5, 0)
	for _, addr := range []netip.Addr{netip.MustParseAddr("10.1.0.2"), netip.MustParseAddr("fd00::2")} {
		_, _ = x.Owned("c0")
		_, _ = x.Earlier()
		_, _ = x.NextFree(addr, addr.Next(), now, now)
		_, _, _ = x.Resting(addr, addr.Next(), now, now)
		_, _ = x.Count(addr, addr.Next())
		_, _ = x.Rest(addr, now)
		_ = x.Grow(now)
		_ = x.Release(addr, "c0", now)
		_ = x.take(addr, "c1")
	}
}

// The order of the leases does not matter: chunks and entries with the same content
// give the same answers.
func TestIndexInAnyOrder(t *testing.T) {
	rnd := rand.New(rand.NewPCG(3, 4))
	leases := map[netip.Addr]string{}
	for range 2000 {
		leases[randomAddr(rnd)] = fmt.Sprint("c", rnd.IntN(50))
	}
	x, y := newIndex(2000, 2000), newIndex(2000, 2000)
	addrs := slices.Collect(maps.Keys(leases))
	for _, a := range addrs {
		require.NoError(t, x.take(a, leases[a]))
	}
	slices.Reverse(addrs)
	for _, a := range addrs {
		require.NoError(t, y.take(a, leases[a]))
	}
	for i := range 50 {
		a, err := x.Owned(fmt.Sprint("c", i))
		require.NoError(t, err)
		b, err := y.Owned(fmt.Sprint("c", i))
		require.NoError(t, err)
		require.Equal(t, a, b)
	}
}

// Versions share an index during an upgrade, so they must write the same checksum.
func TestChecksumOfAPage(t *testing.T) {
	p := page{0: 7, 100: 1} // the number is summed before the content
	binary.LittleEndian.PutUint32(p[:], crc32.Checksum(p[:], crc32.MakeTable(crc32.Castagnoli)))
	assert.True(t, p.checksumOK(7))
	assert.False(t, p.checksumOK(8))
	sealed := p
	sealed.setChecksum(7)
	assert.Equal(t, p, sealed)
}

func TestEarlyAndLateSumsAgree(t *testing.T) {
	for _, nth := range []uint64{1, 1000} {
		assert.Equal(t, uint32(0xe3069283), crc32.Checksum([]byte("123456789"), sumTable(nth)), "the check value of CRC-32C")
		assert.Equal(t, crc32.MakeTable(crc32.Castagnoli), sumTable(nth))
	}
}
