package extension

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/datapath/internal/mapstate"
	"github.com/cnikit/cnikit/internal/advice"
)

// The entries of a linked object share one set of maps. A version that defines its maps differently gets a new set from
// the current one, by the rule of package mapstate. That set becomes current when a generation with it is active, so a
// version that is refused does not change anything.

// mapHandover copies the data of the previous set to a new one. It lasts until the previous set is out of use, because
// the hooks of the previous version go on writing to its maps.
type mapHandover struct {
	from int // the previous set, or noSet

	mu     sync.Mutex
	maps   *mapstate.Handover // nil at the end
	active bool
}

const noSet = -1

// with calls fn under h.mu, unless h is nil or the handover has ended.
func (h *mapHandover) with(fn func() error) error {
	if h == nil {
		return nil
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	if h.maps == nil {
		return nil
	}
	return fn()
}

// prepare brings a set that is not active yet up to date, and returns clones of the maps to migrate.
func (h *mapHandover) prepare() (previous map[string]*ebpf.Map, err error) {
	err = h.with(func() (err error) {
		if !h.active {
			if err = h.maps.CatchUp(); err == nil {
				previous, err = cloneAll(h.maps.Previous)
			}
		}
		return err
	})
	return previous, err
}

// activate copies the latest changes when the first generation with the new set has become active.
func (h *mapHandover) activate() error {
	return h.with(func() error {
		if h.active {
			return nil
		}
		h.active = true
		return h.maps.CatchUp()
	})
}

func (h *mapHandover) end() error {
	return h.with(func() (err error) {
		if h.active {
			err = h.maps.CatchUp()
		}
		h.maps.Close()
		h.maps = nil
		return err
	})
}

// ensureEntry finds or creates the entry for a result without slots. The session s is the one that sent the result.
func (c *cache) ensureEntry(r *prepareResult, s *session) (*entry, error) {
	c.creating.Lock()
	defer c.creating.Unlock()

	if !r.linked() {
		if e := c.findFor(r, nil, nil); e != nil {
			return e, nil
		}
		return c.add(r, func(*entry) error { return nil })
	}

	object, err := r.object()
	if err != nil {
		return nil, err
	}

	sources := c.mapSources(r.Owner)
	defer c.release(sources...)
	from := noSet
	if len(sources) > 0 {
		from = sources[0].Set
	}

	// Look for an entry whose map set this result can share.
	sibling := c.find(func(e *entry) bool {
		if e.Result.Owner != r.Owner || e.Result.schema() != object.schema {
			return false
		}
		if e.Set == from || (e.handover != nil && e.handover.from == from) {
			return true // the current set, or a successor of it
		}
		return s != nil && e.answered.Load() == s
	})
	if sibling == nil {
		return c.add(r, func(e *entry) error { return c.createMapSet(e, r, sources, from) })
	}
	defer c.release(sibling)

	if e := c.find(func(e *entry) bool { return e.Result.Key == r.Key && e.Set == sibling.Set }); e != nil {
		return e, nil
	}
	return c.add(r, func(e *entry) error {
		c.mu.Lock()
		e.Set, e.handover = sibling.Set, sibling.handover
		c.mu.Unlock()

		opened, err := sibling.openMaps()
		if err != nil {
			return err
		}
		defer closeAll(opened)
		return e.pinMaps(object, opened)
	})
}

// mapSources returns the owner's current entry, followed by one entry for each older map set that is still in use,
// newest first. The caller releases them.
func (c *cache) mapSources(owner string) (found []*entry) {
	c.mu.Lock()
	defer c.mu.Unlock()

	current := c.current[owner]
	if current == nil {
		return nil
	}

	for _, e := range c.entries {
		if e.Result.linked() && e.Result.Owner == owner && e.Set < current.Set && e.users > 0 && e.attached {
			found = append(found, e)
		}
	}
	slices.SortFunc(found, func(a, b *entry) int { return b.Set - a.Set })
	found = append([]*entry{current}, slices.CompactFunc(found, func(a, b *entry) bool { return a.Set == b.Set })...)

	for _, e := range found {
		e.users++
	}
	return found
}

// createMapSet gives an entry a new set.
func (c *cache) createMapSet(e *entry, r *prepareResult, sources []*entry, from int) error {
	object, _ := r.object()
	old, err := openOld(sources)
	if err != nil {
		return err
	}
	h, err := object.carryMaps(old, r.response.Migrates)
	if err != nil {
		return err
	}

	c.mu.Lock()
	e.Set, e.handover = e.Number, &mapHandover{from: from, maps: h}
	c.handovers = append(c.handovers, e.handover)
	c.mu.Unlock()
	return e.pinMaps(object, h.Maps)
}

// openOld returns the maps of the first entry. Further entries add the maps that only they have.
func openOld(sources []*entry) (map[string]mapstate.Old, error) {
	old := map[string]mapstate.Old{}
	for i, e := range sources {
		opened, err := e.openMaps()
		if err != nil {
			mapstate.Close(old)
			return nil, fmt.Errorf("open the maps of the previous version: %w", err)
		}

		object, _ := e.Result.parsed()
		for name, m := range opened {
			if old[name].Map == nil && (i == 0 || !strings.HasPrefix(name, ".")) {
				old[name] = mapstate.Old{Map: m, Definition: object.definitions[name]}
			} else {
				_ = m.Close()
			}
		}
	}
	return old, nil
}

// carryMaps returns all maps of an object, with the data of the old ones.
func (o *object) carryMaps(old map[string]mapstate.Old, migrated []string) (*mapstate.Handover, error) {
	migrates := func(name string) bool { return slices.Contains(migrated, name) }
	next := mapstate.Next{Spec: o.spec, Keys: map[string]string{}, Migrates: migrates, Advice: advice.MigrateMap}
	for name := range o.state {
		next.Keys[name] = name
	}

	h, err := mapstate.Carry(old, next)
	if err != nil {
		return nil, err
	}

	for name := range o.state {
		if h.Maps[name] != nil {
			continue
		}
		if h.Maps[name], err = mapstate.NewMap(o.spec, name); err != nil {
			h.Close()
			return nil, err
		}
	}
	return h, nil
}

func (e *entry) pinMaps(o *object, all map[string]*ebpf.Map) error {
	for name, m := range all {
		if err := bpf.Pin(m, e.mapPin(o.state[name])); err != nil {
			return err
		}
	}
	return nil
}

// openMaps opens the maps of a linked entry.
func (e *entry) openMaps() (map[string]*ebpf.Map, error) {
	object, err := e.Result.parsed()
	if err == nil {
		_, err = e.pins.restore()
	}
	if err != nil {
		return nil, err
	}

	opened := map[string]*ebpf.Map{}
	for name, digest := range object.state {
		if opened[name], err = ebpf.LoadPinnedMap(e.mapPin(digest), nil); err != nil {
			closeAll(opened)
			return nil, fmt.Errorf("open map %q: %w", name, err)
		}
	}
	return opened, nil
}

// endHandovers ends the handovers whose previous sets are out of use, and those whose entries are gone.
func (c *cache) endHandovers() (err error) {
	c.mu.Lock()
	entries := slices.Collect(maps.Values(c.entries))
	var ended []*mapHandover
	c.handovers = slices.DeleteFunc(c.handovers, func(h *mapHandover) bool {
		users := slices.DeleteFunc(slices.Clone(entries), func(e *entry) bool { return e.handover != h })
		attached := func(e *entry) bool { return e.attached }
		usesPrevious := func(e *entry) bool { return e.Result.linked() && e.Set == h.from && e.users > 0 }
		over := len(users) == 0 || (slices.ContainsFunc(users, attached) && !slices.ContainsFunc(entries, usesPrevious))
		if over {
			ended = append(ended, h)
		}
		return over
	})
	c.mu.Unlock()

	for _, h := range ended {
		err = errors.Join(err, h.end())
	}
	return err
}
