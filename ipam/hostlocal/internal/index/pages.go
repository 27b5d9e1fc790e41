package index

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"sync/atomic"
)

// version changes with the layout of the index. An index of another version is ignored and
// replaced.
const version = 1

// BootSize is the maximum length of a boot ID, in bytes.
const BootSize = 39

// header is page 0 of the index, which decides whether the index is valid.
//
// The index is valid if it was written in this boot and the stamp equals the directory's
// mtime. After each of its changes, with the lock held, the store sets the mtime
// to a new random time in the past, and writes the last of these times here. Changes by other
// programs set it to the present. The comparison is therefore exact, whatever the file system's
// resolution of time, and an interrupted call leaves an invalid index. Only a restored backup may
// have the stamp by chance, on a file system that stores seconds: the probability is one in 1,800.
type header struct {
	Magic   [16]byte
	Version uint32
	Sum     uint32 // of the encoded header, with Sum as zero
	Boot    [BootSize]byte

	// Inherited is 1 if the index was built with leases of an earlier boot. Versions without origins read it as the last
	// byte of Boot, and so replace the index. They must, because they give a lease back to its container without a trace.
	Inherited uint8

	Sec      int64 // the stamp, in seconds and nanoseconds
	Nsec     int64
	Revisit  int64 // time from which a new index is needed, in nanoseconds; 0: none
	Entries  uint64
	Chunks   uint64
	LeasePgs uint32
	ChunkPgs uint32
}

var magic = [16]byte{'c', 'n', 'i', 'k', 'i', 't', ' ', 'l', 'e', 'a', 's', 'e', 's', '\r', '\n', 0}

// headerSize is the length of an encoded header.
const headerSize = 16 + 4 + 4 + BootSize + 1 + 8 + 8 + 8 + 8 + 8 + 4 + 4

// maxPages is the maximum size of a valid table: two hundred million leases.
const maxPages = 1 << 22

func (h header) encode() []byte {
	h.Sum = 0
	b, _ := binary.Append(nil, binary.LittleEndian, h)           // a fixed size cannot fail
	binary.LittleEndian.PutUint32(b[20:], crc32.ChecksumIEEE(b)) // 20 is the offset of Sum
	return b
}

func decodeHeader(b []byte) (h header, err error) {
	if _, err := binary.Decode(b, binary.LittleEndian, &h); err != nil {
		return header{}, fmt.Errorf("header: %w: %w", errDamaged, err)
	}
	if h.Magic != magic || h.Version != version {
		return header{}, fmt.Errorf("unsupported header format or version: %w", errDamaged)
	}
	if !bytes.Equal(h.encode(), b[:headerSize]) {
		return header{}, fmt.Errorf("wrong header checksum: %w", errDamaged)
	}

	plausible := func(pages uint32, n uint64, size int) bool {
		return pages > 0 && pages <= maxPages && n <= uint64(pages)*uint64(slots(size))
	}
	if !plausible(h.LeasePgs, h.Entries, entrySize) || !plausible(h.ChunkPgs, h.Chunks, chunkSize) {
		return header{}, fmt.Errorf("invalid sizes in header: %w", errDamaged)
	}
	return h, nil
}

func bootOf(id string) (b [BootSize]byte) {
	copy(b[:], id)
	return b
}

// pageSize is the unit in which the index is read and written, in bytes.
const pageSize = 4096

// errDamaged reports that the content of the index is invalid.
var errDamaged = errors.New("lease index is damaged")

// page is a part of the index. Its first four bytes are a checksum of its number and
// of the rest of it.
type page [pageSize]byte

func (p *page) sum(number uint32) uint32 {
	castagnoli := sumTable(sums.Add(1))
	var n [4]byte
	binary.LittleEndian.PutUint32(n[:], number)
	return crc32.Update(crc32.Update(0, castagnoli, n[:]), castagnoli, p[4:])
}

var sums atomic.Uint64 //nolint:gochecknoglobals // package crc32 prepares its table once for the process

// sumTable returns the CRC-32C table for the process's nth checksum. Package crc32's own table enables the CPU's CRC
// instruction, but setting it up takes as long as 30 checksums in software, and a plugin invocation needs about five.
func sumTable(nth uint64) *crc32.Table {
	if nth > 16 {
		return crc32.MakeTable(crc32.Castagnoli)
	}

	var table crc32.Table
	for i := range table {
		sum := uint32(i)
		for range 8 {
			sum = sum>>1 ^ (sum&1)*crc32.Castagnoli
		}
		table[i] = sum
	}
	return &table
}

func (p *page) setChecksum(number uint32) { binary.LittleEndian.PutUint32(p[:4], p.sum(number)) }

func (p *page) checksumOK(number uint32) bool {
	return binary.LittleEndian.Uint32(p[:4]) == p.sum(number)
}

// pages are the pages of one index. They are read when needed and written together.
type pages struct {
	file    File // nil: the whole index is in memory
	loaded  map[uint32]*page
	changed map[uint32]bool
}

func newPages(file File) *pages {
	return &pages{file: file, loaded: map[uint32]*page{}, changed: map[uint32]bool{}}
}

// get returns a page, which it reads and verifies on first use. Without a file, pages start empty.
func (ps *pages) get(number uint32) (*page, error) {
	if p := ps.loaded[number]; p != nil {
		return p, nil
	}

	p := new(page)
	if ps.file != nil {
		if _, err := ps.file.ReadAt(p[:], int64(number)*pageSize); err != nil {
			if errors.Is(err, io.EOF) {
				err = errDamaged
			}
			return nil, fmt.Errorf("read page %d: %w", number, err)
		}
		if !p.checksumOK(number) {
			return nil, fmt.Errorf("page %d: %w", number, errDamaged)
		}
	}

	ps.loaded[number] = p
	return p, nil
}

// edit returns a page, and marks it dirty.
func (ps *pages) edit(number uint32) (*page, error) {
	p, err := ps.get(number)
	if err == nil {
		ps.changed[number] = true
	}
	return p, err
}

func (ps *pages) flush() error {
	for number := range ps.changed {
		p := ps.loaded[number]
		p.setChecksum(number)
		if _, err := ps.file.WriteAt(p[:], int64(number)*pageSize); err != nil {
			return fmt.Errorf("write page %d: %w", number, err)
		}
	}
	clear(ps.changed)
	return nil
}

// image returns the first n pages of an index in memory as the bytes of a file. Page 0 is reserved
// for the header and stays empty.
func (ps *pages) image(n uint32) []byte {
	out := make([]byte, int(n)*pageSize)
	var empty page
	for number := uint32(1); number < n; number++ {
		p := ps.loaded[number]
		if p == nil {
			p = &empty
		}
		p.setChecksum(number)
		copy(out[int(number)*pageSize:], p[:])
	}
	return out
}
