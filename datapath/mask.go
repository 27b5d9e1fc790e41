package datapath

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// Masks selects, for each interface, the hooks that an entrypoint in [Options.Shared] runs. An interface without a mask
// runs all hooks. Interfaces are identified by their index alone, so load a collection for each network namespace.
//
// Masks is safe for concurrent use, and valid while the loaded maps are open.
type Masks struct {
	hooks     []string // by bit
	names     []string // by bit: the hooks, and then their owners
	low, high *ebpf.Map
}

// A mask has a bit set for each hook that does not run. Masks for low ifindexes are in an array, which is faster than a
// hash map. The rest are in a hash map, because ifindexes keep growing as interfaces come and go.
const (
	maskBits    = naming.MaxMaskBits
	maskEntries = 16384 // of each map
	noPrealloc  = 1     // BPF_F_NO_PREALLOC
)

// Masks returns the masks of an entrypoint in [Options.Shared]. The maps come from a loaded collection that was built
// from the plan ([ebpf.Collection.Maps]).
//
// Package attach keeps the masks when the hooks change. The names of their maps depend on the set of hooks, so with
// another loader, a plan with other hooks begins without masks: set them before you attach its programs.
func (p *Plan) Masks(program string, loaded map[string]*ebpf.Map) (*Masks, error) {
	at := slices.IndexFunc(p.entrypoints, func(e *entrypoint) bool { return e.name == program })
	if at < 0 || p.entrypoints[at].mask == nil {
		return nil, fmt.Errorf("find masks: entrypoint %q is not shared: add it to Options.Shared", program)
	}

	layout := p.entrypoints[at].mask
	for _, name := range []string{layout.low, layout.high} {
		if loaded[name] == nil {
			return nil, fmt.Errorf("find masks: the map %q is missing: pass the maps of the collection that this plan built",
				name)
		}
	}
	return &Masks{
		hooks: layout.hooks, names: naming.MaskBits(layout.hooks, nil), low: loaded[layout.low], high: loaded[layout.high],
	}, nil
}

// Set makes an interface run only the given hooks. "owner" means all hooks of an owner, including those that a later
// generation adds, and "owner/name" a single hook. An absent hook is an error. The change is one write to a map, which
// a program reads once for each packet.
func (m *Masks) Set(ifindex int, hooks ...string) error {
	var runs uint64
	for _, name := range hooks {
		bits := m.bits(name)
		if bits == 0 {
			return fmt.Errorf("set mask of interface %d: the entrypoint does not have the hook %q: choose from %q",
				ifindex, name, m.hooks)
		}
		runs |= bits
	}

	return m.access("set", ifindex, func(in *ebpf.Map, key uint32) error { return in.Put(key, ^runs) })
}

// bits returns the bits of the names that "owner" or "owner/name" selects.
func (m *Masks) bits(name string) (bits uint64) {
	for bit, id := range m.names {
		if name == id || name == naming.Owner(id) {
			bits |= 1 << bit
		}
	}
	return bits
}

// Hooks returns the hooks that an interface runs, as "owner/name", sorted.
func (m *Masks) Hooks(ifindex int) ([]string, error) {
	var mask uint64
	lookup := func(in *ebpf.Map, key uint32) error { return in.Lookup(key, &mask) }
	if err := m.access("read", ifindex, lookup); err != nil {
		return nil, err
	}

	var hooks []string
	for bit, id := range m.hooks {
		if mask&(1<<bit) == 0 {
			hooks = append(hooks, id)
		}
	}
	return hooks, nil
}

// Delete removes the mask of an interface, if it has one. Call it for each removed interface: there is room for 16,384
// masks at once, whatever their indexes.
func (m *Masks) Delete(ifindex int) error {
	return m.access("delete", ifindex, func(in *ebpf.Map, key uint32) error {
		if in == m.low { // array elements cannot be deleted
			return in.Put(key, uint64(0))
		}
		return in.Delete(key)
	})
}

// access calls f with the map for an interface. An absent mask is not an error.
func (m *Masks) access(verb string, ifindex int, f func(in *ebpf.Map, key uint32) error) error {
	if ifindex < 1 || ifindex > math.MaxInt32 {
		return fmt.Errorf("%s mask: %d is not the index of an interface: want 1 to %d", verb, ifindex, math.MaxInt32)
	}

	in := m.low
	if ifindex >= maskEntries {
		in = m.high
	}
	if err := f(in, uint32(ifindex)); err != nil && !errors.Is(err, ebpf.ErrKeyNotExist) {
		return fmt.Errorf("%s mask of interface %d: %w", verb, ifindex, err)
	}
	return nil
}

// maskLayout describes the masks of an entrypoint.
type maskLayout struct {
	hooks     []string // by bit; sorted, so that the bits do not depend on the order of the run
	low, high string   // keys of the maps
}

// addMasks gives each hook of an entrypoint a bit, and adds the maps.
func (p *Plan) addMasks(e *entrypoint) error {
	if len(e.hooks) > maskBits {
		return e.error(&refusal{
			fmt.Sprintf("has %d hooks, but a mask supports only %d", len(e.hooks), maskBits),
			"remove it from Options.Shared, or use fewer hooks",
		})
	}

	var hooks []string
	for _, h := range e.hooks {
		hooks = append(hooks, h.ID())
	}
	slices.Sort(hooks)

	lowKey, highKey, id := naming.Masks(e.name, hooks)
	e.mask = &maskLayout{hooks: hooks, low: lowKey, high: highKey}

	low := &ebpf.MapSpec{
		Name: reserved + "mask_" + id, Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: maskEntries,
	}
	high := &ebpf.MapSpec{
		Name: reserved + "maskh_" + id, Type: ebpf.Hash, KeySize: 4, ValueSize: 8, MaxEntries: maskEntries, Flags: noPrealloc,
	}
	return cmp.Or(p.addMap(e.mask.low, low, "Shared"), p.addMap(e.mask.high, high, "Shared"))
}

// loadMask copies the mask of the packet's interface to the stack, because r6 to r9 may all be in use.
func (m *mainCode) loadMask() {
	const found, loaded = "dp_mask_found", "dp_mask_loaded"
	m.emit(asm.LoadMem(asm.R1, regContext, m.typ.ifindex, asm.Word), asm.StoreMem(asm.RFP, stackKey, asm.R1, asm.Word))
	m.lookUp(m.mask.low)
	m.emit(asm.JNE.Imm(asm.R0, 0, found))
	m.lookUp(m.mask.high)
	m.emit(asm.JEq.Imm(asm.R0, 0, loaded))

	m.setLabel(found)
	m.emit(asm.LoadMem(asm.R0, asm.R0, 0, asm.DWord))

	m.setLabel(loaded)
	m.emit(asm.StoreMem(asm.RFP, stackMask, asm.R0, asm.DWord))
	m.spilled |= wordMask(stackMask, 8)
}

// skipMasked jumps to next if the mask excludes the hook.
func (m *mainCode) skipMasked(h *plannedHook, next string) {
	m.emit(
		asm.LoadMem(asm.R1, asm.RFP, stackMask, asm.DWord),
		asm.RSh.Imm(asm.R1, int32(slices.Index(m.mask.hooks, h.ID()))),
		asm.JSet.Imm(asm.R1, 1, next),
	)
}
