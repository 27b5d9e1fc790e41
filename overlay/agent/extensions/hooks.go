package extensions

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
)

// A plan names a hook's maps after the hook, and after whichever other hooks a place has. So the agent moves them into
// its own collection as "owner/map", where their names never change, and lets the hooks share them from there.

// prepareHooks adds [Options].Hooks to x.own.
func (x *Host) prepareHooks() error {
	if len(x.opts.Hooks) == 0 {
		return nil
	}

	var collections []*ebpf.CollectionSpec
	users := map[*ebpf.CollectionSpec][]datapath.Hook{}
	for _, h := range x.opts.Hooks {
		if err := x.validateHook(h); err != nil {
			return fmt.Errorf("the hook %q %w", h.ID(), err)
		}
		if users[h.Collection] == nil {
			collections = append(collections, h.Collection)
		}
		users[h.Collection] = append(users[h.Collection], h)
	}

	// Plan the hooks as they are first, so that the errors have the names that the author knows.
	x.own.hooks = x.opts.Hooks
	if _, err := x.planAll(datapath.Features{SmallFrames: true}); err != nil { // the load applies this kernel's limits
		return err
	}

	x.own.hooks = nil
	for _, collection := range collections {
		if err := x.own.addHooks(users[collection]); err != nil {
			return err
		}
	}
	return nil
}

// validateHook checks what [datapath.NewPlan] would accept, or would not explain in the agent's terms.
func (x *Host) validateHook(h datapath.Hook) error {
	switch {
	case h.Collection == nil || h.Composition == datapath.Slot:
		return errors.New("is a slot, which nobody would fill; set its Collection and Program")
	case h.Collection == x.opts.Programs:
		return errors.New("has Options.Programs as its Collection; give it its own, and name the common maps in SharedMaps")
	case entrypointPlaces()[h.Entrypoint] == "" && x.own.spec.Programs[h.Entrypoint] == nil:
		return fmt.Errorf("has the unknown Entrypoint %q; use one of %s", h.Entrypoint, entrypointNames())
	}
	return nil
}

// addHooks adds all hooks of one collection, and takes over that collection's maps.
func (c *ownCode) addHooks(hooks []datapath.Hook) error {
	owner := hooks[0].Owner
	var shared []string
	for _, h := range hooks {
		if h.Owner != owner {
			return fmt.Errorf("the hooks %q and %q have one Collection; give them one Owner, or pass a copy",
				hooks[0].ID(), h.ID())
		}
		shared = append(shared, h.SharedMaps...)
	}

	collection := hooks[0].Collection.Copy()
	renamed := map[string]string{}
	for name, m := range collection.Maps {
		m.Pinning = ebpf.PinNone
		if isShared(name, m) && !slices.Contains(shared, name) {
			renamed[name] = owner + "/" + name
		}
	}
	renameMaps(collection, renamed)

	if c.spec.Maps[owner] != nil { // its pin would be in the way of the owner's directory
		return fmt.Errorf("the Owner %q is also a map of Options.Programs; rename one of them", owner)
	}
	for name, key := range renamed {
		if c.spec.Maps[key] != nil {
			return fmt.Errorf("two collections of the Owner %q have a map %q; "+
				"give the hooks that share it the same *CollectionSpec, or rename one map", owner, name)
		}
		c.spec.Maps[key] = collection.Maps[key].Copy()
		shared = append(shared, key)
	}

	for _, h := range hooks {
		h.Collection, h.SharedMaps = collection, shared
		c.hooks = append(c.hooks, h)
	}
	return nil
}

// renameMaps changes the keys of a collection's maps, and all references to them.
func renameMaps(c *ebpf.CollectionSpec, renamed map[string]string) {
	for name, key := range renamed {
		c.Maps[key] = c.Maps[name]
		delete(c.Maps, name)
	}

	for _, p := range c.Programs {
		for i, ins := range p.Instructions {
			if key := renamed[ins.Reference()]; key != "" && ins.IsLoadFromMap() {
				p.Instructions[i] = ins.WithReference(key)
			}
		}
	}

	for _, m := range c.Maps {
		if m.Type != ebpf.ArrayOfMaps && m.Type != ebpf.HashOfMaps {
			continue
		}
		for i, entry := range m.Contents {
			if inner, _ := entry.Value.(string); renamed[inner] != "" {
				m.Contents[i].Value = renamed[inner]
			}
		}
	}
}
