package attach

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/datapath/internal/mapstate"
)

// A shared map is pinned by name or given in MapReplacements. Other programs may use it, so it comes from the loader,
// which compares only its type and sizes.

// pinPath returns the path from which the loader opens a map, or "".
func (o LoadOptions) pinPath(key string, m *ebpf.MapSpec) string {
	if m.Pinning != ebpf.PinByName || o.Collection.Maps.PinPath == "" || o.Collection.MapReplacements[key] != nil {
		return ""
	}
	return filepath.Join(o.Collection.Maps.PinPath, m.Name)
}

// missingPins returns the paths at which the loader would create maps, by their keys in the collection.
func (o LoadOptions) missingPins(spec *ebpf.CollectionSpec) map[string]string {
	missing := map[string]string{}
	for key, m := range spec.Maps {
		path := o.pinPath(key, m)
		if path == "" {
			continue
		}
		if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
			missing[key] = path
		}
	}
	return missing
}

// lostPins returns the missing pins whose maps come from the generation, which may be nil. That goes for an orphan, and
// for a map that had no pin by name. For the others, see repin.
func (g *Generation) lostPins(missing map[string]string) map[string]string {
	lost := map[string]string{}
	for key, path := range missing {
		if g != nil && (g.orphaned() || g.manifest.Maps[key].Unpinned) {
			lost[key] = path
		}
	}
	return lost
}

// repin restores the missing pins by name of the generation's maps, and returns options that copy the resized ones. It
// skips a map that is fresh or that the load would refuse, so the loader creates a new one. g may be nil.
func (g *Generation) repin(spec *ebpf.CollectionSpec, next manifest, o LoadOptions) (LoadOptions, error) {
	if g == nil || g.orphaned() {
		return o, nil
	}

	migrate := map[string]func(from, to *ebpf.Map) error{}
	for key, path := range o.missingPins(spec) {
		if stored, exists := g.manifest.Maps[key]; !exists || stored.Unpinned || slices.Contains(o.Fresh, key) {
			continue
		}

		old, err := g.openOld(key)
		if err != nil {
			return o, err
		}
		if canInherit(old, spec.Maps[key], *next.Maps[key].Definition, o.Migrate[key] != nil) {
			migrate[key] = nil
			err = restorePins(map[string]string{key: path}, map[string]*ebpf.Map{key: old.Map})
		}
		_ = old.Map.Close()
		if err != nil {
			return o, err
		}
	}

	maps.Copy(migrate, o.Migrate)
	o.Migrate = migrate
	return o, nil
}

// canInherit reports whether carryPinned would keep, copy or convert a map.
func canInherit(old mapstate.Old, spec *ebpf.MapSpec, next mapstate.Definition, converted bool) bool {
	conflicts := old.CheckConflict(spec, next) != nil
	if conflicts || mapstate.Compatible(spec, old.Map) != nil {
		return !isRefMap(spec) && (converted || !conflicts)
	}
	return mapstate.CheckTimers(old.Definition, next, func(string) bool { return true }) == nil
}

// followPins adds to the old keys of each object those of the hooks' maps that gain or lose a pin by name. Such a map
// has no prefix while it is pinned, and so moves between the hook's object and the instrumented one.
func (data *inheritedData) followPins(oldKeys map[*object]map[string]string, old, objects []*object,
	next manifest, missingPins map[string]string,
) {
	before := data.from.manifest
	passedOn := map[string]bool{}
	for _, to := range objects {
		for name := range to.keys {
			passedOn[oldKeys[to][name]] = true
		}
	}

	for _, to := range objects {
		for name, key := range to.keys {
			if oldKeys[to][name] != "" {
				continue
			}

			isSource := func(from *object) bool {
				oldKey, exists := from.keys[name]
				moved := (from.prefix == "") != (to.prefix == "")
				return exists && moved && !passedOn[oldKey] && before.usersOf(oldKey).shares(next.usersOf(key), sameName)
			}
			i := slices.IndexFunc(old, isSource)
			if i < 0 {
				continue
			}

			if oldKeys[to] == nil {
				oldKeys[to] = map[string]string{}
			}
			oldKeys[to][name] = old[i].keys[name]
			passedOn[old[i].keys[name]] = true
			if path := missingPins[key]; path != "" {
				data.lostPins[key] = path
			}
		}
	}
}

// usersOf returns the hooks that use a map, as an object without maps.
func (m manifest) usersOf(key string) *object {
	users := &object{}
	for _, i := range m.Maps[key].Users {
		users.hooks = append(users.hooks, m.Hooks[i])
	}
	return users
}

// restorePins pins maps at those of their paths that are missing.
func restorePins(paths map[string]string, all map[string]*ebpf.Map) error {
	for key, path := range paths {
		m := all[key]
		if m == nil {
			continue // the loader has created and pinned it, or omitted it
		}
		if err := except(bpf.Pin(m, path), fs.ErrExist); err != nil {
			return fmt.Errorf("restore the pin of map %q: %w", key, err)
		}
	}
	return nil
}

// checkShared refuses the shared maps that the collection would misread. It runs before the loader, which writes the
// initial contents to a pinned map.
func (data *inheritedData) checkShared(spec *ebpf.CollectionSpec, next manifest, o LoadOptions) error {
	var errs []error
	for _, key := range slices.Sorted(maps.Keys(spec.Maps)) {
		if path := o.pinPath(key, spec.Maps[key]); path != "" {
			errs = append(errs, data.carryPinned(spec, next, key, path, o))
		}

		if m := o.Collection.MapReplacements[key]; m != nil {
			if err := data.checkLayout(m, spec.Maps[key], *next.Maps[key].Definition); err != nil {
				errs = append(errs, fmt.Errorf("use map %q of MapReplacements: %w: pass a new map with the converted entries",
					key, err))
			}
		}
	}
	return errors.Join(errs...)
}

// carryPinned checks the map at a pin. If it doesn't fit and the caller migrates it, the generation gets a new map,
// which takes over the pin at the activation.
func (data *inheritedData) carryPinned(spec *ebpf.CollectionSpec, next manifest,
	key, path string, o LoadOptions,
) error {
	m, err := bpf.OpenMap(path)
	if err != nil {
		return nil //nolint:nilerr // the loader creates the map, or reports the error
	}

	stored := next.Maps[key]
	misread := data.checkLayout(m, spec.Maps[key], *stored.Definition)
	misfit := cmp.Or(misread, mapstate.Compatible(spec.Maps[key], m))
	if _, named := o.Migrate[key]; misfit == nil || !named || isRefMap(spec.Maps[key]) {
		_ = m.Close()
		switch {
		case misfit == nil, misread == nil && o.Loader != nil: // the caller's loader may adapt the sizes
			return nil
		case isRefMap(spec.Maps[key]):
			return fmt.Errorf("keep map %q at %s: %w: remove its pin", key, path, misfit)
		}
		return fmt.Errorf("keep map %q at %s: %w: list it in LoadOptions.Migrate, where nil copies a resized map "+
			"and discards any other, or remove its pin", key, path, misfit)
	}

	old := mapstate.Old{Map: m, Definition: mapstate.Observe(m)}
	if d := data.from.definitionOf(bpf.MapID(m)); d != nil {
		old.Definition = *d
	}
	old.Contents = stored.Definition.Contents // other initial contents are no reason to replace a pinned map
	stored.Pin, stored.Replaces = path, bpf.MapID(m)
	next.Maps[key] = stored

	return data.carry(map[string]mapstate.Old{key: old}, mapstate.Next{
		Spec: spec, Keys: map[string]string{key: key}, Migrates: func(string) bool { return true },
	})
}

// checkLayout compares a shared map with its definition in the predecessor, or else with the types in the kernel.
func (data *inheritedData) checkLayout(m *ebpf.Map, spec *ebpf.MapSpec, next mapstate.Definition) error {
	if d := data.from.definitionOf(bpf.MapID(m)); d != nil {
		return mapstate.CheckLayout(*d, next)
	}
	return mapstate.CheckFields(m, spec)
}

// definitionOf returns the stored definition of one of the generation's maps, or nil. g may be nil.
func (g *Generation) definitionOf(id ebpf.MapID) *mapstate.Definition {
	if g == nil {
		return nil
	}
	if key := g.manifest.mapKey(id); key != "" {
		return g.manifest.Maps[key].Definition
	}
	return nil
}

// movePins gives the generation's maps the pins by name that a migration has moved: its own, or in a rollback that of
// the other generation. Either may be nil.
func (g *Generation) movePins(other *Generation) error {
	if g == nil {
		return nil
	}

	var errs []error
	for key, stored := range g.manifest.Maps {
		if stored.Pin != "" {
			errs = append(errs, g.takePin(key, stored.Pin, stored.Replaces))
		}
	}

	if other != nil {
		for _, stored := range other.manifest.Maps {
			if key := g.manifest.mapKey(stored.Replaces); key != "" {
				errs = append(errs, g.takePin(key, stored.Pin, stored.ID))
			}
		}
	}
	return errors.Join(errs...)
}

// takePin atomically puts a map at a pin, provided that the expected map is there.
func (g *Generation) takePin(key, path string, expected ebpf.MapID) error {
	if bpf.PinnedMapID(path) != expected {
		return nil
	}

	m, err := g.openMap(key)
	if err != nil {
		return err
	}
	defer func() { _ = m.Close() }()

	next := fmt.Sprint(path, "-", bpf.MapID(m))
	if err = except(bpf.Pin(m, next), fs.ErrExist); err == nil {
		err = os.Rename(next, path)
	}
	if err != nil {
		return fmt.Errorf("replace the pin of map %q: %w", key, err)
	}
	return nil
}

// forgetPins makes a loader's handles forget their pins, which their Pin method would move.
func forgetPins(c *ebpf.Collection) error {
	return errors.Join(forgetPinsOf(c.Maps), forgetPinsOf(c.Programs))
}

// handle is a pointer to a map or a program.
type handle[T any] interface {
	*T
	IsPinned() bool
	Clone() (*T, error)
	Close() error
}

func forgetPinsOf[T any, H handle[T]](handles map[string]H) error {
	for name, h := range handles {
		if !h.IsPinned() {
			continue
		}

		clone, err := h.Clone()
		if err != nil {
			return fmt.Errorf("open %q: %w", name, err)
		}
		*h, *clone = *clone, *h // in place, because the loader may have kept the pointer
		_ = H(clone).Close()
	}
	return nil
}
