package attach

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
)

// Load loads a plan as a new generation and pins it. Hook points do not change. If the verifier refuses a hook,
// the error contains a [*datapath.HookError].
//
// The generation uses the maps of the active generation that have the same names, with their data.
// These maps are new: PROG_ARRAYs, constants, maps and sections of variables whose initial contents or layout have
// changed, and the counters if the hooks have changed. Maps that are pinned by name are left to the loader.
func (a *Attachment) Load(plan *datapath.Plan, o LoadOptions) (g *Generation, err error) {
	err = a.do("load generation of", func() error {
		g, err = a.load(plan, o)
		return err
	})
	return g, err
}

func (a *Attachment) load(plan *datapath.Plan, o LoadOptions) (*Generation, error) {
	if plan == nil {
		return nil, errors.New("the plan is nil: pass the result of datapath.NewPlan")
	}
	spec := plan.Build()
	if err := o.check(spec); err != nil {
		return nil, err
	}
	contents := initialContents(spec, plan.Hooks())
	carried := &ebpf.Collection{Maps: map[string]*ebpf.Map{}}
	defer carried.Close()
	if err := a.find(Active).carry(carried.Maps, spec, contents, o); err != nil {
		return nil, err
	}
	collection, err := o.load(spec, carried.Maps)
	if err != nil {
		return nil, explain(plan, err)
	}
	for name, m := range collection.Maps {
		if carried.Maps[name] == m {
			delete(carried.Maps, name) // the loader did not clone it
		}
	}
	a.last++
	g := &Generation{Number: a.last, Collection: collection, a: a, state: Loaded, records: records{}}
	if g.manifest, err = describe(plan, spec, collection, contents); err == nil {
		err = os.Mkdir(g.path(), 0o700)
	}
	if err != nil {
		collection.Close()
		return nil, err
	}
	a.generations = append(a.generations, g)
	if err := g.write(); err != nil {
		return nil, errors.Join(err, g.remove())
	}
	return g, nil
}

// explain adds the hook at fault to an error of the loader, and the capability that makes the verifier less strict.
func explain(plan *datapath.Plan, err error) error {
	if blamed := plan.Blame(err); blamed != nil {
		err = fmt.Errorf("%w: %w", blamed, err)
	}
	if errors.As(err, new(*ebpf.VerifierError)) && lacksPerfmon() {
		return fmt.Errorf("%w; the process lacks CAP_PERFMON, which exit handlers and some uses of pointers need", err)
	}
	return err
}

// lacksPerfmon reports whether the thread has neither CAP_PERFMON nor CAP_SYS_ADMIN, which includes it.
func lacksPerfmon() bool {
	var sets [2]unix.CapUserData
	err := unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &sets[0])
	effective := uint64(sets[1].Effective)<<32 | uint64(sets[0].Effective)
	return err == nil && effective&(1<<unix.CAP_PERFMON|1<<unix.CAP_SYS_ADMIN) == 0
}

func (o LoadOptions) check(spec *ebpf.CollectionSpec) error {
	for _, name := range o.Fresh {
		if spec.Maps[name] == nil {
			return fmt.Errorf("the collection has no map %q, which is in Fresh: name one of %v",
				name, slices.Sorted(maps.Keys(spec.Maps)))
		}
	}
	for name, m := range spec.Maps {
		if m.Type == ebpf.ProgramArray && len(m.Contents) > 0 &&
			(m.Pinning == ebpf.PinByName || o.Collection.MapReplacements[name] != nil) {
			return fmt.Errorf("the PROG_ARRAY %q is shared, so its initial programs would run before the activation: "+
				"attach them to TailCall points, or do not share the array", name)
		}
	}
	return nil
}

func (o LoadOptions) load(spec *ebpf.CollectionSpec, carried map[string]*ebpf.Map) (*ebpf.Collection, error) {
	options := o.Collection
	options.MapReplacements = maps.Clone(carried)
	maps.Copy(options.MapReplacements, o.Collection.MapReplacements)
	if o.Loader == nil {
		return ebpf.NewCollectionWithOptions(spec, options)
	}
	collection, err := o.Loader(spec, options)
	if err == nil && collection == nil {
		err = errors.New("the Loader returned neither a collection nor an error")
	}
	return collection, err
}

// carry opens the maps that the next generation keeps.
func (g *Generation) carry(carried map[string]*ebpf.Map, spec *ebpf.CollectionSpec,
	contents map[string]string, o LoadOptions,
) error {
	if g == nil {
		return nil
	}
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(spec.Maps)) {
		stored, ok := g.manifest.Maps[name]
		if !ok || stored.Contents != contents[name] || !holdsState(spec.Maps[name]) || slices.Contains(o.Fresh, name) ||
			o.Collection.MapReplacements[name] != nil {
			continue
		}
		m, err := g.openMap(name)
		if err != nil {
			return err
		}
		if err = compatible(spec.Maps[name], m); err == nil {
			carried[name] = m
			continue
		}
		_ = m.Close()
		if !o.FreshIfIncompatible {
			errs = append(errs, fmt.Errorf("keep map %q: %w: name it in LoadOptions.Fresh to start with a new map", name, err))
		}
	}
	for name := range carried {
		keepInnerMaps(spec.Maps[name], name, carried)
	}
	return errors.Join(errs...)
}

// keepInnerMaps prevents the loader from writing the initial contents into a map of maps that is in use. If one of the
// inner maps is new, the outer map has to be new, too.
func keepInnerMaps(outer *ebpf.MapSpec, name string, carried map[string]*ebpf.Map) {
	if outer.Type != ebpf.ArrayOfMaps && outer.Type != ebpf.HashOfMaps {
		return
	}
	for _, kv := range outer.Contents {
		if inner, _ := kv.Value.(string); carried[inner] == nil {
			_ = carried[name].Close()
			delete(carried, name)
			return
		}
	}
	outer.Contents = nil
}

// holdsState reports whether a map has data that outlives a version of the code.
func holdsState(m *ebpf.MapSpec) bool {
	return m.Type != ebpf.ProgramArray && m.Pinning == ebpf.PinNone && !strings.HasPrefix(m.Name, ".rodata") &&
		!strings.HasPrefix(m.Name, ".kconfig")
}

func compatible(spec *ebpf.MapSpec, m *ebpf.Map) error {
	if strings.HasPrefix(spec.Name, ".") {
		spec = spec.Copy()
		spec.Flags |= m.Flags() & unix.BPF_F_MMAPABLE // the loader adds it to sections of variables
	}
	return spec.Compatible(m)
}

// initialContents returns a digest for each map whose contents or layout the collection defines.
func initialContents(spec *ebpf.CollectionSpec, hooks []datapath.HookInfo) map[string]string {
	texts := map[string][]byte{}
	for _, h := range hooks {
		texts[datapath.CountersMap] = fmt.Appendf(texts[datapath.CountersMap], "%d %q %q %q\n",
			h.Element, h.Entrypoint, h.Owner, h.Name)
	}
	for name, m := range spec.Maps {
		if strings.HasPrefix(m.Name, ".") || name == datapath.CountersMap {
			texts[name] = fmt.Appendln(texts[name], m.ValueSize, m.MaxEntries)
		}
		for _, kv := range m.Contents {
			texts[name] = fmt.Appendf(texts[name], "%x %x\n", kv.Key, kv.Value)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(spec.Variables)) {
		v := spec.Variables[name]
		texts[v.SectionName] = fmt.Appendf(texts[v.SectionName], "%q %d %d %x\n", name, v.Offset, v.Size(), v.Value)
	}
	digests := map[string]string{}
	for name, text := range texts {
		digests[name] = fmt.Sprintf("%.16x", sha256.Sum256(text))
	}
	return digests
}

// describe returns the manifest of a loaded collection. The loader may have added or omitted programs and maps.
func describe(plan *datapath.Plan, spec *ebpf.CollectionSpec,
	c *ebpf.Collection, contents map[string]string,
) (manifest, error) {
	m := manifest{
		Version: manifestVersion, Programs: map[string]storedProgram{}, Maps: map[string]storedMap{}, Hooks: plan.Hooks(),
	}
	for name, p := range c.Programs {
		info, err := p.Info()
		if err != nil {
			return m, fmt.Errorf("read program %q: %w", name, err)
		}
		stored := storedProgram{Type: p.Type()}
		stored.ID, _ = info.ID()
		if s := spec.Programs[name]; s != nil {
			stored.AttachType = s.AttachType
		}
		for _, exit := range plan.ExitHandlers() {
			if exit.Entrypoint == name {
				stored.Handler = exit.Program
			}
			stored.IsHandler = stored.IsHandler || exit.Program == name
		}
		m.Programs[name] = stored
	}
	for name, loaded := range c.Maps {
		m.Maps[name] = storedMap{Contents: contents[name], Type: loaded.Type()}
	}
	for _, s := range plan.Slots() {
		if c.Programs[s.Entrypoint] != nil {
			m.Slots = append(m.Slots, storeSlot(s))
		}
	}
	return m, nil
}

func storeSlot(s datapath.SlotInfo) storedSlot {
	h := s.Hook
	return storedSlot{
		Entrypoint: h.Entrypoint, Hook: h.ID(), Program: s.Entrypoint, Function: s.Function,
		Denies: !slices.Contains(h.Proceed, s.Verdict),
	}
}
