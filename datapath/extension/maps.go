package extension

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/datapath/internal/mapstate"
	"github.com/cnikit/cnikit/internal/advice"
)

// ownMaps are the maps that a server has for slots.
type ownMaps struct {
	maps     map[string]*ebpf.Map
	handover *mapstate.Handover // nil once the hooks of the previous version are gone

	// token goes into the digest of each answer. It is newly generated unless this code has already been loaded with
	// these maps, which makes the host ask for the programs again.
	token    string
	loaded   bool // this version's programs have been loaded with the maps
	replaces bool // the previous version has maps that this one does not share
	stored   bool // service.pinDir is up to date
}

// withOwnMaps calls fn under s.mu with the server's maps for slots, which it opens on first use.
func (s *service) withOwnMaps(fn func(*ownMaps) error) (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.own == nil {
		if s.own, err = s.openOwnMaps(); err != nil {
			return err
		}
	}
	return fn(s.own)
}

// openOwnMaps sets up the maps for slots, with the data that the previous process left in s.pinDir.
func (s *service) openOwnMaps() (*ownMaps, error) {
	record, old, err := s.readPins()
	if err != nil {
		mapstate.Close(old)
		return nil, fmt.Errorf("read the pinned maps: %w", err)
	}

	h, err := s.object.carryMaps(old, s.migrates())
	if err != nil {
		return nil, err
	}

	own := &ownMaps{handover: h, token: rand.Text(), replaces: len(h.Kept) < len(old)}
	unchanged := record.Code == s.code && len(h.Kept) == len(h.Maps)
	if unchanged || len(h.Maps) == 0 {
		own.token = record.Token
		own.loaded, own.stored = true, true
	}

	if own.maps, err = cloneAll(h.Maps); err != nil {
		h.Close()
		return nil, err
	}
	return own, nil
}

func (s *service) migrates() []string { return sortedKeys(s.server.Migrate) }

// useOwnMaps migrates, configures and pins the maps once the programs have loaded. If the host sends reports, the
// previous version's pins stay until this version runs.
func (s *service) useOwnMaps(ctx context.Context, own *ownMaps, reports bool) error {
	if !own.loaded {
		if err := own.handover.CatchUp(); err != nil {
			return err
		}
		if err := s.migrate(ctx, own.handover.Previous, own.maps); err != nil {
			return err
		}
	}

	if err := s.configure(ctx, own.maps); err != nil {
		return err
	}
	own.loaded = true

	if reports && own.replaces {
		return nil
	}
	own.endHandover()
	return s.storeOwnMaps(own)
}

// confirmOwnMaps stores the maps as soon as a hook uses them, and copies the last changes of the previous version.
func (s *service) confirmOwnMaps(r Report) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	own := s.own
	if own == nil || !own.loaded || !slices.ContainsFunc(r.Places, func(p Place) bool { return p.State == Attached }) {
		return nil
	}

	err := s.storeOwnMaps(own)
	if own.handover != nil && r.Err() == nil {
		err = errors.Join(err, own.handover.CatchUp())
		own.endHandover()
	}
	return err
}

func (own *ownMaps) endHandover() {
	own.handover.Close()
	own.handover = nil
}

// takeLinkedMaps opens the maps that the host keeps for a linked object, and migrates and configures them.
func (s *service) takeLinkedMaps(ctx context.Context, w *wire.InstrumentRequest) (err error) {
	converts := slices.ContainsFunc(sortedKeys(w.PreviousMaps), func(name string) bool {
		convert, named := s.server.Migrate[name]
		return convert != nil || !named
	})
	if s.server.Configure == nil && s.server.ConfigureCollection == nil && !converts {
		return nil // such an extension needs neither bpffs nor capabilities
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	opened, previous := map[string]*ebpf.Map{}, map[string]*ebpf.Map{}
	defer closeAll(opened)
	defer closeAll(previous)
	for name := range s.object.state {
		if opened[name], err = openMap(w.ObjectMaps[name]); err == nil && w.PreviousMaps[name] != nil {
			previous[name], err = openMap(w.PreviousMaps[name])
		}
		if err != nil {
			return fmt.Errorf("open map %q: %w", name, err)
		}
	}

	if ids, err := mapIDs(opened); err != nil || s.isConfigured(ids) {
		return err
	}
	if err := s.migrate(ctx, previous, opened); err != nil {
		return err
	}
	return s.configure(ctx, opened)
}

func (s *service) migrate(ctx context.Context, from, to map[string]*ebpf.Map) error {
	for _, name := range sortedKeys(from) {
		switch convert, named := s.server.Migrate[name]; {
		case !named:
			return fmt.Errorf("keep map %q: %w: %w", name, ebpf.ErrMapIncompatible, advice.MigrateMap)
		case convert == nil:
			s.log.Info("the data of a changed map is discarded", "map", name)
		default:
			if err := convert(ctx, from[name], to[name]); err != nil {
				return fmt.Errorf("migrate map %q: %w", name, err)
			}
		}
	}
	return nil
}

// isConfigured reports whether the extension already has the maps with these IDs.
func (s *service) isConfigured(ids map[string]ebpf.MapID) bool {
	return s.ids != nil && maps.Equal(ids, s.ids)
}

// configure passes maps to the extension if they differ from the current ones. It passes clones, because the extension
// may close them, and puts them in a separate Go map, because [ebpf.Collection.Assign] empties it.
func (s *service) configure(ctx context.Context, all map[string]*ebpf.Map) error {
	ids, err := mapIDs(all)
	if err != nil || s.isConfigured(ids) {
		return err
	}

	clones, err := cloneAll(all)
	if err != nil {
		return err
	}
	defer func() { closeAll(clones) }()

	c := &ebpf.Collection{Maps: maps.Clone(clones)}
	if s.server.Configure != nil {
		err = s.server.Configure(ctx, c.Maps)
	} else if s.server.ConfigureCollection != nil {
		if c.Variables, err = s.openVariables(all); err == nil {
			err = s.server.ConfigureCollection(ctx, c)
		}
	}
	if err != nil {
		return fmt.Errorf("configure maps: %w", err)
	}

	if len(s.ids) > 0 {
		s.log.Warn("the maps are replaced without their data: the host has lost them, or has switched to or from slots")
	}
	s.configured, clones = clones, s.configured // the deferred call closes the previous maps
	s.ids = ids
	return nil
}

// openVariables opens the global variables. It includes the constants, because bpf2go's structs have fields for them.
// Each loaded collection has its own constants, so these are copies with the values from the object.
func (s *service) openVariables(all map[string]*ebpf.Map) (_ map[string]*ebpf.Variable, err error) {
	sections, constants := maps.Clone(all), map[string]*ebpf.Map{}
	defer closeAll(constants)
	for _, v := range s.spec.Variables {
		if name := v.SectionName; v.Constant() && constants[name] == nil {
			if constants[name], err = mapstate.NewMap(s.spec, name); err != nil {
				return nil, err
			}
		}
	}

	maps.Copy(sections, constants)
	return mapstate.OpenVariables(sections, s.spec.Variables)
}

// closeMaps closes all maps except those that were passed to the extension.
func (s *service) closeMaps() {
	if s.own != nil {
		s.own.endHandover()
		closeAll(s.own.maps)
	}
}
