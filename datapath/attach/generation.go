package attach

import (
	"fmt"
	"strings"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
)

// LoadOptions change how [Attachment.ApplyWith] and [Attachment.Load] load a plan. The zero value loads with
// cilium/ebpf and keeps the maps.
type LoadOptions struct {
	// Collection is passed to the loader. Load adds the maps of the active generation to a copy of its MapReplacements;
	// the caller's entries take precedence. Without a Cache, all loads of the process share one.
	Collection ebpf.CollectionOptions

	// Loader loads the built collection, and has to use the MapReplacements. The generation owns the result. The default
	// is [ebpf.NewCollectionWithOptions].
	Loader func(*ebpf.CollectionSpec, ebpf.CollectionOptions) (*ebpf.Collection, error)

	// Fresh names maps of the built collection that are not carried over. If a map is pinned by name, remove its pin, too.
	Fresh []string

	// Migrate has functions for maps of the built collection whose data cannot be kept, for example because the layout
	// of their values has changed. Load calls the function with the old and the new map, after the verifier has accepted
	// the programs. A nil function discards the data. In a data section, the unchanged variables are copied anyway.
	// An entry for a map that can be kept has no effect. A PROG_ARRAY can only be discarded.
	//
	// The new version of a map that is pinned by name takes over the pin at the activation, and returns it in a rollback.
	// Other programs keep the old map until they are loaded again. So such a map needs an entry even if it is only
	// resized; it is then copied if its entries fit.
	Migrate map[string]func(from, to *ebpf.Map) error

	// FreshIfIncompatible discards the data of all other maps that cannot be kept, unless they are pinned by name. By
	// default Load fails with [ebpf.ErrMapIncompatible], so that the data is not lost by accident.
	FreshIfIncompatible bool
}

// State is the state of a generation. It is part of the name of the generation's directory.
type State string

// The states, in the order in which a generation goes through them.
const (
	Loaded     State = "loaded"     // not attached; slots can be filled
	Activating State = "activating" // the hook points are being switched to it
	Active     State = "active"
	Replaced   State = "replaced" // kept for a rollback
	Retired    State = "retired"  // about to be removed
)

// Status is the state of an attachment in the kernel and in bpffs.
type Status struct {
	Name        string
	Generation  int                // number of the active generation, or 0
	Generations []GenerationStatus // all of them, by number
	Points      []PointStatus

	// Hooks and Counters belong to the active generation, and are in the order in which the hooks run. Counters is nil
	// without Options.Counters of package datapath.
	Hooks    []HookStatus
	Counters []datapath.HookCounters
}

// GenerationStatus is the state of a generation.
type GenerationStatus struct {
	Number int
	State  State
}

// PointStatus is the state of a hook point. [Programs] returns the neighbors in its list.
type PointStatus struct {
	Point      Point
	Program    string         // name in the collection
	ID         ebpf.ProgramID // of the program that runs there, which may be foreign; or 0
	Generation int            // of that program; 0 if Err is set
	Err        error          // matches [ErrGone] or [ErrTaken], or is the reason why the point cannot be read
}

// HookStatus is the state of a hook.
type HookStatus struct {
	datapath.HookInfo
	Empty bool // the hook is a slot that is not filled
}

// String returns a line for the attachment, and one for each point and hook.
func (s Status) String() string {
	var b strings.Builder
	b.WriteString(s.Name)
	for _, g := range s.Generations {
		fmt.Fprintf(&b, ", generation %d %s", g.Number, g.State)
	}

	for _, p := range s.Points {
		if p.Err != nil {
			fmt.Fprintf(&b, "\n  %v: %v", p.Point, p.Err)
		} else {
			fmt.Fprintf(&b, "\n  %v: %s of generation %d", p.Point, p.Program, p.Generation)
		}
	}

	for i, h := range s.Hooks {
		fmt.Fprintf(&b, "\n  %s: %v %s/%s, %v", h.Entrypoint, h.Kind, h.Owner, h.Name, h.Composition)
		if h.Empty {
			b.WriteString(", empty")
		}
		if i < len(s.Counters) {
			fmt.Fprintf(&b, ", runs %d, terminations %d", s.Counters[i].Runs, s.Counters[i].Terminations)
		}
	}
	return b.String() + "\n"
}
