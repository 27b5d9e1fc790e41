package datapath

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
)

// SlotInfo describes a slot: a function of an instrumented program that a program extension can replace.
type SlotInfo struct {
	Hook       Hook
	Entrypoint string // key of the program in the collection: the entrypoint of the hook, or its exit handler
	Function   string // name of the function to replace
	Type       ebpf.ProgramType
	AttachType ebpf.AttachType
	Proto      *btf.FuncProto // the prototype that the replacing function must have
	Verdict    int32          // the return value of the empty slot
	// Frags means that the entrypoint handles XDP frags, so the extension must, too. The kernel does not check this.
	Frags bool
}

// Slots returns the slots of all entrypoints, in the order in which they run.
func (p *Plan) Slots() []SlotInfo {
	var slots []SlotInfo
	for _, e := range p.entrypoints {
		for _, h := range e.hooks {
			if h.composition != Slot {
				continue
			}
			slots = append(slots, SlotInfo{
				Hook: h.clone(), Entrypoint: e.key, Function: h.symbol, Type: e.program.Type, AttachType: e.program.AttachType,
				Proto: e.proto(h.Kind), Verdict: h.empty, Frags: handlesFrags(e.program),
			})
		}
	}
	return slots
}

// checkSlot checks that the entrypoint can have the slot, and chooses the verdict that the slot returns while empty.
func (e *entrypoint) checkSlot(spec *ebpf.CollectionSpec, h *plannedHook, o Options) error {
	if !o.Features.Freplace {
		return &refusal{
			"is a slot, but the kernel does not support program extensions (freplace)",
			"set Features.Freplace if it does, or " + h.linkAdvice(),
		}
	}

	if array := progArrayWith(spec, e.key); array != "" {
		return &refusal{
			fmt.Sprintf("is a slot of a program that the map %q holds for tail calls, "+
				"and the kernel cannot replace functions of such programs", array), h.linkAdvice(),
		}
	}
	if listed(o.TailCalled, e.key) {
		return &refusal{
			"is a slot of a program in TailCalled, and the kernel cannot replace functions of programs in a PROG_ARRAY",
			h.linkAdvice(),
		}
	}

	for _, verdict := range h.Proceed {
		if c := e.typ.clamp; c != nil && (verdict < c.low || verdict > c.high) {
			return &refusal{
				"has " + e.typ.verdict(verdict) + " in Proceed, which no program extension of this type can return",
				"remove it from Proceed",
			}
		}
	}

	if h.Kind == Observer || o.SlotsFailOpen || e.typ.deny == e.typ.proceed {
		h.empty = h.Proceed[0]
		return nil
	}

	// Otherwise the empty slot fails closed.
	if slices.Contains(h.Proceed, e.typ.deny) {
		return &refusal{
			"has " + e.typ.verdict(e.typ.deny) + " in Proceed, but an empty slot returns that verdict to end the run",
			"remove it from Proceed, or set Options.SlotsFailOpen",
		}
	}
	h.empty = e.typ.deny
	return nil
}

// linkAdvice returns advice on how to link the hook instead of using a slot.
func (h *plannedHook) linkAdvice() string {
	if h.Collection != nil {
		return "leave Composition at Auto"
	}
	return "set Hook.Collection"
}

// progArrayWith returns the PROG_ARRAY that contains a program, or "". The kernel does not extend such programs
// (kernel/bpf/arraymap.c, prog_fd_array_get_ptr; since 6.13, in 6.12.y and in late 6.1.y).
func progArrayWith(spec *ebpf.CollectionSpec, program string) string {
	for _, name := range slices.Sorted(maps.Keys(spec.Maps)) {
		m := spec.Maps[name]
		if m.Type == ebpf.ProgramArray &&
			slices.ContainsFunc(m.Contents, func(kv ebpf.MapKV) bool { return kv.Value == program }) {
			return name
		}
	}
	return ""
}

// stub returns the function for an empty slot. Global functions are verified on their own, so main sees an unknown
// scalar whatever the stub returns. The unreachable helper call marks the function as one that changes packet data,
// which the kernel determines before it removes dead code.
func (e *entrypoint) stub(p *part) asm.Instructions {
	empty := p.hook.empty
	first := asm.Mov.Imm(asm.R0, empty).WithSymbol(p.symbol).WithSource(asm.Comment("slot of " + printable(p.hook.ID())))
	function := &btf.Func{Name: p.symbol, Linkage: btf.GlobalFunc, Type: e.proto(p.kind)}
	code := asm.Instructions{btf.WithFuncMetadata(first, function)}

	// The kernel saves and clears the stack's skb->cb around a cgroup_skb program only if that program uses it. Without
	// this read, an extension would get the stack's data. Linux 7.3 refuses it instead, also if it makes tail calls.
	if e.program.Type == ebpf.CGroupSKB {
		const cb = 48 // offset in __sk_buff
		code = append(code, asm.LoadMem(asm.R2, asm.R1, cb, asm.Word))
	}

	return append(code,
		skip(asm.JEq.Imm(asm.R0, empty, ""), 2),
		asm.Mov.Imm(asm.R2, 0),
		e.typ.changer.Call(),
		asm.Return(),
	)
}
