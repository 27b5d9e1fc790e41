package extensiontest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// Subject is the extension under test.
type Subject struct {
	// Serve runs the extension at a socket until ctx ends, in this process or in another.
	Serve func(ctx context.Context, socket string) error

	// Attachments are loaded in each case, with all maps granted. The default is [Datapath] for each kind, plus
	// the programs of [AgentDatapath], so hooks for either host pass. List one host's attachments to require hooks there.
	Attachments []extension.Attachment

	// Check tests the hooks at the end of each case; see [extension.Host.Collection]. It may be nil.
	Check func(*testing.T, *extension.Host)

	SkipLinked bool // the extension does not hand over an object
	SkipPlain  bool // the extension needs more than Cilium's protocol
}

// Run runs each case with a host that links objects, one that has slots, and one that has only Cilium's protocol.
// In each case the extension must have hooks, and all attachments must become ready.
//
// Two more cases play Cilium's agent, unless SkipPlain is set. It lists programs that it cannot hook, lacks cnikit's
// entrypoints, and fails a load. Hooks that it would refuse fail the test if the attachment is from [Datapath], and are
// otherwise logged.
func Run(t *testing.T, s Subject) {
	if s.Attachments == nil {
		s.Attachments = defaultAttachments()
	}

	support, _ := attach.Probe() // if it fails, BPFFS names what is missing
	if s.SkipLinked && support.Freplace != nil {
		t.Skipf("no case can run: Subject.SkipLinked is set, and %v", support.Freplace)
	}

	for _, mode := range []string{"linked", "slots", "plain"} {
		t.Run(mode, func(t *testing.T) {
			if (mode == "linked" && s.SkipLinked) || (mode == "plain" && s.SkipPlain) {
				t.Skip("the subject does not support this host")
			}
			if mode != "linked" && support.Freplace != nil {
				t.Skip(support.Freplace)
			}

			for _, c := range scripts() {
				t.Run(c.name, func(t *testing.T) {
					if err := runScript(t, s, mode, c); err != nil {
						t.Error(err)
					}
				})
			}
		})
	}

	if !s.SkipPlain {
		t.Run("cilium", func(t *testing.T) { runCilium(t, s) })
	}
}

// script is one test case. Its functions run before the relay forwards the first request of a phase.
type script struct {
	name       string
	prepare    func(context.Context, *relay, *wire.PrepareRequest) error
	instrument func(context.Context, *relay, *wire.InstrumentRequest) error
	restart    bool
}

func scripts() []script {
	return []script{
		{name: "concurrent loads"},
		{name: "restart", restart: true},
		{name: "abandoned load", prepare: func(ctx context.Context, r *relay, request *wire.PrepareRequest) error {
			return r.call(ctx, wire.Prepare, request, &wire.PrepareResponse{})
		}},
		{name: "unknown fields", prepare: func(_ context.Context, _ *relay, request *wire.PrepareRequest) error {
			request.ProtoReflect().SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, 999, protowire.VarintType), 1))
			return nil
		}},
		{name: "empty requests", prepare: func(ctx context.Context, r *relay, _ *wire.PrepareRequest) error {
			return errors.Join(
				checkSurvived(r.call(ctx, wire.Prepare, &wire.PrepareRequest{}, &wire.PrepareResponse{})),
				checkSurvived(r.call(ctx, wire.Instrument, &wire.InstrumentRequest{}, &wire.InstrumentResponse{})),
			)
		}},
		{name: "short deadline", prepare: func(ctx context.Context, r *relay, request *wire.PrepareRequest) error {
			ctx, cancel := context.WithTimeout(ctx, time.Millisecond)
			defer cancel()
			_ = r.call(ctx, wire.Prepare, request, &wire.PrepareResponse{})
			return nil // the next call shows whether the extension has survived
		}},
		{name: "target is gone", instrument: corruptSlots(func(s *wire.Slot) {
			s.AttachTarget = &wire.AttachTarget{SubprogName: "gone"}
		})},
		{name: "directory is gone", instrument: corruptSlots(func(s *wire.Slot) { s.PinPath += "/gone" })},
	}
}

// checkSurvived accepts any reply, even an error, that shows that the extension is still running.
func checkSurvived(err error) error {
	if status.Code(err) == codes.Unavailable {
		return fmt.Errorf("the extension did not survive the request: %w", err)
	}
	return nil
}

var errFalseSuccess = errors.New("the extension reported success for slots that it cannot fill")

// corruptSlots returns a step that sends a request that cannot succeed, and fails the load. The host then retries.
func corruptSlots(change func(*wire.Slot)) func(context.Context, *relay, *wire.InstrumentRequest) error {
	return func(ctx context.Context, r *relay, request *wire.InstrumentRequest) error {
		for _, slot := range request.Hooks {
			change(slot)
		}
		for name := range request.ObjectMaps {
			request.ObjectMaps[name] = &wire.Object{}
		}

		err := r.call(ctx, wire.Instrument, request, &wire.InstrumentResponse{})
		if err == nil && len(request.Hooks) > 0 {
			return errFalseSuccess
		}
		return cmp.Or(checkSurvived(err), errScripted)
	}
}

// runScript runs one case. It connects the subject to a real host through a relay that injects the script's faults, and
// expects all attachments to load in the end.
func runScript(t *testing.T, s Subject, mode string, c script) error {
	root := BPFFS(t)
	dir := socketDir(t)

	r := &relay{script: c, plain: mode == "plain", socket: filepath.Join(dir, extension.SocketName)}
	registered := extension.Extension{
		Name: "subject", Socket: filepath.Join(dir, "relay"), Policy: extension.Always,
		Link: mode == "linked", Maps: []string{"*"},
	}
	stop := Start(t, r.socket, s.Serve)
	stopRelay := Start(t, registered.Socket, r.serve)
	h, _ := StartHost(t, extension.Options{Root: root, Sources: []extension.Source{extension.Static{registered}}})

	if c.restart || c.instrument != nil {
		if err := attachAll(t.Context(), h, s.Attachments); err != nil && c.restart {
			return err
		}
	}

	if c.restart {
		stopRelay()
		stop()
		leaveSocket(r.socket)
		Start(t, r.socket, s.Serve)
		Start(t, registered.Socket, r.serve)
	}

	err := errors.Join(attachAll(t.Context(), h, s.Attachments), r.finding())
	if err == nil && s.Check != nil {
		s.Check(t, h)
	}
	return err
}

// socketDir replaces t.TempDir, because the name of a test is too long for a socket.
func socketDir(t *testing.T) string {
	dir, err := os.MkdirTemp("", "cnikit")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// leaveSocket creates the file that a killed process leaves, unless it exists.
func leaveSocket(path string) {
	if l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path}); err == nil {
		l.SetUnlinkOnClose(false)
		_ = l.Close()
		_ = os.Chtimes(path, time.Time{}, time.Unix(1, 0)) // so that Start tells it from a new one with the same inode
	}
}

// attachAll loads the attachments concurrently. It fails if the extension fails in any of them, or has hooks in none.
func attachAll(ctx context.Context, h *extension.Host, attachments []extension.Attachment) error {
	errs := make([]error, len(attachments))
	var loads sync.WaitGroup
	for i, a := range attachments {
		loads.Go(func() { errs[i] = h.Attach(ctx, a) })
	}
	loads.Wait()

	unused := fmt.Errorf("the extension does not have hooks: use one of the entrypoints %v, "+
		"or pass its collections in Subject.Attachments", entrypoints(attachments))
	var faults error
	for _, a := range h.Status().Attachments {
		for _, u := range a.Extensions {
			faults = errors.Join(faults, u.Err)
			if u.State == extension.Attached {
				unused = nil
			}
		}
	}
	return cmp.Or(errors.Join(errs...), faults, unused)
}

// entrypoints returns the sorted names of the attachments' programs.
func entrypoints(attachments []extension.Attachment) (names []string) {
	for _, a := range attachments {
		if a.Spec != nil {
			names = slices.AppendSeq(names, maps.Keys(a.Spec.Programs))
		}
	}

	slices.Sort(names)
	return slices.Compact(names)
}

// relay passes the calls of a real host to the subject, and adds the faults of a script.
type relay struct {
	script
	plain  bool
	socket string
	played atomic.Bool           // the script's step has run
	found  atomic.Pointer[error] // the subject's failure in that step
}

func (r *relay) serve(ctx context.Context, socket string) error { return serve(ctx, socket, r) }

func serve(ctx context.Context, socket string, service wire.Server) error {
	l, err := net.Listen("unix", socket+"-next") // the file exists before it accepts connections
	if err != nil {
		return err
	}

	server := grpc.NewServer(grpc.WaitForHandlers(true))
	wire.Register(server, service)
	defer context.AfterFunc(ctx, server.Stop)()

	if err := os.Rename(socket+"-next", socket); err != nil {
		return err
	}
	return server.Serve(l)
}

// call opens a connection for each call, so the subject must not depend on one.
func (r *relay) call(ctx context.Context, method string, request, response proto.Message) error {
	if r.plain {
		defer strip(response)
		strip(request)
	}
	return invoke(metadata.AppendToOutgoingContext(ctx, wire.VersionKey, "1.20.2"), r.socket, method, request, response)
}

// runStepOnce runs a step of the script, unless it is nil or has already run.
func runStepOnce[R any](ctx context.Context, r *relay, step func(context.Context, *relay, R) error, request R) error {
	if step == nil || r.played.Swap(true) {
		return nil
	}

	err := step(ctx, r, request)
	if err != nil && !errors.Is(err, errScripted) {
		r.found.Store(&err)
	}
	return err
}

func (r *relay) finding() error { return *cmp.Or(r.found.Load(), new(error)) }

func (r *relay) Prepare(ctx context.Context, request *wire.PrepareRequest) (*wire.PrepareResponse, error) {
	if err := runStepOnce(ctx, r, r.prepare, request); err != nil {
		return nil, err
	}
	response := &wire.PrepareResponse{}
	return response, r.call(ctx, wire.Prepare, request, response)
}

func (r *relay) Instrument(ctx context.Context, request *wire.InstrumentRequest) (*wire.InstrumentResponse, error) {
	if err := runStepOnce(ctx, r, r.instrument, request); err != nil {
		return nil, err
	}
	response := &wire.InstrumentResponse{}
	return response, r.call(ctx, wire.Instrument, request, response)
}

// Check passes health checks on, because a host does not call an extension that hangs in them or is unavailable.
func (r *relay) Check(ctx context.Context, request *wire.CheckRequest) (*wire.CheckResponse, error) {
	response := &wire.CheckResponse{}
	if r.plain {
		return response, nil
	}
	return response, r.call(ctx, wire.Check, request, response)
}

// strip removes the additions to Cilium's protocol from a message, and ignores other values.
func strip(value any) {
	const firstAddition = 1000
	switch v := value.(type) {
	case proto.Message:
		strip(v.ProtoReflect())
	case protoreflect.Message:
		for field, inner := range v.Range {
			strip(inner.Interface())
			if field.Number() >= firstAddition {
				v.Clear(field)
			}
		}
	case protoreflect.List:
		for i := range v.Len() {
			strip(v.Get(i).Interface())
		}
	case protoreflect.Map:
		for _, inner := range v.Range {
			strip(inner.Interface())
		}
	}
}
