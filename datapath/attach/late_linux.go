package attach

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/datapath/internal/mapstate"
)

// An orphan can be found only at its point, and Load doesn't know the points. Activate and Add do, but by then the
// caller has handles of the new maps, and may have filled them. So they prepare the maps that ApplyWith would have
// loaded, and copy these into the new ones. If that is impossible, they fail, and the next Load starts from the orphan.

// lateHeir has what a generation needs to inherit from an orphan after its load.
type lateHeir struct {
	spec       *ebpf.CollectionSpec
	options    LoadOptions
	newPins    map[string]string // the pins by name that the loader has created, by their keys in the collection
	source     string            // the identity of the orphan that the load has inherited from, or ""
	pinnedOnly bool              // that is the orphan at hand, so only the maps that are pinned by name are left
}

// startPeriod is how long after the attachment's first point Add still copies an orphan's data, because a caller adds
// its points in any order. Later, the copy could bring back entries that were deleted meanwhile, so install refuses.
const startPeriod = time.Minute

// hasPoints reports whether the generation, which may be nil, has hook points.
func (g *Generation) hasPoints() bool { return g != nil && len(g.records) > 0 }

// newLateHeir returns nil if the attachment already has points.
func (g *Generation) newLateHeir(spec *ebpf.CollectionSpec, o LoadOptions, missingPins map[string]string) *lateHeir {
	if g.attachment.find(Active).hasPoints() {
		return nil
	}

	// The heir may last as long as the generation, so it keeps the code only to compare the callbacks of timers.
	heir := &lateHeir{spec: &ebpf.CollectionSpec{Maps: spec.Maps, Variables: spec.Variables, ByteOrder: spec.ByteOrder}}
	for _, stored := range g.manifest.Maps {
		if stored.Definition != nil && stored.Definition.Callbacks != "" {
			heir.spec.Programs = spec.Programs
		}
	}

	heir.options = o
	heir.options.Loader = nil
	if from := g.inherited.from; from.orphaned() {
		heir.source = from.identity()
	} else {
		heir.newPins = missingPins
	}
	return heir
}

// replaceOrphans calls attach, which switches the wanted points to the generation. If the attachment is just starting
// and an orphan runs at one of them, it copies the orphan's data both before and after that.
func (g *Generation) replaceOrphans(wanted records, attach func() error) error {
	isFirst := !g.attachment.find(Active).hasPoints()
	if isFirst {
		g.started = time.Now()
	}

	isStarting := g.heir != nil && time.Since(g.started) < startPeriod
	if !isFirst && !isStarting {
		return attach()
	}

	orphan := g.attachment.orphanAmong(wanted)
	switch {
	case orphan == nil || g.inheritedOrphan() != "":
		return attach()
	case g.heir != nil:
		return g.replaceOrphan(orphan, attach)
	case g.wouldLose(orphan):
		return errors.New("programs whose pins were lost still run, and this generation cannot get their data: " +
			"apply the plan again first")
	}
	return attach()
}

func (g *Generation) replaceOrphan(orphan *Generation, attach func() error) error {
	g.heir.pinnedOnly = g.heir.source == orphan.identity()
	loaded, err := g.openMaps() // the caller may have closed the collection
	if err != nil {
		return err
	}
	defer loaded.Close()

	data := newInheritedData(orphan, g.vacantPins(orphan, loaded.Maps))
	defer data.close()
	if err := g.inheritLate(data, loaded.Maps); err != nil {
		return g.refuseOrphan(orphan, err)
	}

	// An earlier refusal may have removed the new pins.
	if err := restorePins(g.heir.newPins, loaded.Maps); err != nil {
		return err
	}
	if err := g.setInheritedOrphan(orphan.identity()); err != nil {
		return err
	}
	if err := attach(); err != nil {
		return errors.Join(err, g.setInheritedOrphan("")) // the orphan goes on writing, so the next attempt copies again
	}

	_ = data.catchUp(g) // best effort, as in any activation
	g.heir = nil
	return nil
}

// vacantPins returns the pins by name that lead to a new map instead of the orphan's. The generation's own load may
// have created such a map, or an earlier one, or another attachment's. A filled one that others use is theirs.
func (g *Generation) vacantPins(orphan *Generation, loaded map[string]*ebpf.Map) map[string]string {
	vacant := map[string]string{}
	for key, m := range g.heir.spec.Maps {
		stored, path := g.manifest.Maps[key], g.heir.options.pinPath(key, m)
		if path == "" || stored.Definition == nil || orphan.manifest.mapKey(stored.ID) != "" {
			continue
		}

		isNew := g.heir.newPins[key] != "" || mapstate.Untouched(loaded[key], *stored.Definition)
		if isNew || !g.attachment.othersUse(stored.ID) {
			vacant[key] = path
		}
	}
	return vacant
}

// othersUse reports whether a program that is not the attachment's uses a map. It reads all programs in the kernel.
func (a *Attachment) othersUse(m ebpf.MapID) bool {
	for id, err := ebpf.ProgramGetNextID(0); err == nil; id, err = ebpf.ProgramGetNextID(id) {
		if slices.Contains(mapsOf(id), m) {
			if owner, _ := manifestOf(id); owner.Dir != a.dir {
				return true
			}
		}
	}
	return false
}

// inheritLate takes the steps of a load, and copies the resulting maps into the generation's.
func (g *Generation) inheritLate(data *inheritedData, loaded map[string]*ebpf.Map) error {
	spec, o := g.heir.prepare(g.manifest, loaded)
	if err := data.carryObjects(spec, g.manifest, o); err != nil {
		return err
	}
	if err := data.migrate(o); err != nil {
		return err
	}

	for key, t := range data.refMaps { // copyTo handles these, even those that a load would have shared
		delete(data.maps, key)
		delete(data.kept, key)
		if err := t.spareWrites(loaded[key], g.manifest.Maps[key], data.from.manifest); err != nil {
			return fmt.Errorf("read map %q: %w", key, err)
		}
	}

	maps.DeleteFunc(data.maps, func(key string, m *ebpf.Map) bool { return bpf.MapID(m) == g.manifest.Maps[key].ID })
	merged, err := mapstate.Merge(g.heir.spec, data.maps, loaded)
	if err != nil {
		return err
	}
	data.handovers = append(data.handovers, merged)

	if !g.heir.pinnedOnly {
		if err := data.carryMasks(g.manifest, loaded, o); err != nil {
			return err
		}
	}
	return data.catchUp(g)
}

// prepare returns the collection and the options for inheritLate. A map that the caller has filled needs no migration.
func (heir *lateHeir) prepare(m manifest, loaded map[string]*ebpf.Map) (*ebpf.CollectionSpec, LoadOptions) {
	spec, o := *heir.spec, heir.options
	spec.Maps = map[string]*ebpf.MapSpec{}
	o.Fresh = slices.Clone(o.Fresh)
	o.Migrate = map[string]func(from, to *ebpf.Map) error{}

	for key, original := range heir.spec.Maps {
		spec.Maps[key] = original.Copy() // keepRefMaps changes it
		d := m.Maps[key].Definition
		switch isInherited := heir.pinnedOnly && original.Pinning == ebpf.PinNone; {
		case d == nil || isInherited || mapstate.Transient(original.Type):
			o.Fresh = append(o.Fresh, key)
		case !heir.pinnedOnly && !isRefMap(original) && mapstate.Written(loaded[key], *d):
			o.Migrate[key] = nil
		}
	}

	maps.Copy(o.Migrate, heir.options.Migrate)
	return &spec, o
}

// refuseOrphan leads the next load to an orphan whose data the generation cannot get, even in another process.
func (g *Generation) refuseOrphan(orphan *Generation, reason error) error {
	a := g.attachment
	advice := "call Load again, which starts with them"
	if a.find(Active) != nil {
		advice = "detach the attachment, remove any pins by name of the new maps, and apply the plan with this point"
	} else if g.heir.pinnedOnly {
		advice = "remove the pins by name of the new maps, and load the plan again"
	}
	errs := []error{
		fmt.Errorf("programs whose pins were lost still run, and their maps cannot be copied (%w): %s", reason, advice),
	}

	if a.find(Active) == nil {
		for _, path := range g.heir.newPins {
			errs = append(errs, except(os.Remove(path), fs.ErrNotExist)) // it would hide the orphan's map
		}
		errs = append(errs, a.forgetOrphan(), os.Symlink(fmt.Sprint(orphan.orphanID), filepath.Join(a.dir, orphanFile)))
	}
	return errors.Join(errs...)
}

// refusedOrphan returns the orphan that refuseOrphan has noted, or nil.
func (a *Attachment) refusedOrphan() *Generation {
	text, _ := os.Readlink(filepath.Join(a.dir, orphanFile))
	id, err := strconv.ParseUint(text, 10, 32)
	if err != nil {
		return nil
	}
	return a.orphanOf(ebpf.ProgramID(id))
}

func (a *Attachment) forgetOrphan() error {
	return except(os.Remove(filepath.Join(a.dir, orphanFile)), fs.ErrNotExist)
}
