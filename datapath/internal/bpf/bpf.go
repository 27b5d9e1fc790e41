// Package bpf provides the operations on eBPF objects that cilium/ebpf lacks.
package bpf

import "github.com/cilium/ebpf"

// An Object is a program, a map or a link.
type Object interface{ FD() int }

// OpenMap opens a pinned map with a handle that doesn't know the pin. Use it for any map that may reach a user's code:
// on a handle from [ebpf.LoadPinnedMap], Pin moves the pin and Unpin removes it.
func OpenMap(path string) (*ebpf.Map, error) {
	pinned, err := ebpf.LoadPinnedMap(path, nil)
	if err != nil {
		return nil, err
	}
	defer func() { _ = pinned.Close() }()
	return pinned.Clone()
}

// OpenProgram is [OpenMap] for a program.
func OpenProgram(path string) (*ebpf.Program, error) {
	pinned, err := ebpf.LoadPinnedProgram(path, nil)
	if err != nil {
		return nil, err
	}
	defer func() { _ = pinned.Close() }()
	return pinned.Clone()
}

// MapID returns the ID of a map, or 0 if it is closed.
func MapID(m *ebpf.Map) ebpf.MapID { return ebpf.MapID(idOf(m)) }

// ProgramID returns the ID of a program, or 0 if it is closed.
func ProgramID(p *ebpf.Program) ebpf.ProgramID { return ebpf.ProgramID(idOf(p)) }

func idOf(object Object) uint32 {
	info := make([]uint32, 2) // struct bpf_map_info and bpf_prog_info begin with type and ID
	if Info(object, info) != nil {
		return 0
	}
	return info[1]
}

// PinnedMapID returns 0 if the path is not a pinned map.
func PinnedMapID(path string) ebpf.MapID {
	m, err := ebpf.LoadPinnedMap(path, nil)
	if err != nil {
		return 0
	}
	defer func() { _ = m.Close() }()
	return MapID(m)
}

// NewBlob returns a map that holds data. bpffs has no regular files, so a pinned blob takes their place.
func NewBlob(name string, data []byte) (*ebpf.Map, error) {
	return ebpf.NewMap(&ebpf.MapSpec{
		Name: name, Type: ebpf.Array, KeySize: 4, ValueSize: uint32(len(data)), MaxEntries: 1,
		Contents: []ebpf.MapKV{{Key: uint32(0), Value: data}},
	})
}

// ReadBlob returns the data of a pinned blob.
func ReadBlob(path string) ([]byte, error) {
	m, err := ebpf.LoadPinnedMap(path, nil)
	if err != nil {
		return nil, err
	}
	defer func() { _ = m.Close() }()
	return m.LookupBytes(uint32(0))
}
