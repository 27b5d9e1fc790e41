package extension

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/cilium/ebpf"
	"google.golang.org/grpc/metadata"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// service answers the calls of a host.
type service struct {
	server Server
	log    *slog.Logger
	spec   *ebpf.CollectionSpec // empty with Server.Instrument
	code   string               // digest of version and object

	mu     sync.Mutex
	maps   map[string]*ebpf.Map // as passed to Configure
	ids    string               // digest of their IDs
	linked bool                 // they belong to the host
}

// cookie carries an answer to the second phase, so the server does not keep state for loads that a host abandons.
type cookie struct {
	Code      string
	Hooks     []Hook
	Constants map[string][]byte
}

func (s *service) Check(context.Context, *wire.CheckRequest) (*wire.CheckResponse, error) {
	return &wire.CheckResponse{Version: s.server.Version}, nil
}

func (s *service) Prepare(ctx context.Context, w *wire.PrepareRequest) (*wire.PrepareResponse, error) {
	r := decodeRequest(w)
	r.HostVersion = strings.Join(metadata.ValueFromIncomingContext(ctx, wire.VersionKey), ",")
	answer, err := s.server.Prepare(ctx, r)
	if err == nil && r.Plain {
		err = answer.checkPlain()
	}
	if err != nil {
		return nil, err
	}
	if len(answer.Hooks) == 0 {
		return &wire.PrepareResponse{Uniform: answer.Uniform}, nil
	}
	response, err := s.encode(answer)
	switch {
	case err != nil || s.server.Instrument != nil:
	case w.Features.GetObjects():
		response.Object, response.Digest = s.server.Object, s.code
	default:
		err = s.withOwnMaps(ctx, func() error {
			response.Digest = digest(s.code, s.ids)
			return nil
		})
	}
	return response, err
}

// checkPlain refuses an answer whose meaning would change at a host that ignores the additions.
func (a Answer) checkPlain() error {
	const fix = "the host has only Cilium's protocol: check Request.Plain"
	if len(a.Requires) > 0 {
		return errors.New("the answer has Requires, and " + fix)
	}
	for i, h := range a.Hooks {
		if h.Kind == datapath.Observer || len(h.Proceed) > 0 || h.AfterTermination {
			return fmt.Errorf("a hook at %q is an observer or has Proceed or AfterTermination, and %s", h.Entrypoint, fix)
		}
		if slices.ContainsFunc(a.Hooks[:i], func(other Hook) bool {
			return other.Entrypoint == h.Entrypoint && other.Kind == h.Kind
		}) {
			return fmt.Errorf("%q has two %v hooks, and %s", h.Entrypoint, h.Kind, fix)
		}
	}
	return nil
}

func (s *service) encode(a Answer) (*wire.PrepareResponse, error) {
	spec := (&ebpf.CollectionSpec{Variables: s.spec.Variables}).Copy()
	if err := setConstants(spec, a.Constants); err != nil {
		return nil, err
	}
	c := cookie{Code: s.code, Constants: map[string][]byte{}}
	for name := range a.Constants {
		c.Constants[name] = spec.Variables[name].Value
	}
	response := &wire.PrepareResponse{
		Uniform: a.Uniform, Requires: a.Requires, HostMaps: s.server.HostMaps, Constants: c.Constants,
	}
	for _, h := range a.Hooks {
		if program := s.spec.Programs[h.Program]; program != nil {
			h.Frags = program.Flags&flagFrags != 0
		} else if s.server.Instrument == nil {
			return nil, fmt.Errorf("the object has no program %q: name one of %v", h.Program, sortedKeys(s.spec.Programs))
		}
		encoded := h.encode()
		h.Name = encoded.Name
		response.Hooks, c.Hooks = append(response.Hooks, encoded), append(c.Hooks, h)
	}
	text, err := json.Marshal(c)
	response.Cookie = string(text)
	return response, err
}

func (s *service) Instrument(ctx context.Context, w *wire.InstrumentRequest) (*wire.InstrumentResponse, error) {
	var c cookie
	if err := json.Unmarshal([]byte(w.Cookie), &c); err != nil || c.Code != s.code {
		return nil, errors.New("the cookie is not from this version of the extension: prepare the collection again")
	}
	if len(w.Hooks) == 0 {
		return &wire.InstrumentResponse{}, s.takeLinkedMaps(ctx, w.ObjectMaps)
	}
	l := &Loaded{Context: decodeContext(w.AttachmentContext), Config: w.Config, Pins: w.Pins, maps: w.Collection.GetMaps()}
	defer l.close()
	err := l.openSlots(w.Hooks, c.Hooks)
	switch {
	case err != nil:
	case s.server.Instrument != nil:
		err = s.server.Instrument(ctx, l)
	default:
		err = s.withOwnMaps(ctx, func() error { return s.fill(l, c.Constants) })
	}
	if err != nil {
		return nil, err
	}
	return l.receipts()
}

// fill loads the programs of the object for all slots.
func (s *service) fill(l *Loaded, constants map[string][]byte) (err error) {
	spec, replacements := s.spec.Copy(), map[string]*ebpf.Map{}
	defer closeAll(replacements)
	for name, m := range spec.Maps {
		m.Pinning = ebpf.PinNone
		if s.maps[name] != nil {
			replacements[name], err = s.maps[name].Clone()
		} else if slices.Contains(s.server.HostMaps, name) && l.maps[name] != nil {
			if replacements[name], err = l.Map(name); err == nil {
				m.MaxEntries, m.Flags = replacements[name].MaxEntries(), replacements[name].Flags()
			}
		} else if slices.Contains(s.server.HostMaps, name) {
			delete(spec.Maps, name) // it may be for the hooks of another collection
		}
		if err != nil {
			return err
		}
	}
	if err := setConstants(spec, constants); err != nil {
		return err
	}
	return l.Load(spec, replacements)
}

// withOwnMaps calls fn while the maps are those for slots.
func (s *service) withOwnMaps(ctx context.Context, fn func() error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.maps == nil || s.linked {
		if err := s.configure(ctx, s.openOwnMap); err != nil {
			return err
		}
		s.linked = false
		s.unpinOldMaps()
	}
	return fn()
}

const pinPrefix = "cnikit-map-"

func (s *service) openOwnMap(name, digest string) (*ebpf.Map, error) {
	if s.server.PinDir == "" {
		return newMap(s.spec, name)
	}
	if err := os.MkdirAll(s.server.PinDir, 0o700); err != nil {
		return nil, err
	}
	path := filepath.Join(s.server.PinDir, pinPrefix+digest)
	m, err := ebpf.LoadPinnedMap(path, nil)
	if errors.Is(err, fs.ErrNotExist) {
		if m, err = newMap(s.spec, name); err == nil {
			err = m.Pin(path)
		}
	}
	return m, err
}

// unpinOldMaps releases the maps that only earlier versions have. Their hooks hold them as long as they run.
func (s *service) unpinOldMaps() {
	used := map[string]bool{}
	for _, digest := range stateMaps(s.spec, s.server.HostMaps) {
		used[digest] = true
	}
	files, _ := os.ReadDir(s.server.PinDir)
	for _, file := range files {
		if digest, ours := strings.CutPrefix(file.Name(), pinPrefix); ours && !used[digest] {
			_ = os.Remove(filepath.Join(s.server.PinDir, file.Name()))
		}
	}
}

func (s *service) takeLinkedMaps(ctx context.Context, objects map[string]*wire.Object) error {
	if s.server.Configure == nil {
		return nil // such an extension needs neither bpffs nor capabilities
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	err := s.configure(ctx, func(name, _ string) (*ebpf.Map, error) { return openMap(objects[name]) })
	s.linked = s.linked || err == nil
	return err
}

// configure opens the maps, and passes them to Server.Configure if they differ from the present ones.
func (s *service) configure(ctx context.Context, open func(name, digest string) (*ebpf.Map, error)) (err error) {
	opened := map[string]*ebpf.Map{}
	defer func() { closeAll(opened) }()
	for name, digest := range stateMaps(s.spec, s.server.HostMaps) {
		if opened[name], err = open(name, digest); err != nil {
			return fmt.Errorf("open map %q: %w", name, err)
		}
	}
	ids, err := mapIDs(opened)
	if err != nil || digest(ids) == s.ids {
		return err
	}
	if s.server.Configure != nil {
		if err := s.server.Configure(ctx, opened); err != nil {
			return fmt.Errorf("configure maps: %w", err)
		}
	}
	s.maps, opened, s.ids = opened, s.maps, digest(ids)
	return nil
}
