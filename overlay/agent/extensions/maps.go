package extensions

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	nodehost "github.com/cnikit/cnikit/overlay/agent/internal/host"
)

const (
	// programsDir, under -bpf-dir, holds an attachment of the agent's own code with no hook points. Loading it verifies
	// the code before any place changes, and its pins hand the shared maps from one agent to the next.
	programsDir = "programs"

	// mapsDir has the pins for other processes. It is inside programsDir, so that every release's uninstall removes it.
	mapsDir = programsDir + "/maps"
)

// isShared reports whether all places use one instance of a map. Programs and global variables belong to one place.
func isShared(name string, m *ebpf.MapSpec) bool {
	return m.Type != ebpf.ProgramArray && !strings.HasPrefix(name, ".")
}

// mapNames returns the sorted names of the shared maps.
func (c ownCode) mapNames() []string {
	names := slices.Sorted(maps.Keys(c.spec.Maps))
	return slices.DeleteFunc(names, func(name string) bool { return !isShared(name, c.spec.Maps[name]) })
}

func unknownMap(name string, known []string) error {
	return fmt.Errorf("no hook or program has the shared map %q; use one of %q", name, known)
}

// sharedMaps are the maps of the agent's own code that are in force. It is safe for concurrent use.
type sharedMaps struct {
	tried     chan struct{} // closed after the first attempt to load the code
	markTried func()

	mu      sync.Mutex
	open    map[string]*ebpf.Map // replaced as a whole, and only while refusal is set
	refusal error                // why the code is not loaded; open then has the previous release's maps
}

func newSharedMaps() *sharedMaps {
	tried := make(chan struct{})
	return &sharedMaps{tried: tried, markTried: sync.OnceFunc(func() { close(tried) })}
}

// loaded returns the maps of this release, or nil before its code has loaded.
func (s *sharedMaps) loaded() map[string]*ebpf.Map {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.refusal != nil {
		return nil
	}
	return s.open
}

// set records the result of a load, and takes over the maps. Once a load has succeeded, its maps stay.
func (s *sharedMaps) set(open map[string]*ebpf.Map, refusal error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	defer s.markTried()

	if s.open == nil || s.refusal != nil {
		s.open, open = open, s.open
		s.refusal = refusal
	}
	for _, m := range open {
		_ = m.Close()
	}
}

// loadOptions returns the options with which a load uses the shared maps, if they exist.
func (s *sharedMaps) loadOptions() attach.LoadOptions {
	shared := s.loaded()
	loader := func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
		for name := range shared {
			spec.Maps[name].Contents = nil // the library would write those of a map of maps again
		}
		return ebpf.NewCollectionWithOptions(spec, o)
	}
	return attach.LoadOptions{Collection: ebpf.CollectionOptions{MapReplacements: shared}, Loader: loader}
}

// Map returns a shared map, which the caller must close. The name is "owner/map" for a hook's map, and the map's key
// for one of [Options].Programs. Map waits until the running agent has tried to load its code, or ctx ends, so call it
// from a hook such as Run or PodAdded.
//
// If the code is refused, the previous release's stays in force, and Map returns its map. If that release has no such
// map, or one with another layout, Map returns the refusal. A later attempt may succeed and resize the map, so open it
// for each use.
func (x *Host) Map(ctx context.Context, name string) (*ebpf.Map, error) {
	if !x.opts.hasCode() {
		return nil, fmt.Errorf("open map %q: Options has neither Hooks nor Programs; set the one that has the map", name)
	}

	if !x.hasFeature.Load() {
		return nil, fmt.Errorf("open map %q: the agent does not run this host; add Host.Feature to Config.Features", name)
	}

	select {
	case <-x.shared.tried:
	case <-ctx.Done():
		return nil, fmt.Errorf("open map %q: the agent's eBPF code is not loaded: %w", name, ctx.Err())
	}

	x.shared.mu.Lock()
	defer x.shared.mu.Unlock()
	if m := x.shared.open[name]; m != nil {
		return m.Clone()
	}
	if names := x.own.mapNames(); !slices.Contains(names, name) {
		return nil, fmt.Errorf("open map: %w", unknownMap(name, names))
	}
	return nil, fmt.Errorf("open map %q: the agent's eBPF code is not loaded: %w",
		name, x.adviser.rewriteHints(x.shared.refusal))
}

// keepMaps loads the attachment in programsDir and pins the shared maps, on the first call and whenever pins are lost.
func (x *Host) keepMaps(ctx context.Context) (err error) {
	if !x.opts.hasCode() || x.hasPins() {
		return nil
	}

	a, err := attach.Open(ctx, x.opts.BPFDir, programsDir)
	if err != nil {
		x.shared.set(nil, err)
		return err
	}
	defer func() { err = errors.Join(err, a.Close()) }()

	if a.Active() == nil && x.shared.loaded() == nil {
		x.noteEmptyMaps()
	}

	open, err := x.loadMaps(a)
	if err != nil && x.shared.loaded() != nil {
		return err // the maps are in force, and the next call pins them
	}
	if err != nil {
		open = x.previousMaps(a)
	}

	err = errors.Join(err, pinMaps(filepath.Join(x.opts.BPFDir, mapsDir), open))
	x.shared.set(open, err)
	return err
}

// hasPins reports whether the code is loaded, and nobody has removed its pins.
func (x *Host) hasPins() bool {
	shared := x.shared.loaded()
	for name := range shared {
		if !nodehost.HasFile(filepath.Join(x.opts.BPFDir, mapsDir), pinName(name)) {
			return false
		}
	}
	return shared != nil && nodehost.HasFile(x.opts.BPFDir, programsDir)
}

// loadMaps makes the agent's code the attachment's active generation, and returns clones of its shared maps.
func (x *Host) loadMaps(a *attach.Attachment) (map[string]*ebpf.Map, error) {
	support, err := attach.Probe()
	if err != nil {
		return nil, err
	}
	plan, err := x.planAll(support.Features)
	if err != nil {
		return nil, err
	}

	options := x.shared.loadOptions()
	options.Migrate = x.opts.Migrate
	g, err := a.ApplyWith(plan, attach.Points{}, options)
	if err != nil {
		return nil, err
	}

	open := map[string]*ebpf.Map{}
	for _, name := range x.own.mapNames() {
		if open[name], err = g.Collection.Maps[name].Clone(); err != nil {
			return nil, err
		}
	}
	return open, nil
}

// previousMaps returns clones of the maps that are in force after a refused load. It omits those that this release
// would misread.
func (x *Host) previousMaps(a *attach.Attachment) map[string]*ebpf.Map {
	previous := a.Active()
	if previous == nil {
		return nil
	}

	open := map[string]*ebpf.Map{}
	for _, name := range x.own.mapNames() {
		m := previous.Collection.Maps[name]
		if m == nil || !sameLayout(a, name, x.own.spec.Maps[name], m) {
			continue
		}
		if clone, err := m.Clone(); err == nil {
			open[name] = clone
		}
	}
	return open
}

// sameLayout reports whether one of an attachment's maps fits a definition, apart from its size. Only the attachment
// knows the map's layout, and compares it in a load.
func sameLayout(a *attach.Attachment, name string, want *ebpf.MapSpec, m *ebpf.Map) bool {
	want = want.Copy()
	want.MaxEntries, want.Contents = m.MaxEntries(), nil
	spec := &ebpf.CollectionSpec{Maps: map[string]*ebpf.MapSpec{name: want}}
	plan, err := datapath.NewPlan(spec, nil, datapath.Options{})
	if err != nil {
		return false
	}

	g, err := a.Load(plan, attach.LoadOptions{
		Collection: ebpf.CollectionOptions{MapReplacements: map[string]*ebpf.Map{name: m}},
	})
	return err == nil && g.Discard() == nil
}

// MapPath returns the node's path of a shared map's pin, from which another process such as a chained plugin opens it.
// network is the agent's, and name is as for [Host.Map]. The path is in the default -bpf-dir, or in one that a
// container reaches through another mount of the node's /sys/fs/bpf.
//
// The pin is missing until the agent has loaded its code, and while it refuses a release that would misread the map.
// A release may replace it, so open it for each use. What a plugin writes there is lost with the pins.
func MapPath(network, name string) string {
	return path.Join(defaultBPFDir(network), mapsDir, pinName(name))
}

// pinName returns the path of a map's pin below mapsDir. bpffs refuses dots.
func pinName(name string) string {
	return strings.NewReplacer("%2F", "/", ".", ":").Replace(url.QueryEscape(name))
}

// pinMaps makes dir hold exactly these maps. Each pin is replaced in one step, because a plugin may open it any time.
func pinMaps(dir string, all map[string]*ebpf.Map) error {
	wanted := map[string]*ebpf.Map{}
	for name, m := range all {
		wanted[filepath.Join(dir, pinName(name))] = m
	}

	var others []string
	err := filepath.WalkDir(dir, func(pin string, _ fs.DirEntry, err error) error {
		if err == nil && wanted[pin] == nil {
			others = append(others, pin)
		}
		return err
	})
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for _, pin := range slices.Backward(others) {
		_ = os.Remove(pin) // a directory stays if it has wanted pins
	}

	for pin, m := range wanted {
		if err := replacePin(pin, m); err != nil {
			return fmt.Errorf("pin a map at %s: %w", pin, err)
		}
	}
	return nil
}

func replacePin(pin string, m *ebpf.Map) error {
	clone, err := m.Clone() // Pin would move the handle's earlier pin
	if err != nil {
		return err
	}
	defer clone.Close() //nolint:errcheck // the pin stays

	if err := os.MkdirAll(filepath.Dir(pin), 0o700); err != nil {
		return err
	}
	next := pin + "=next" // no result of pinName has this sign
	if err := clone.Pin(next); err != nil {
		return err
	}
	return os.Rename(next, pin)
}
