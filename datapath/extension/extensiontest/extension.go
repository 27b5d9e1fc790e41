package extensiontest

import (
	"bytes"
	"context"
	_ "embed" // for the object
	"errors"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/cilium/ebpf"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

//go:generate clang -target bpfel -O2 -g -Wall -Werror -fdebug-compilation-dir=. -c testdata/hooks.c -o hooks.o
//go:generate llvm-strip -g hooks.o
//go:embed hooks.o
var object string

// Fault is a mistake of an extension.
type Fault string

// These faults apply to slots and to linked objects.
const (
	FailsInPrepare    Fault = "fails in Prepare"
	HangsInPrepare    Fault = "hangs in Prepare"
	FailsInInstrument Fault = "fails in Instrument" // after it has pinned its programs
	HangsInInstrument Fault = "hangs in Instrument"
	InvalidHooks      Fault = "invalid hooks" // an unknown target, type and order
	ManyHooks         Fault = "10,000 hooks"
	EmptyHooks        Fault = "100,000 empty hooks"
	HugeAnswer        Fault = "huge answer" // 8 MiB
	BrokenObject      Fault = "broken object"
)

// These faults apply only to slots.
const (
	NoPin       Fault = "no pin"
	PinsMap     Fault = "pins a map"
	PinsSymlink Fault = "pins a symbolic link"
	WrongOwner  Fault = "wrong owner"
	WrongType   Fault = "wrong type"
	WrongTarget Fault = "wrong target" // exchanges the programs of the first and the last hook
	WrongName   Fault = "wrong name"
	WrongTag    Fault = "wrong tag"
)

// Extension is a scripted extension. The zero value counts before every program. Do not change the fields after Serve.
type Extension struct {
	// Hooks is the answer for each collection that has their entrypoints. A hook without an Entrypoint applies to all
	// programs that the host can hook. The extension sets Program.
	Hooks []extension.Hook

	Deny     bool // the hooks deny; by default they proceed
	Uniform  bool
	Requires []string
	Version  string
	PinDir   string
	Plain    bool // it has only Cilium's protocol
	Fault    Fault

	// Step is called before and after each phase, with "prepare", "prepared", "instrument" or "instrumented".
	// It may block.
	Step func(ctx context.Context, step string)

	mu   sync.Mutex
	runs *ebpf.Map
}

// Serve is [extension.Serve] for the script.
func (e *Extension) Serve(ctx context.Context, socket string) error {
	defer func() { _ = e.setRuns(nil) }()
	return extension.Serve(ctx, extension.Server{
		Socket: socket, Version: e.Version, PinDir: e.PinDir, Object: []byte(object), Prepare: e.prepare,
		GRPC: []grpc.ServerOption{grpc.ChainUnaryInterceptor(e.intercept)},
		Configure: func(_ context.Context, maps map[string]*ebpf.Map) error {
			return e.setRuns(maps[".bss"])
		},
	})
}

func (e *Extension) setRuns(m *ebpf.Map) (err error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	_ = e.runs.Close()
	e.runs, err = m.Clone()
	return err
}

// Runs returns how often the hooks have run, or 0 before they are loaded and after Serve has returned.
func (e *Extension) Runs() (runs uint64) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.runs != nil {
		_ = e.runs.Lookup(uint32(0), &runs)
	}
	return runs
}

// prepare answers with the scripted hooks, and picks the program of hooks.o that suits each entrypoint's type.
func (e *Extension) prepare(_ context.Context, r *extension.Request) (extension.Answer, error) {
	prefixes := map[ebpf.ProgramType]string{
		ebpf.SchedCLS: "tc", ebpf.SchedACT: "tc", ebpf.XDP: "xdp", ebpf.CGroupSKB: "skb", ebpf.CGroupSock: "sock",
		ebpf.CGroupSockAddr: "addr", ebpf.SockOps: "ops", ebpf.SkLookup: "lookup",
	}
	hooks := e.Hooks
	if hooks == nil {
		hooks = []extension.Hook{{Kind: datapath.Pre}}
	}

	answer := extension.Answer{Uniform: e.Uniform, Requires: e.Requires, Constants: map[string]any{"deny": e.Deny}}
	for _, name := range slices.Sorted(maps.Keys(r.Programs)) {
		hookable := !r.Plain || !wire.IsTailCalled(name, r.Programs[name].SectionName)
		for _, h := range hooks {
			prefix := prefixes[r.Programs[name].Type]
			applies := h.Entrypoint == name || (h.Entrypoint == "" && hookable)
			if prefix == "" || !applies {
				continue
			}

			h.Entrypoint, h.Program = name, prefix+"_post"
			if h.Kind == datapath.Pre {
				h.Program = prefix + "_pre"
			}
			answer.Hooks = append(answer.Hooks, h)
		}
	}
	return answer, nil
}

// intercept wraps each gRPC call of a correct server to apply Plain, Step and Fault.
func (e *Extension) intercept(ctx context.Context, request any,
	_ *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (response any, err error) {
	if e.Plain {
		defer func() { strip(response) }()
		strip(request)
	}

	switch r := request.(type) {
	case *wire.PrepareRequest:
		defer e.step(ctx, "prepared")
		e.step(ctx, "prepare")
		if response, err = next(ctx, r); err == nil {
			err = e.Fault.inPrepare(ctx, response.(*wire.PrepareResponse))
		}
	case *wire.InstrumentRequest:
		defer e.step(ctx, "instrumented")
		e.step(ctx, "instrument")
		if response, err = next(ctx, r); err == nil {
			err = e.Fault.inInstrument(ctx, r.Hooks, response.(*wire.InstrumentResponse))
		}
	default:
		if e.Plain {
			return nil, status.Error(codes.Unimplemented, "unknown service")
		}
		return next(ctx, request)
	}
	return response, err
}

func (e *Extension) step(ctx context.Context, step string) {
	if e.Step != nil {
		e.Step(ctx, step)
	}
}

var errScripted = errors.New("scripted failure")

func hang(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// inPrepare injects the fault into a Prepare call that has succeeded.
func (f Fault) inPrepare(ctx context.Context, r *wire.PrepareResponse) error {
	switch f {
	case FailsInPrepare:
		return errScripted
	case HangsInPrepare:
		return hang(ctx)
	case InvalidHooks:
		r.Hooks = append(r.Hooks,
			&wire.HookSpec{Target: "missing", Type: 7, Constraints: []*wire.Constraint{{Order: 9, Plugin: "other"}}})
	case ManyHooks:
		r.Hooks = slices.Repeat(r.Hooks[:min(1, len(r.Hooks))], 10_000)
	case EmptyHooks:
		r.Hooks = slices.Repeat([]*wire.HookSpec{{}}, 100_000)
	case HugeAnswer:
		r.Cookie = strings.Repeat("x", 8<<20)
	case BrokenObject:
		r.Object = bytes.Repeat([]byte{0xff}, 100)
	}
	return nil
}

// inInstrument injects the fault into an Instrument call that has succeeded, so the programs are already pinned.
func (f Fault) inInstrument(ctx context.Context, slots []*wire.Slot, r *wire.InstrumentResponse) error {
	switch {
	case f == FailsInInstrument:
		return errScripted
	case f == HangsInInstrument:
		return hang(ctx)
	case len(slots) == 0:
		return nil
	}

	first, last := slots[0].PinPath, slots[len(slots)-1].PinPath
	aside := first + "-aside"
	switch f {
	case NoPin:
		return os.Remove(first)
	case PinsMap, WrongType:
		if err := os.Remove(first); err != nil {
			return err
		}
		return pinOther(first, f == PinsMap)
	case PinsSymlink:
		if err := os.Rename(first, aside); err != nil {
			return err
		}
		return os.Symlink(aside, first)
	case WrongOwner:
		return os.Chown(first, os.Geteuid()+1, -1)
	case WrongTarget:
		if err := os.Rename(first, aside); err != nil {
			return err
		}
		if err := os.Rename(last, first); err != nil {
			return err
		}
		return os.Rename(aside, last)
	case WrongName:
		r.Receipts[0].Name = "other"
	case WrongTag:
		r.Receipts[0].Tag = "0123456789abcdef"
	}
	return nil
}

// pinOther pins a map or a TC program.
func pinOther(path string, isMap bool) error {
	spec := Datapath(extension.Pod).Spec
	spec.Maps["other"] = &ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1}
	c, err := ebpf.NewCollection(spec)
	if err != nil {
		return err
	}
	defer c.Close()

	if isMap {
		return c.Maps["other"].Pin(path)
	}
	return c.Programs["cil_to_container"].Pin(path)
}
