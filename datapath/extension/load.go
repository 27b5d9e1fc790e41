package extension

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
)

// load is one pass of the protocol for an attachment.
type load struct {
	attachment *attachment
	states     []*loadState // by name
}

// errAgain means that an extension has given up its result. Each has at most two results, so the retries are finite.
var errAgain = errors.New("try again")

func newLoad(a *attachment) *load {
	l := &load{attachment: a}
	for _, c := range a.clients {
		l.states = append(l.states, newLoadState(c, a.want, a.uses[c.Name]))
	}
	return l
}

func (l *load) close() {
	for _, st := range l.states {
		l.attachment.host.cache.release(st.held...)
	}
}

// run asks the extensions whose answers may be out of date, and repeats the remaining steps until none falls back.
func (l *load) run(ctx context.Context) error {
	all := l.attachment.requested || l.attachment.reload || l.attachment.status.State == Waiting
	l.ask(ctx, func(st *loadState) bool {
		return all || st.before.client != st.client || l.attachment.outdated(st.client)
	})

	// If we reload anyway, omitted extensions get another chance, and programs that use host maps may need a new load.
	if l.changed() {
		l.ask(ctx, func(st *loadState) bool { return st.entry == nil || len(st.entry.HostMaps) > 0 })
	}

	for ctx.Err() == nil {
		if err := l.attempt(ctx); !errors.Is(err, errAgain) {
			return err
		}
		l.restore()
	}
	return ctx.Err()
}

// restore brings back the extensions that have yielded, once for each answer that is lost.
func (l *load) restore() {
	if !slices.ContainsFunc(l.states, func(st *loadState) bool { return st.lostAnswer }) {
		return
	}

	for _, st := range l.states {
		st.lostAnswer = false
		if st.restore != nil {
			st.restore()
		}
	}
}

// isShortage reports whether the host lacks descriptors or memory, which is not a reason to remove cached hooks.
func isShortage(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) || errors.Is(err, syscall.ENOMEM)
}

func (l *load) ask(ctx context.Context, chosen func(*loadState) bool) {
	var calls sync.WaitGroup
	for _, st := range l.states {
		if !st.asked && chosen(st) {
			calls.Go(func() { st.ask(ctx) })
		}
	}
	calls.Wait()
}

// each runs a step for all extensions with a result, in parallel. It returns errAgain if some have failed.
func (l *load) each(step func(*loadState) error) error {
	var calls sync.WaitGroup
	states := l.where(func(st *loadState) bool { return st.result() != nil })
	shortages, failures := make([]error, len(states)), make([]error, len(states))
	for i, st := range states {
		calls.Go(func() {
			if err := step(st); st.answer == nil && isShortage(err) {
				shortages[i] = err
			} else if err != nil {
				st.fail(err)
				failures[i] = errAgain
			}
		})
	}
	calls.Wait()

	return cmp.Or(cmp.Or(shortages...), cmp.Or(failures...))
}

func (l *load) where(matches func(*loadState) bool) []*loadState {
	return slices.DeleteFunc(slices.Clone(l.states), func(st *loadState) bool { return !matches(st) })
}

func includes(states []*loadState, name string) bool {
	return slices.ContainsFunc(states, func(st *loadState) bool { return st.Name == name })
}

// changed reports whether the programs would differ from those that run.
func (l *load) changed() bool {
	for name, u := range l.attachment.uses {
		if u.entry.result().hasHooks() && !includes(l.states, name) {
			return true
		}
	}
	return l.attachment.requested || l.attachment.reload || slices.ContainsFunc(l.states, (*loadState).changed)
}

// attempt runs steps 2 to 5 of a load (see host.go). It returns errAgain if an extension has fallen back.
func (l *load) attempt(ctx context.Context) error {
	hooked := l.where(func(st *loadState) bool { return st.result().hasHooks() })
	if err := l.validate(hooked); err != nil {
		return err
	}

	if !l.changed() {
		if err := l.each(func(st *loadState) error { return st.sendMaps(ctx) }); err != nil {
			return err
		}
		for _, st := range hooked {
			st.entry = st.before.entry
		}
		return l.attachment.activeIDs().withBinding(l.bindEntries)
	}

	plan, g, err := l.build(ctx, hooked)
	if err != nil {
		return l.blame(ctx, hooked, err)
	}
	defer func() { _ = g.Discard() }()

	if err := l.each(func(st *loadState) error { return st.fill(ctx, g, plan.Slots()) }); err != nil {
		return err
	}
	return l.activate(plan, g)
}

// validate checks the results, and applies the policy to the extensions without one.
func (l *load) validate(hooked []*loadState) error {
	err := l.each(func(st *loadState) error {
		for _, name := range st.result().response.Requires {
			if !includes(hooked, name) {
				return fmt.Errorf("it requires %.253q, which does not have hooks here", name)
			}
		}
		return st.validate()
	})

	for _, st := range l.states {
		if st.required() && st.result() == nil {
			err = errors.Join(err, st.fault)
		}
	}
	return err
}

// activate switches the hook points to a loaded generation, catches up on the copied maps, and marks the attachment as
// up to date.
func (l *load) activate(plan *datapath.Plan, g *attach.Generation) error {
	var points attach.Points // nil keeps the present points: the index of a deleted interface may be in use again
	if l.attachment.requested {
		points = l.attachment.want.Points
	}
	if points == nil && l.attachment.active() == nil { // the caller only wants the programs loaded
		points = attach.Points{}
	}

	if err := l.bindEntries(g.Collection.Maps[bindingMap]); err != nil {
		return err
	}
	if err := g.Activate(points); err != nil {
		return err
	}

	for _, st := range l.where(func(st *loadState) bool { return st.entry != nil }) {
		if err := st.entry.handover.activate(); err != nil {
			l.attachment.host.opts.Log.Warn("datapath: the last changes of a replaced map are lost",
				"extension", st.Name, "error", err)
		}
	}

	l.attachment.watchPoints(points)
	l.attachment.requested, l.attachment.reload = false, false
	l.attachment.ignored = plan.Ignored()
	l.attachment.want.Load.Fresh = nil // it applies only to the first load
	return nil
}

// uses returns the result of the load. After a failure, the entries stay as they are.
func (l *load) uses(succeeded bool) map[string]use {
	uses := map[string]use{}
	if !succeeded {
		maps.Copy(uses, l.attachment.uses)
		maps.DeleteFunc(uses, func(_ string, u use) bool { return u.entry == nil })
	}

	for _, st := range l.states {
		u := use{entry: st.before.entry, client: st.client, session: st.session, fault: st.fault}
		if succeeded {
			u.entry = st.entry
		}
		if succeeded && st.answer != nil {
			st.entry.answered.Store(st.session)
			st.recordOutcome(st.session, nil)
		}
		uses[st.Name] = u
	}
	return uses
}

// build loads a generation with the host's own hooks and those of some extensions.
func (l *load) build(ctx context.Context, states []*loadState) (plan *datapath.Plan, g *attach.Generation, err error) {
	defer recoverPanic(&err)

	hooks := slices.Clone(l.attachment.want.Hooks)
	for _, st := range states {
		hooks = append(hooks, st.result().hooks()...)
	}
	if plan, err = datapath.NewPlan(l.attachment.want.Spec, hooks, l.attachment.want.Plan); err != nil {
		return nil, nil, err
	}

	o := l.attachment.want.Load
	o.Fresh = slices.Clone(o.Fresh)
	o.Collection.MapReplacements = map[string]*ebpf.Map{}
	maps.Copy(o.Collection.MapReplacements, l.attachment.want.Load.Collection.MapReplacements)

	var linked strings.Builder // the key in Host.overdue
	for _, st := range states {
		if st.result().linked() {
			opened, err := st.entry.openMaps()
			if err != nil {
				return nil, nil, err
			}
			defer closeAll(opened)
			fmt.Fprintln(&linked, st.Name, st.changed())
			replaceMaps(&o, plan, st.result(), opened)
		}
	}

	o.Loader = func(spec *ebpf.CollectionSpec, options ebpf.CollectionOptions) (*ebpf.Collection, error) {
		return l.verify(ctx, spec, options, linked.String())
	}
	g, err = l.attachment.kernel.Load(plan, o)
	return plan, g, err
}

// replaceMaps makes the hooks of an object use the maps of its entry. Its other maps are new in each generation.
func replaceMaps(options *attach.LoadOptions, plan *datapath.Plan, r *prepareResult, opened map[string]*ebpf.Map) {
	for _, h := range r.hooks() {
		for name, merged := range plan.Maps(h.Entrypoint, h.Owner, h.Name) {
			if opened[name] != nil {
				options.Collection.MapReplacements[merged] = opened[name]
			} else if !slices.Contains(h.SharedMaps, name) {
				options.Fresh = append(options.Fresh, merged)
			}
		}
	}
}

// verify loads a collection. A load with linked code has a deadline. The verifier cannot be stopped,
// so a late load continues with clones of the maps until the kernel's limit of instructions ends it.
// Until then, the same linked code is not loaded again.
func (l *load) verify(ctx context.Context, spec *ebpf.CollectionSpec,
	o ebpf.CollectionOptions, linked string,
) (_ *ebpf.Collection, err error) {
	host, loader := l.attachment.host, l.attachment.want.Load.Loader
	timeout := fmt.Errorf("%w after %v in the verifier", errTimeout, host.opts.Limits.Verifier)
	if _, running := host.overdue.Load(linked); running {
		return nil, timeout
	}

	if o.MapReplacements, err = cloneAll(o.MapReplacements); err != nil {
		return nil, err
	}
	var late <-chan time.Time
	if linked != "" {
		late = time.After(host.opts.Limits.Verifier)
	}

	loaded, failed := make(chan *ebpf.Collection), make(chan error, 1)
	returned := make(chan struct{})
	defer close(returned)

	host.loads.Add(1)
	host.running.Go(func() {
		defer func() {
			<-returned
			host.overdue.CompareAndDelete(linked, returned)
		}()

		c, err := loadCollection(loader, spec, o)
		if err != nil {
			failed <- err
			return
		}

		select {
		case loaded <- c:
		case <-returned:
			c.Close()
		}
	})

	select {
	case c := <-loaded:
		return c, nil
	case err := <-failed:
		return nil, err
	case <-late:
		host.overdue.Store(linked, returned)
		return nil, timeout
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// loadCollection calls the loader, and adds bindingMap to its result. It closes the map replacements that the loader
// does not keep.
func loadCollection(loader func(*ebpf.CollectionSpec, ebpf.CollectionOptions) (*ebpf.Collection, error),
	spec *ebpf.CollectionSpec, o ebpf.CollectionOptions,
) (c *ebpf.Collection, err error) {
	defer recoverPanic(&err)
	clones := maps.Clone(o.MapReplacements)
	defer closeAll(clones)

	if loader == nil {
		loader = ebpf.NewCollectionWithOptions
	}
	if c, err = loader(spec, o); err != nil {
		return nil, err
	}
	maps.DeleteFunc(clones, func(name string, m *ebpf.Map) bool { return c.Maps[name] == m })

	if c.Maps == nil {
		c.Maps = map[string]*ebpf.Map{}
	}
	if c.Maps[bindingMap], err = newBinding(); err != nil {
		c.Close()
	}
	return c, err
}

// bindingMap has the IDs of a generation's entries as its keys. It is pinned with the generation, so both
// change in one step.
const bindingMap = "dp_extensions"

func newBinding() (*ebpf.Map, error) {
	const uuidSize, noPrealloc = 36, 1
	return ebpf.NewMap(&ebpf.MapSpec{
		Name: bindingMap, Type: ebpf.Hash, KeySize: uuidSize, ValueSize: 1, MaxEntries: 512, Flags: noPrealloc,
	})
}

func boundEntries(m *ebpf.Map) (ids []string, err error) {
	var id, value []byte
	all := m.Iterate()
	for all.Next(&id, &value) {
		ids = append(ids, string(id))
	}
	return ids, all.Err()
}

// bindEntries updates a generation's bindingMap to list exactly the entries of this load.
func (l *load) bindEntries(m *ebpf.Map) error {
	surplus, err := boundEntries(m)
	for _, st := range l.where(func(st *loadState) bool { return st.entry != nil }) {
		err = errors.Join(err, m.Put(st.entry.id, uint8(0)))
		surplus = slices.DeleteFunc(surplus, func(id string) bool { return id == st.entry.id })
	}

	for _, id := range surplus {
		err = errors.Join(err, m.Delete(id))
	}
	return err
}

// blame finds the extensions that made a build fail. It returns the error itself if the fault is the host's.
func (l *load) blame(ctx context.Context, hooked []*loadState, err error) error {
	var cycle *datapath.CycleError
	if errors.As(err, &cycle) {
		inCycle := l.where(func(st *loadState) bool {
			return slices.ContainsFunc(st.result().hooks(), func(h datapath.Hook) bool {
				return slices.Contains(cycle.Hooks, h.ID())
			})
		})
		lowestPriority(inCycle).yield(cycle)
		return errAgain
	}

	// The fault is the host's if the collection doesn't load even without the extensions' hooks.
	if len(hooked) == 0 || l.tryBuild(ctx) != nil {
		return err
	}

	// A timeout or a lack of memory may be temporary, so it must not remove running hooks.
	suspects := slices.DeleteFunc(slices.Clone(hooked), func(st *loadState) bool {
		return !st.changed() && !isRefusal(err)
	})
	if len(suspects) == 0 {
		return err
	}
	if len(hooked) == 1 {
		hooked[0].fail(err)
		return errAgain
	}

	found := false
	for _, st := range suspects {
		if alone := l.tryBuild(ctx, st); alone != nil && (st.changed() || isRefusal(alone)) {
			st.fail(alone)
			found = true
		}
	}
	if !found {
		st, reason := l.findConflict(ctx, hooked, suspects, err)
		st.yield(fmt.Errorf("its hooks do not load together with the others: %w", reason))
	}
	return errAgain
}

// findConflict returns the suspect with the highest priority that does not load together with those above it, and the
// reason. The suspect with the lowest priority may not be a part of the conflict.
func (l *load) findConflict(ctx context.Context, hooked, suspects []*loadState, err error) (*loadState, error) {
	found := lowestPriority(suspects)
	for len(suspects) > 1 && len(hooked) > 2 { // each suspect loads alone
		same := func(st *loadState) bool { return st == found }
		hooked = slices.DeleteFunc(slices.Clone(hooked), same)
		suspects = slices.DeleteFunc(slices.Clone(suspects), same)

		next := lowestPriority(suspects)
		errWithout := l.tryBuild(ctx, hooked...)
		if errWithout == nil || (!next.changed() && !isRefusal(errWithout)) {
			break
		}
		found, err = next, errWithout
	}
	return found, err
}

// isRefusal reports whether err rejects a hook's code, as opposed to a failure that may be temporary.
func isRefusal(err error) bool { return errors.As(err, new(*datapath.HookError)) }

// tryBuild tests whether the collection loads with the hooks of just these extensions.
func (l *load) tryBuild(ctx context.Context, states ...*loadState) error {
	_, g, err := l.build(ctx, states)
	if err != nil {
		return err
	}
	return g.Discard()
}

// lowestPriority returns the extension that yields in a conflict: an optional one before a required one, then one
// whose hooks do not run yet, then the last by name.
func lowestPriority(states []*loadState) *loadState {
	for _, yields := range []func(*loadState) bool{
		func(st *loadState) bool { return !st.required() && st.changed() },
		func(st *loadState) bool { return !st.required() },
		(*loadState).changed,
	} {
		for _, st := range slices.Backward(states) {
			if yields(st) {
				return st
			}
		}
	}
	return states[len(states)-1]
}
