package datapath

import (
	"fmt"

	"github.com/cilium/ebpf"
)

// HookInfo describes a hook of a plan without its code, so that it can be stored.
type HookInfo struct {
	Entrypoint, Owner, Name string
	Kind                    Kind
	Composition             Composition // the choice of the plan, never Auto
	Element                 int         // of [CountersMap]: the hooks of one program share an element
}

// Hooks returns the hooks by entrypoint, in the order in which they run.
func (p *Plan) Hooks() []HookInfo {
	var hooks []HookInfo
	for _, e := range p.entrypoints {
		for _, h := range e.hooks {
			hooks = append(hooks, HookInfo{Entrypoint: h.Entrypoint, Owner: h.Owner, Name: h.Name, Kind: h.Kind, Composition: h.composition, Element: e.index})
		}
	}
	return hooks
}

// ReadCounters is [Plan.ReadCounters] for a process that does not have the plan, only the result of [Plan.Hooks].
func ReadCounters(m *ebpf.Map, hooks []HookInfo) ([]HookCounters, error) {
	if m == nil || m.Type() != ebpf.PerCPUArray {
		return nil, fmt.Errorf("read counters: the map is not a per-CPU array: pass the map %q of the loaded collection", CountersMap)
	}
	var counters []HookCounters
	var perCPU [][]byte
	index := 0
	for i, h := range hooks {
		if index++; i == 0 || h.Element != hooks[i-1].Element {
			index, perCPU = 0, nil
			if err := m.Lookup(uint32(h.Element), &perCPU); err != nil {
				return nil, fmt.Errorf("read counters of %q: %w", h.Entrypoint, err)
			}
		}
		planned := plannedHook{Hook: Hook{Entrypoint: h.Entrypoint, Owner: h.Owner, Name: h.Name}, index: index}
		if index >= int(m.ValueSize())/countersBlock {
			return nil, fmt.Errorf("read counters of %q: the map is too small for hook %q: pass map and hooks of the same plan", h.Entrypoint, planned.ID())
		}
		counters = append(counters, planned.counters(perCPU))
	}
	return counters, nil
}
