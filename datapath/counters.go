package datapath

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
)

// CountersMap is the name of the map that [Options.Counters] adds.
const CountersMap = "dp_counters"

// HookCounters are the counters of one hook, summed over all CPUs.
type HookCounters struct {
	Entrypoint, Owner, Hook string
	Runs                    uint64
	Terminations            uint64           // ended runs (pre hooks) or replaced verdicts (post hooks)
	Verdicts                map[int32]uint64 // how often it returned each verdict from -1 to 9, without zeros
	Others                  uint64           // how often it returned any other verdict
}

// Each map value holds a block of 64-bit counters for each of an entrypoint's hooks: one per verdict from countersLow
// up, one for all other verdicts, and one for terminations. A run thus costs only one lookup, plus one addition per
// hook.
const (
	countersLow      = -1
	countersVerdicts = 11
	countersOthers   = countersVerdicts
	countersEnds     = countersVerdicts + 1
	countersBlock    = 8 * (countersVerdicts + 2)

	// The kernel limits values of per-CPU maps to PCPU_MIN_UNIT_SIZE, 32 KiB (kernel/bpf/arraymap.c).
	countersMaxHooks = 32 << 10 / countersBlock
)

func (p *Plan) countersSpec() *ebpf.MapSpec {
	maxHooks := 1
	for _, e := range p.entrypoints {
		maxHooks = max(maxHooks, len(e.hooks))
	}

	return &ebpf.MapSpec{
		Name: CountersMap, Type: ebpf.PerCPUArray, KeySize: 4,
		ValueSize: uint32(maxHooks * countersBlock), MaxEntries: uint32(max(1, len(p.entrypoints))),
	}
}

// countVerdict counts the verdict in r0, and preserves r0.
//
// Without CAP_PERFMON, the verifier requires a scalar that is added to a pointer to have the same bounds on every
// path (update_alu_sanitation_state), but it knows the constants that a hook returns. Adding and subtracting a
// value from the map hides them. Out-of-range verdicts use a separate pointer addition.
func (m *mainCode) countVerdict(h *plannedHook) {
	m.emit(
		asm.Mov.Reg32(asm.R1, asm.R0),
		asm.Add.Imm32(asm.R1, -countersLow),
		asm.LoadMem(asm.R2, regCounters, 0, asm.Word),
		asm.Add.Reg32(asm.R1, asm.R2),
		asm.Sub.Reg32(asm.R1, asm.R2),
		skip(asm.JLT.Imm32(asm.R1, countersVerdicts, ""), 3),
		asm.Mov.Reg(asm.R1, regCounters),
		asm.Add.Imm(asm.R1, 8*countersOthers),
		skip(asm.Ja.Label(""), 2),
		asm.LSh.Imm(asm.R1, 3),
		asm.Add.Reg(asm.R1, regCounters),
	)
	m.increment(asm.R1, h.index*countersBlock)
}

// increment adds one. The addition is atomic only in programs that can be interrupted on their CPU.
func (m *mainCode) increment(base asm.Register, offset int) {
	if m.typ.interruptible {
		add := asm.AddAtomic.Mem(base, asm.R2, asm.DWord, int16(offset))
		m.emit(asm.Mov.Imm(asm.R2, 1), add)
		return
	}

	m.emit(
		asm.LoadMem(asm.R2, base, int16(offset), asm.DWord),
		asm.Add.Imm(asm.R2, 1),
		asm.StoreMem(base, int16(offset), asm.R2, asm.DWord),
	)
}

// ReadCounters reads the map named [CountersMap] of a loaded collection that was built from the plan, with
// [Options.Counters]. It returns hooks in the order in which they run. A packet that passes during the call may be
// counted for some hooks and not yet for others. A map with the wrong shape is an error, but the map of another plan
// with the same numbers of entrypoints and hooks is not detected.
func (p *Plan) ReadCounters(m *ebpf.Map) ([]HookCounters, error) {
	if m == nil {
		return nil, errors.New("read counters: no map: build the plan with Options.Counters, " +
			"and take the map from the loaded collection")
	}
	want := p.countersSpec()
	if m.Type() != want.Type || m.ValueSize() != want.ValueSize || m.MaxEntries() != want.MaxEntries {
		return nil, fmt.Errorf("read counters: the map is a %s of %d values of %d bytes, "+
			"and the map of this plan is a %s of %d values of %d bytes: take the map of the collection that this plan built",
			m.Type(), m.MaxEntries(), m.ValueSize(), want.Type, want.MaxEntries, want.ValueSize)
	}

	return ReadCounters(m, p.Hooks())
}

// ReadCounters is [Plan.ReadCounters] for a process that does not have the plan, only the result of [Plan.Hooks].
func ReadCounters(m *ebpf.Map, hooks []HookInfo) ([]HookCounters, error) {
	if m == nil || m.Type() != ebpf.PerCPUArray {
		return nil, fmt.Errorf("read counters: the map is not a per-CPU array: pass the map %q of the loaded collection",
			CountersMap)
	}

	var counters []HookCounters
	var perCPU [][]byte
	index := 0 // of the hook's block in the current element
	for i, h := range hooks {
		if i == 0 || h.Element != hooks[i-1].Element {
			index, perCPU = 0, nil
			if err := m.Lookup(uint32(h.Element), &perCPU); err != nil {
				return nil, fmt.Errorf("read counters of %q: %w", h.Entrypoint, err)
			}
		}

		if index >= int(m.ValueSize())/countersBlock {
			return nil, fmt.Errorf("read counters of %q: the map is too small for hook %q: pass map and hooks of the same plan",
				h.Entrypoint, h.Owner+"/"+h.Name)
		}
		counters = append(counters, h.sumCounters(perCPU, index))
		index++
	}
	return counters, nil
}

// sumCounters adds up the hook's block of counters over all CPUs.
func (h *HookInfo) sumCounters(perCPU [][]byte, block int) HookCounters {
	c := HookCounters{Entrypoint: h.Entrypoint, Owner: h.Owner, Hook: h.Name, Verdicts: map[int32]uint64{}}
	for _, value := range perCPU {
		number := func(i int) uint64 { return binary.NativeEndian.Uint64(value[block*countersBlock+8*i:]) }
		for i := range countersVerdicts {
			if n := number(i); n > 0 {
				c.Verdicts[int32(i+countersLow)] += n
				c.Runs += n
			}
		}

		c.Others += number(countersOthers)
		c.Runs += number(countersOthers)
		c.Terminations += number(countersEnds)
	}
	return c
}
