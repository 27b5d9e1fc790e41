package extension

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"google.golang.org/grpc/metadata"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// service answers the calls of a host.
type service struct {
	server   Server
	log      *slog.Logger
	spec     *ebpf.CollectionSpec // empty with Server.Instrument
	object   *object
	changes  changes
	code     string // digest of version and programs
	process  string // random
	inbox    inbox
	failures loadFailures

	mu         sync.Mutex
	own        *ownMaps              // nil until a host wants slots
	configured map[string]*ebpf.Map  // as passed to Configure
	ids        map[string]ebpf.MapID // of these maps

	pinDir         string // Server.PinDir, or the result of chooseMapDir; empty until then
	hostOwnsPinDir bool
}

// cookie carries an answer to the second phase, so the server does not keep state for loads that a host abandons.
type cookie struct {
	Code      string
	Hooks     []Hook
	Constants map[string][]byte
	Reports   bool `json:",omitempty"` // the host sends them
}

func (s *service) Check(_ context.Context, w *wire.CheckRequest) (*wire.CheckResponse, error) {
	if w.Report != nil {
		s.inbox.put(Report{Places: decodePlaces(w.Report.Places), Gone: decodePlaces(w.Report.Gone)})
	}
	return &wire.CheckResponse{Version: s.server.Version}, nil
}

func (s *service) Prepare(ctx context.Context, w *wire.PrepareRequest) (*wire.PrepareResponse, error) {
	response, err := s.prepare(ctx, w)
	if !w.Features.GetChanges() && (err != nil || len(response.Hooks) == 0) {
		s.inbox.putCall(decodeContext(w.AttachmentContext), Unused, err)
	}
	return response, err
}

// prepare gets the hooks from Server.Prepare and decides how their code reaches the host: as an object to link if both
// sides can do that, and otherwise as programs for slots.
func (s *service) prepare(ctx context.Context, w *wire.PrepareRequest) (_ *wire.PrepareResponse, err error) {
	defer recoverPanic(&err)

	r := decodeRequest(w)
	r.HostVersion = strings.Join(metadata.ValueFromIncomingContext(ctx, wire.VersionKey), ",")
	answer, err := s.ask(ctx, r)
	if err != nil {
		return nil, err
	}
	if len(answer.Hooks) == 0 {
		return &wire.PrepareResponse{Uniform: answer.Uniform}, nil
	}

	response, err := s.encode(answer, w.Features.GetChanges())
	if err == nil && r.Plain {
		err = s.checkPlainLoad(r, answer)
	}

	switch f := w.Features; {
	case err != nil || s.server.Instrument != nil:
	case f.GetObjects() && len(s.server.Object) > 0:
		response.Object, response.Digest = s.server.Object, s.code
		response.Migrates = s.migrates()
		response.Sizes, response.Variables = s.changes.sizes, s.changes.variables
	case f.GetObjects() && !f.Slots:
		err = errors.New("the host supports only linked hooks, so it cannot use Server.Spec: also set Object")
	case s.needsMapDir():
		response.Digest = digest(s.code, s.process) // so that the host calls Instrument, which leads to the maps
	default:
		err = s.withOwnMaps(func(own *ownMaps) error {
			ids, err := mapIDs(own.maps)
			response.Digest = digest(s.code, ids, own.token)
			if err != nil || !own.loaded {
				return err
			}
			return s.configure(ctx, own.maps) // the host may have the programs, and then omits the second phase
		})
	}
	return response, err
}

// encode turns an answer into a response, with the cookie that Instrument will need. reports says whether the host
// sends reports.
func (s *service) encode(a Answer, reports bool) (*wire.PrepareResponse, error) {
	spec := (&ebpf.CollectionSpec{Variables: s.spec.Variables}).Copy()
	if err := setConstants(spec, a.Constants); err != nil {
		return nil, err
	}

	c := cookie{Code: s.code, Constants: map[string][]byte{}, Reports: reports}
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
			return nil, fmt.Errorf("the object has no program %q: use one of %v", h.Program, sortedKeys(s.spec.Programs))
		}

		encoded := h.encode()
		h.Name = encoded.Name
		response.Hooks = append(response.Hooks, encoded)
		c.Hooks = append(c.Hooks, h)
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

	began := time.Now()
	response, err := s.instrument(ctx, w, c)
	if c.Reports {
		return response, err
	}

	at := decodeContext(w.AttachmentContext)
	givenUp := err != nil && isGivenUp(ctx, w, time.Since(began))
	if excused := s.failures.note(loadKey(at.Kind, c.Hooks), at.place(), err, givenUp); !excused {
		s.inbox.putCall(at, Attached, err)
	}
	return response, err
}

// instrument fills the host's slots. A request without slots means that the host has linked the object, and is passing
// its maps.
func (s *service) instrument(ctx context.Context,
	w *wire.InstrumentRequest, c cookie,
) (_ *wire.InstrumentResponse, err error) {
	defer recoverPanic(&err)

	if len(w.Hooks) == 0 {
		return &wire.InstrumentResponse{}, s.takeLinkedMaps(ctx, w)
	}

	l := &Loaded{Context: decodeContext(w.AttachmentContext), Config: w.Config, Pins: w.Pins, maps: w.Collection.GetMaps()}
	defer l.close()

	err = l.openSlots(w.Hooks, c.Hooks)
	switch {
	case err != nil:
	case s.server.Instrument != nil:
		err = s.server.Instrument(ctx, l)
	default:
		err = s.instrumentWithObject(ctx, w, l, c)
	}
	if err != nil {
		return nil, err
	}
	return l.receipts()
}

// instrumentWithObject fills the slots with the programs of Server.Object or Server.Spec.
func (s *service) instrumentWithObject(ctx context.Context, w *wire.InstrumentRequest, l *Loaded, c cookie) error {
	if err := s.chooseMapDir(w); err != nil {
		return err
	}

	return s.withOwnMaps(func(own *ownMaps) error {
		if err := s.fill(l, own.maps, c.Constants); err != nil {
			return err
		}
		return s.useOwnMaps(ctx, own, c.Reports)
	})
}

// fill loads the programs of the object for all slots.
func (s *service) fill(l *Loaded, own map[string]*ebpf.Map, constants map[string][]byte) (err error) {
	spec, replacements := s.spec.Copy(), map[string]*ebpf.Map{}
	defer closeAll(replacements)

	for name, m := range spec.Maps {
		m.Pinning = ebpf.PinNone
		if own[name] != nil {
			replacements[name], err = own[name].Clone()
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
