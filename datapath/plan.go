package datapath

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"

	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// Plan is the result of [NewPlan]: a collection with its hooks. It does not change, and is safe for concurrent use.
type Plan struct {
	linked      *ebpf.CollectionSpec // the collection with its hooks
	entrypoints []*entrypoint        // by name
	ignored     []Constraint
	refused     []*HookError
}

// entrypoint is a program with its hooks in the order in which they run. An exit handler is a second entrypoint
// with the same name.
type entrypoint struct {
	name     string // as in Hook.Entrypoint
	key      string // of the program in the built collection
	index    int
	program  *ebpf.ProgramSpec
	typ      programType
	hooks    []*plannedHook // pre, post, observers
	original part
	main     *btf.Func // the kernel's name and type of the program
	counters bool
	// skips means that only some post hooks run after a pre hook has ended the run, so main must track whether one did.
	skips bool

	mask     *maskLayout // nil unless the entrypoint is shared
	role     role
	bypassed bool // packets can reach the exit handler without a run of the entrypoint, which is in a PROG_ARRAY

	shift int16 // bytes of main's stack that inlined code does not use
	frame int   // bytes of main's stack

	spans []span // of the built program, in order
}

// plannedHook is a hook with the decisions of the plan.
type plannedHook struct {
	part
	Hook
	index     int               // in the entrypoint
	maps      map[string]string // names in the instrumented collection, by name in the hook's collection
	variables map[string]string
	empty     int32 // return value of an empty slot
}

// NewPlan orders hooks, checks them against the kernel's rules and chooses a composition for each. It does not change
// the collection or the hooks.
//
// Set global variables before the call, or in the collection that [Plan.Build] returns: later changes of the given
// specs have no effect.
//
// The error joins a [*HookError] for each fault and a [*CycleError] for each cycle. With [Options.WithoutRefused],
// only faults of the collection itself are errors.
func NewPlan(spec *ebpf.CollectionSpec, hooks []Hook, o Options) (*Plan, error) {
	p, err := newPlan(spec, hooks, o)

	// With WithoutRefused, drop the hooks at fault and plan again, until the rest succeeds.
	var refused []*HookError
	for err != nil && o.WithoutRefused {
		out := refusedHooks(err, hooks)
		if len(out) == 0 {
			return nil, err
		}

		hooks = slices.DeleteFunc(slices.Clone(hooks), func(h Hook) bool {
			return slices.ContainsFunc(out, func(r *HookError) bool { return r.is(&h) })
		})
		refused = append(refused, out...)
		p, err = newPlan(spec, hooks, o)
	}
	if err != nil {
		return nil, err
	}

	p.refused = refused
	return p, nil
}

// newPlan makes one attempt at a plan with all the given hooks. It continues past a faulty hook to report the others.
func newPlan(spec *ebpf.CollectionSpec, hooks []Hook, o Options) (*Plan, error) {
	if spec == nil {
		return nil, errors.New("plan hooks: no collection: pass the collection whose programs are to be hooked")
	}
	if entry := nilEntry(spec); entry != "" {
		return nil, fmt.Errorf("plan hooks: %s of the collection is nil: set it, or delete it from the collection", entry)
	}
	if err := checkOptions(spec, o); err != nil {
		return nil, fmt.Errorf("plan hooks: %w", err)
	}

	p := &Plan{linked: clone(spec)}
	byEntry, errs := groupHooks(spec, hooks)
	linker := newLinker(p.linked, spec)
	linker.assignPrefixes(hooks)

	for _, name := range slices.Sorted(maps.Keys(spec.Programs)) {
		if len(byEntry[name]) > 0 || listed(o.ExitHandlers, name) || listed(o.Shared, name) {
			errs = append(errs, p.addEntrypoint(linker, name, byEntry[name], o))
		}
	}
	errs = append(errs, p.checkCallers(spec))

	p.dropHookOnlyPrograms(spec)
	if o.Counters && len(p.entrypoints) > 0 {
		errs = append(errs, p.addMap(CountersMap, p.countersSpec(), "Counters"))
	}

	if err := errors.Join(errs...); err != nil {
		return nil, fmt.Errorf("plan hooks: %w", err)
	}
	return p, nil
}

// groupHooks checks the fields of hooks and returns the valid hooks by entrypoint.
func groupHooks(spec *ebpf.CollectionSpec, hooks []Hook) (map[string][]Hook, []error) {
	byEntry := map[string][]Hook{}
	seen := map[[3]string]bool{}
	var errs []error
	for i := range hooks {
		h := &hooks[i]
		err := checkHook(spec, h)
		if id := [3]string{h.Entrypoint, h.Owner, h.Name}; err == nil && seen[id] {
			err = &refusal{"has the owner and name of another hook", "give each its own name"}
		} else {
			seen[id] = true
		}
		if err != nil {
			errs = append(errs, hookError(h, err))
			continue
		}
		byEntry[h.Entrypoint] = append(byEntry[h.Entrypoint], h.clone())
	}
	return byEntry, errs
}

// addEntrypoint builds a program with its hooks, and its exit handler if it has one.
func (p *Plan) addEntrypoint(l *linker, name string, hooks []Hook, o Options) error {
	e := &entrypoint{
		name: name, key: name, index: len(p.entrypoints), program: p.linked.Programs[name], counters: o.Counters,
	}
	e.typ, _ = typeOf(e.program)
	p.entrypoints = append(p.entrypoints, e)

	ignored, err := e.order(hooks)
	p.ignored = append(p.ignored, ignored...)
	if err == nil && listed(o.Shared, name) {
		err = p.addMasks(e)
	}
	if err == nil && listed(o.ExitHandlers, name) {
		err = p.addExitHandler(e, o)
	}
	if err != nil {
		return err
	}

	var errs []error
	for _, added := range p.entrypoints[e.index:] { // e and its exit handler, if any
		errs = append(errs, added.build(l, o))
	}
	return errors.Join(errs...)
}

func (e *entrypoint) count(kind Kind) (n int) {
	for _, h := range e.hooks {
		if h.Kind == kind {
			n++
		}
	}
	return n
}

// order sets the hooks of the entrypoint in the order in which they run.
func (e *entrypoint) order(hooks []Hook) ([]Constraint, error) {
	var ignored []Constraint
	var errs []error
	for _, kind := range []Kind{Pre, Post, Observer} {
		ofKind := slices.DeleteFunc(slices.Clone(hooks), func(h Hook) bool { return h.Kind != kind })
		sorted, without, cycles := order(ofKind)
		errs = append(errs, cycles...)
		ignored = append(ignored, without...)

		for i, h := range sorted {
			planned := &plannedHook{
				Hook: h, index: len(e.hooks),
				part: part{kind: kind, symbol: fmt.Sprintf("%s%s_%d", reserved, kind, i)},
			}
			planned.hook = planned
			e.hooks = append(e.hooks, planned)
		}
	}

	e.skips = skipsPosts(e.hooks)
	return ignored, errors.Join(errs...)
}

const reserved = naming.Reserved

// build links the code of the entrypoint, chooses the compositions and adds the program to the collection.
func (e *entrypoint) build(l *linker, o Options) error {
	if e.counters && len(e.hooks) > countersMaxHooks {
		return e.error(&refusal{
			fmt.Sprintf("has %d hooks, more than the %d that can be counted", len(e.hooks), countersMaxHooks),
			"unset Options.Counters",
		})
	}

	if err := e.linkOriginal(l); err != nil {
		return e.error(err)
	}
	var errs []error
	for _, h := range e.hooks {
		if err := e.link(l, h, o); err != nil {
			errs = append(errs, hookError(&h.Hook, err))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}

	if err := e.compose(o); err != nil {
		return err
	}
	program, err := e.instrument()
	if err != nil {
		return e.error(err)
	}
	l.out.Programs[e.key] = program
	return nil
}

// linkOriginal sets e.original and e.main. It generates BTF for a main function that has none.
func (e *entrypoint) linkOriginal(l *linker) error {
	f, err := l.original(e.program)
	if err != nil {
		return err
	}

	for _, name := range f.names {
		if strings.HasPrefix(name, reserved) {
			return &refusal{
				fmt.Sprintf("has the function %q, whose name is reserved for generated ones", name),
				"pass the original collection instead of an instrumented one, or rename the function",
			}
		}
	}

	e.original = part{fragment: f, symbol: reserved + "original"}
	e.main = btf.FuncMetadata(&e.program.Instructions[0])
	if e.main == nil {
		name := naming.Identifier(cmp.Or(f.functions[0].name, e.program.Name, "main"))
		if name[0] >= '0' && name[0] <= '9' {
			name = "_" + name
		}
		e.main = &btf.Func{Name: name, Type: e.proto(0), Linkage: btf.GlobalFunc}
	}
	return nil
}

// link adds the hook's code to the collection, or checks its slot.
func (e *entrypoint) link(l *linker, h *plannedHook, o Options) error {
	if h.Collection == nil || h.Composition == Slot {
		h.defaultProceed(e.typ.proceed)
		return e.checkSlot(l.out, h, o)
	}

	h.defaultProceed(e.typ.proceed, -1)
	if err := e.checkCode(h); err != nil {
		return err
	}

	prefix := fmt.Sprintf("%s%d_%s_", reserved, e.index, strings.TrimPrefix(h.symbol, reserved))
	var err error
	h.fragment, h.maps, err = l.hook(e.program, h.Collection, h.Program, prefix)
	if err == nil {
		h.variables = l.variablesOf(h.Collection, h.maps)
	}
	return err
}

func (h *plannedHook) defaultProceed(verdicts ...int32) {
	if len(h.Proceed) == 0 {
		h.Proceed = slices.Compact(verdicts)
	}
}

// addMap adds a map that an option needs.
func (p *Plan) addMap(key string, m *ebpf.MapSpec, option string) error {
	if p.linked.Maps[key] != nil {
		return fmt.Errorf("the collection has a map %q: rename it, or unset Options.%s", key, option)
	}

	if p.linked.Maps == nil {
		p.linked.Maps = map[string]*ebpf.MapSpec{}
	}
	p.linked.Maps[key] = m
	return nil
}

// skipsPosts reports whether, after a pre hook ended the run, a post hook runs and a later one does not.
func skipsPosts(hooks []*plannedHook) bool {
	after := false
	for _, h := range hooks {
		if after && h.Kind == Post && !h.AfterTermination {
			return true
		}
		if h.Kind == Post && h.AfterTermination {
			after = true
		}
	}
	return false
}

// dropHookOnlyPrograms removes the collection's programs that serve as hooks and would fail to load on their own.
func (p *Plan) dropHookOnlyPrograms(spec *ebpf.CollectionSpec) {
	for _, e := range p.entrypoints {
		for _, h := range e.hooks {
			isEntrypoint := slices.ContainsFunc(p.entrypoints, func(e *entrypoint) bool { return e.name == h.Program })
			if h.Collection != spec || isEntrypoint {
				continue
			}
			if onlyHook(spec.Programs[h.Program]) && progArrayWith(spec, h.Program) == "" {
				delete(p.linked.Programs, h.Program)
			}
		}
	}
}

// onlyHook reports whether a program cannot be loaded alone: it is an Extension without a target, or it takes a
// verdict.
func onlyHook(program *ebpf.ProgramSpec) bool {
	if program == nil || len(program.Instructions) == 0 {
		return false
	}
	if program.Type == ebpf.Extension {
		return program.AttachTarget == nil
	}
	return len(paramsOf(program)) > 1
}

// Build returns the instrumented collection. Each call returns a new copy, which the caller may change and load.
// Programs without hooks, masks or an exit handler are unchanged. Programs of the original collection that are hooks
// and cannot be loaded alone are omitted: Extensions without a target, and functions that take a verdict.
func (p *Plan) Build() *ebpf.CollectionSpec { return clone(p.linked) }

// instrumented is the key of the metadata that marks the first instruction of a dispatcher.
type instrumented struct{}

// Instrumented reports whether a collection has a program that [Plan.Build] has added hooks to. A second plan would
// take these hooks for a part of the original, so package attach would lose their maps when the hooks change.
func Instrumented(spec *ebpf.CollectionSpec) bool {
	for _, p := range spec.Programs {
		if p != nil && len(p.Instructions) > 0 && p.Instructions[0].Metadata.Get(instrumented{}) != nil {
			return true
		}
	}
	return false
}

// clone copies a collection, including its maps' initial contents, which [ebpf.CollectionSpec.Copy] would share.
func clone(spec *ebpf.CollectionSpec) *ebpf.CollectionSpec {
	c := spec.Copy()
	for _, m := range c.Maps {
		m.Contents = cloneContents(m)
	}
	return c
}

// Ignored returns the constraints that have no effect, because they name absent owners or hooks.
func (p *Plan) Ignored() []Constraint { return slices.Clone(p.ignored) }

// Refused returns the hooks that [NewPlan] omitted because of [Options.WithoutRefused], each with the reason.
func (p *Plan) Refused() []*HookError { return slices.Clone(p.refused) }

// Maps returns the maps that a linked hook uses: their names in the instrumented collection, by their names in the
// hook's collection. It returns nil for a slot and for a hook that is not in the plan.
//
// The names depend only on entrypoint, owner and hook. Maps that several hooks share are named after the first hook by
// name, so their names may change with these hooks; package attach keeps their data anyway. To keep a map in a loader
// of your own, look it up in both plans, and pass it under its new name in [ebpf.CollectionOptions.MapReplacements].
func (p *Plan) Maps(entrypoint, owner, name string) map[string]string {
	if h := p.hook(entrypoint, owner, name); h != nil {
		return maps.Clone(h.maps)
	}
	return nil
}

// Variables returns the names of the hook's global variables in the same form as [Plan.Maps].
func (p *Plan) Variables(entrypoint, owner, name string) map[string]string {
	if h := p.hook(entrypoint, owner, name); h != nil {
		return maps.Clone(h.variables)
	}
	return nil
}

func (p *Plan) hook(entrypoint, owner, name string) *plannedHook {
	for _, e := range p.entrypoints {
		for _, h := range e.hooks {
			if e.name == entrypoint && h.Owner == owner && h.Name == name {
				return h
			}
		}
	}
	return nil
}
