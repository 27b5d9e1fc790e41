package attach

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"reflect"
	"slices"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/internal/mapstate"
)

// An orphan is one of the attachment's programs whose pins are out of reach: they were removed and the program has no
// link, or another bpffs was mounted over them. It is recognized by its generation's manifest, which is bound to it.

const manifestName = "dp_manifest"

// bindManifest binds the manifest to the programs. It skips a temporary attachment, which has no path to identify it.
func (g *Generation) bindManifest(manifest *ebpf.Map) error {
	if g.attachment.mount != nil {
		return nil
	}
	for _, p := range g.Collection.Programs {
		if err := p.BindMap(manifest); err != nil {
			return err
		}
	}
	return nil
}

// orphanAt returns the generation of the orphan that a record's program replaces, or nil. Without CAP_SYS_ADMIN it
// finds none. A list may hold several of the attachment's programs, so an orphan is skipped if one of the other records
// names its program.
func (a *Attachment) orphanAt(r *record, others records) (g *Generation) {
	inUse := map[string]bool{}
	for _, other := range others {
		inUse[other.program] = true
	}

	var entries []entry
	_, _ = r.visit(func(s site) (err error) { // the activation reports the error
		entries, err = s.entries()
		return err
	})

	for _, e := range entries {
		orphan := a.orphanOf(e.program)
		if orphan == nil {
			continue
		}

		name := orphan.manifest.programName(uint32(e.program))
		firstUnclaimed := g == nil && !inUse[name]
		if name == r.program || firstUnclaimed {
			g = orphan
		}
	}
	return g
}

// orphanOf returns the generation of a program if that is an orphan, or nil.
func (a *Attachment) orphanOf(id ebpf.ProgramID) *Generation {
	if a.hasProgram(id) {
		return nil
	}

	m, found := manifestOf(id)
	if !found || m.Dir != a.dir {
		return nil
	}
	return &Generation{attachment: a, manifest: m, orphanID: id}
}

// mapsOf returns the maps of a program, or nil if it cannot be read.
func mapsOf(id ebpf.ProgramID) []ebpf.MapID {
	p, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return nil
	}
	defer func() { _ = p.Close() }()

	info, err := p.Info()
	if err != nil {
		return nil
	}
	ids, _ := info.MapIDs()
	return ids
}

// manifestOf reads the manifest that is bound to a program, if there is one.
func manifestOf(id ebpf.ProgramID) (m manifest, found bool) {
	ids := mapsOf(id)
	if len(ids) == 0 {
		return m, false
	}

	last, err := ebpf.NewMapFromID(ids[len(ids)-1]) // the kernel appends a bound map
	if err != nil {
		return m, false
	}
	defer func() { _ = last.Close() }()
	if info, err := last.Info(); err != nil || info.Name != manifestName {
		return m, false
	}

	text, err := last.LookupBytes(uint32(0))
	if err != nil || json.Unmarshal(text, &m) != nil {
		return m, false
	}
	return m, m.Version == manifestVersion
}

// install puts the generation's program in a place. If the point has an orphan, it replaces the orphan by a takeover.
func (g *Generation) install(p *place) error {
	if p.owner() != nil || p.noOrphan {
		return p.install(g)
	}

	if orphan := g.attachment.orphanAt(p.record, g.records); orphan != nil {
		if p.point.takeover() != orphan.orphanID && g.wouldLose(orphan) {
			return fmt.Errorf("the program %d, whose pins were lost, still runs here, and its data may be outdated: "+
				"copy what you need from its maps, and pass its ID as Takeover", orphan.orphanID)
		}

		point := reflect.New(reflect.TypeOf(p.point)).Elem()
		point.Set(reflect.ValueOf(p.point))
		point.FieldByName("Takeover").SetUint(uint64(orphan.orphanID))
		p.record = &record{key: p.key, point: point.Interface().(Point), program: p.program}
	}
	return p.install(g)
}

// predecessor returns the generation whose maps the next one gets: the active one, or that of an orphan.
func (a *Attachment) predecessor(points Points) *Generation {
	if g := a.find(Active); g != nil {
		return g
	}

	wanted, _ := resolveAll(points) // the activation reports the error
	if g := a.orphanAmong(wanted); g != nil {
		return g
	}

	g := a.refusedOrphan()
	if g != nil {
		g.dropFreedMaps()
	}
	return g
}

// orphanAmong returns the generation of the newest orphan at the points that the active generation lacks, or nil.
func (a *Attachment) orphanAmong(wanted records) (newest *Generation) {
	for _, r := range wanted {
		if a.find(Active).has(r.key) {
			continue
		}

		g := a.orphanAt(r, nil)
		r.noOrphan = g == nil
		if g != nil && (newest == nil || g.orphanID > newest.orphanID) {
			newest = g
		}
	}

	if newest != nil {
		newest.dropFreedMaps()
	}
	return newest
}

// orphaned reports whether the generation, which may be nil, is an orphan's.
func (g *Generation) orphaned() bool { return g != nil && g.orphanID != 0 }

// identity is the same for all orphans of one generation: the lowest ID of its programs.
func (g *Generation) identity() string {
	var ids []ebpf.ProgramID
	for _, p := range g.manifest.Programs {
		ids = append(ids, p.ID)
	}
	return fmt.Sprint(slices.Min(append(ids, g.orphanID)))
}

// inheritedOrphan returns the identity of the orphan whose data the generation or an earlier one has got, or "". g may
// be nil.
func (g *Generation) inheritedOrphan() string {
	if g == nil {
		return ""
	}
	identity, _ := os.Readlink(g.path(inheritedFile))
	return identity
}

func (g *Generation) setInheritedOrphan(identity string) error {
	if err := except(os.Remove(g.path(inheritedFile)), fs.ErrNotExist); err != nil || identity == "" {
		return err
	}
	return os.Symlink(identity, g.path(inheritedFile))
}

// wouldLose reports whether an orphan may have data that the generation has not got.
func (g *Generation) wouldLose(orphan *Generation) bool {
	if len(g.manifest.Maps) == 0 || g.inheritedOrphan() == orphan.identity() {
		return false
	}

	for key, stored := range orphan.manifest.Maps {
		disposable := key == datapath.CountersMap || mapstate.Constant(key) || mapstate.Transient(stored.Type)
		if disposable || g.manifest.mapKey(stored.ID) != "" {
			continue
		}

		old, err := orphan.openOld(key)
		if err != nil {
			continue // it was freed along with its pin
		}
		untouched := mapstate.Untouched(old.Map, old.Definition)
		_ = old.Map.Close()
		if !untouched {
			return true
		}
	}
	return false
}

// dropFreedMaps forgets an orphan's maps that were freed along with their pins.
func (g *Generation) dropFreedMaps() {
	for key := range g.manifest.Maps {
		m, err := g.openMap(key)
		_ = m.Close()
		if err != nil {
			delete(g.manifest.Maps, key)
		}
	}
}
