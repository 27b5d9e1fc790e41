package extension

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/mapstate"
	"github.com/cnikit/cnikit/internal/advice"
)

// The entries of a linked object share one set of maps. A version that defines its maps differently gets a new set from
// the current one, by the rule of package mapstate. That set becomes current when a generation with it is active, so a
// version that is refused does not change anything.

// succession is the origin of a set. It lasts until the previous set is out of use, because the hooks of the previous
// version go on writing to the maps that were copied.
type succession struct {
	from int // the previous set, or noSet

	mu       sync.Mutex
	handover *mapstate.Handover // nil at the end
	active   bool
}

const noSet = -1

// with calls fn unless the succession has ended. It may be nil.
func (s *succession) with(fn func() error) error {
	if s == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.handover == nil {
		return nil
	}
	return fn()
}

// prepare brings a set that is not active yet up to date, and returns clones of the maps to migrate.
func (s *succession) prepare() (previous map[string]*ebpf.Map, err error) {
	err = s.with(func() (err error) {
		if !s.active {
			if err = s.handover.CatchUp(); err == nil {
				previous, err = cloneAll(s.handover.Previous)
			}
		}
		return err
	})
	return previous, err
}

// activate follows the activation of a generation with the set.
func (s *succession) activate() error {
	return s.with(func() error {
		if s.active {
			return nil
		}
		s.active = true
		return s.handover.CatchUp()
	})
}

func (s *succession) end() error {
	return s.with(func() (err error) {
		if s.active {
			err = s.handover.CatchUp()
		}
		s.handover.Close()
		s.handover = nil
		return err
	})
}

// ensure returns the entry of an offer without slots, for the session that sent the offer.
func (c *cache) ensure(o *offer, s *session) (*entry, error) {
	c.creating.Lock()
	defer c.creating.Unlock()
	if !o.linked() {
		if e := c.findFor(o, nil, nil); e != nil {
			return e, nil
		}
		return c.add(o, func(*entry) error { return nil })
	}
	object, err := o.object()
	if err != nil {
		return nil, err
	}
	sources := c.sources(o.Owner)
	defer c.release(sources...)
	from := noSet
	if len(sources) > 0 {
		from = sources[0].Set
	}
	sibling := c.find(func(e *entry) bool {
		return e.Offer.Owner == o.Owner && e.Offer.schema() == object.schema &&
			(e.Set == from || e.origin != nil && e.origin.from == from || s != nil && e.answered.Load() == s)
	})
	if sibling == nil {
		return c.add(o, func(e *entry) error { return c.succeed(e, o, sources, from) })
	}
	defer c.release(sibling)
	if e := c.find(func(e *entry) bool { return e.Offer.Key == o.Key && e.Set == sibling.Set }); e != nil {
		return e, nil
	}
	return c.add(o, func(e *entry) error {
		opened := map[string]*ebpf.Map{}
		defer closeAll(opened)
		c.mu.Lock()
		e.Set, e.origin = sibling.Set, sibling.origin
		c.mu.Unlock()
		if err := sibling.openMaps(opened); err != nil {
			return err
		}
		return e.pinMaps(object, opened)
	})
}

// sources returns the current entry of an owner, and then those that still run, for release.
func (c *cache) sources(owner string) (found []*entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	current := c.current[owner]
	if current == nil {
		return nil
	}
	for _, e := range c.entries {
		if e.Offer.linked() && e.Offer.Owner == owner && e.Set < current.Set && e.users > 0 && e.attached {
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

// succeed gives an entry a new set.
func (c *cache) succeed(e *entry, o *offer, sources []*entry, from int) error {
	object, _ := o.object()
	old, err := openOld(sources)
	if err != nil {
		return err
	}
	h, err := object.carry(old, func(name string) bool { return slices.Contains(o.response.Migrates, name) })
	if err != nil {
		return err
	}
	c.mu.Lock()
	e.Set, e.origin = e.Number, &succession{from: from, handover: h}
	c.successions = append(c.successions, e.origin)
	c.mu.Unlock()
	return e.pinMaps(object, h.Maps)
}

// openOld returns the maps of the first entry. Further entries add the maps that only they have.
func openOld(sources []*entry) (map[string]mapstate.Old, error) {
	old := map[string]mapstate.Old{}
	for i, e := range sources {
		opened := map[string]*ebpf.Map{}
		err := e.openMaps(opened)
		for name, m := range opened {
			if object, _ := e.Offer.parsed(); err == nil && old[name].Map == nil && (i == 0 || !strings.HasPrefix(name, ".")) {
				old[name] = mapstate.Old{Map: m, Definition: object.definitions[name]}
				delete(opened, name)
			}
		}
		closeAll(opened)
		if err != nil {
			mapstate.Close(old)
			return nil, fmt.Errorf("open the maps of the previous version: %w", err)
		}
	}
	return old, nil
}

// carry returns all maps of an object, with the data of the old ones.
func (o *object) carry(old map[string]mapstate.Old, migrates func(string) bool) (*mapstate.Handover, error) {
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
		if err := pin(m, e.mapPin(o.state[name])); err != nil {
			return err
		}
	}
	return nil
}

// openMaps adds the maps of a linked entry to opened.
func (e *entry) openMaps(opened map[string]*ebpf.Map) error {
	object, err := e.Offer.parsed()
	if err == nil {
		_, err = e.pins.restore()
	}
	if err != nil {
		return err
	}
	for name, digest := range object.state {
		m, err := ebpf.LoadPinnedMap(e.mapPin(digest), nil)
		if err != nil {
			return fmt.Errorf("open map %q: %w", name, err)
		}
		opened[name] = m
	}
	return nil
}

// settle ends the successions whose previous sets are out of use, and those whose entries are gone.
func (c *cache) settle() (err error) {
	c.mu.Lock()
	entries := slices.Collect(maps.Values(c.entries))
	var ended []*succession
	c.successions = slices.DeleteFunc(c.successions, func(s *succession) bool {
		members := slices.DeleteFunc(slices.Clone(entries), func(e *entry) bool { return e.origin != s })
		over := len(members) == 0 || slices.ContainsFunc(members, func(e *entry) bool { return e.attached }) &&
			!slices.ContainsFunc(entries, func(e *entry) bool { return e.Offer.linked() && e.Set == s.from && e.users > 0 })
		if over {
			ended = append(ended, s)
		}
		return over
	})
	c.mu.Unlock()
	for _, s := range ended {
		err = errors.Join(err, s.end())
	}
	return err
}
