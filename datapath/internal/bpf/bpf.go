// Package bpf provides the operations on eBPF objects that cilium/ebpf lacks.
package bpf

import "github.com/cilium/ebpf"

// An Object is a program, a map or a link.
type Object interface{ FD() int }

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
