package random

import (
	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
)

// Alone returns a copy of a collection in which a program with a verdict argument reads the verdict from the map
// [AloneVerdict]. This program can be loaded and run without a dispatcher.
func Alone(spec *ebpf.CollectionSpec, program string) *ebpf.CollectionSpec {
	alone := spec.Copy()
	if alone.Maps == nil {
		alone.Maps = map[string]*ebpf.MapSpec{}
	}
	alone.Maps[AloneVerdict] = &ebpf.MapSpec{Name: AloneVerdict, Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1}

	// The load becomes the first instruction, so it takes over the symbol, the function's BTF and the source line.
	p := alone.Programs[program]
	first := &p.Instructions[0]
	load := asm.LoadMapValue(asm.R2, 0, 0)
	load.Metadata = first.Metadata
	load = load.WithReference(AloneVerdict)
	*first = first.WithMetadata(asm.Metadata{}).WithReference(first.Reference())

	p.Instructions = append(asm.Instructions{load, asm.LoadMem(asm.R2, asm.R2, 0, asm.Word)}, p.Instructions...)
	return alone
}

// AloneVerdict is the name of the map that [Alone] adds: an array with one entry of 32 bits.
const AloneVerdict = "alone_verdict"
