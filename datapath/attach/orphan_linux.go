package attach

import (
	"encoding/json"
	"reflect"

	"github.com/cilium/ebpf"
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

// orphanAt returns the orphan that a record's program replaces, with its generation, or 0. Without CAP_SYS_ADMIN it
// finds none. A list may hold several of the attachment's programs, so an orphan is skipped if one of the other records
// names its program.
func (a *Attachment) orphanAt(r *record, others records) (id ebpf.ProgramID, g *Generation) {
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
		if a.hasProgram(e.program) {
			continue
		}

		m, found := manifestOf(e.program)
		name := m.programName(uint32(e.program))
		if !found || m.Dir != a.dir {
			continue
		}

		firstUnclaimed := id == 0 && !inUse[name]
		if name == r.program || firstUnclaimed {
			id, g = e.program, &Generation{attachment: a, manifest: m, orphaned: true}
		}
	}
	return id, g
}

// manifestOf reads the manifest that is bound to a program, if there is one.
func manifestOf(id ebpf.ProgramID) (m manifest, found bool) {
	p, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return m, false
	}
	defer func() { _ = p.Close() }()

	info, err := p.Info()
	if err != nil {
		return m, false
	}
	ids, _ := info.MapIDs()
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
	if p.owner() != nil {
		return p.install(g)
	}

	if id, _ := g.attachment.orphanAt(p.record, g.records); id != 0 {
		point := reflect.New(reflect.TypeOf(p.point)).Elem()
		point.Set(reflect.ValueOf(p.point))
		point.FieldByName("Takeover").SetUint(uint64(id))
		p.record = &record{key: p.key, point: point.Interface().(Point), program: p.program}
	}
	return p.install(g)
}

// predecessor returns the generation whose maps the next one gets: the active one, or that of an orphan at the points.
func (a *Attachment) predecessor(points Points) *Generation {
	if g := a.find(Active); g != nil {
		return g
	}

	wanted, _ := resolveAll(points) // the activation reports the error
	for _, r := range wanted {
		if _, g := a.orphanAt(r, nil); g != nil {
			g.dropFreedMaps()
			return g
		}
	}
	return nil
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
