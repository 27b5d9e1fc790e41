package extensiontest

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"google.golang.org/protobuf/proto"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/internal/wait"
)

// runCilium runs the cases in which Cilium's agent differs from other plain hosts. They attach no hook, so they need no
// program extensions.
func runCilium(t *testing.T, s Subject) {
	run := func(name string, script ciliumScript) {
		t.Run(name, func(t *testing.T) {
			if err := runCiliumScript(t, s, script); err != nil {
				t.Errorf("%v\nIf the extension is not meant for Cilium, set Subject.SkipPlain.", err)
			}
		})
	}
	run("entrypoints", cilium.checkEntrypoints)
	run("refused hook", cilium.checkRefusedHook)
}

// A ciliumScript gets a request for each of the subject's attachments.
type ciliumScript func(cilium, []*wire.PrepareRequest) error

// cilium calls the subject as Cilium's agent does.
type cilium struct {
	*relay
	t     *testing.T
	bpffs string
}

func runCiliumScript(t *testing.T, s Subject, script ciliumScript) error {
	c := cilium{t: t, bpffs: BPFFS(t)}
	c.relay = &relay{plain: true, socket: filepath.Join(socketDir(t), extension.SocketName)}
	requests, err := recordRequests(t, s.Attachments)
	if err != nil {
		return err
	}

	Start(t, c.socket, s.Serve)
	return script(c, requests)
}

// recordRequests returns what a host asks about the attachments. It keeps them away from their hook points.
func recordRequests(t *testing.T, attachments []extension.Attachment) (requests []*wire.PrepareRequest, _ error) {
	r := &recorder{}
	registered := extension.Extension{
		Name: "recorder", Socket: filepath.Join(socketDir(t), extension.SocketName), Policy: extension.Always,
		Link: true, Maps: []string{"*"},
	}
	defer Start(t, registered.Socket, func(ctx context.Context, socket string) error { return serve(ctx, socket, r) })()
	h, stop := StartHost(t, extension.Options{Sources: []extension.Source{extension.Static{registered}}})
	defer stop()

	for _, a := range attachments {
		a.Points, a.Aliases = nil, nil
		if err := h.Attach(t.Context(), a); err != nil {
			return nil, err
		}
		requests = append(requests, r.last.Load())
	}
	return requests, nil
}

// A recorder is an extension without hooks.
type recorder struct {
	last atomic.Pointer[wire.PrepareRequest]
}

func (r *recorder) Prepare(_ context.Context, request *wire.PrepareRequest) (*wire.PrepareResponse, error) {
	r.last.Store(request)
	return &wire.PrepareResponse{}, nil
}

func (*recorder) Instrument(context.Context, *wire.InstrumentRequest) (*wire.InstrumentResponse, error) {
	return &wire.InstrumentResponse{}, nil
}

func (*recorder) Check(context.Context, *wire.CheckRequest) (*wire.CheckResponse, error) {
	return &wire.CheckResponse{}, nil
}

// asCilium returns a request with only Cilium's programs, and which of them can be hooked.
func asCilium(original *wire.PrepareRequest) (request *wire.PrepareRequest, hookable []string) {
	request = proto.Clone(original).(*wire.PrepareRequest)
	programs := request.Collection.GetPrograms()
	maps.DeleteFunc(programs, func(name string, _ *wire.ProgramSpec) bool { return !strings.HasPrefix(name, "cil_") })
	hookable = slices.Sorted(maps.Keys(programs))
	if len(hookable) == 0 {
		return request, nil
	}

	var sections map[string]string
	switch at := request.AttachmentContext; {
	case at.GetLxc() != nil:
		sections = map[string]string{
			"tail_handle_ipv4": "tc/tail", "cil_lxc_policy": "tc/entry", "cil_lxc_policy_egress": "tc/entry",
		}
	case at.GetHost() != nil:
		sections = map[string]string{"tail_handle_ipv4_from_netdev": "tc/tail", "cil_host_policy": "tc/entry"}
	}
	for name, section := range sections {
		programs[name] = &wire.ProgramSpec{Type: uint32(ebpf.SchedCLS), SectionName: section, License: "Dual BSD/GPL"}
	}
	return request, hookable
}

func (c cilium) checkEntrypoints(requests []*wire.PrepareRequest) (faults error) {
	for _, original := range requests {
		request, hookable := asCilium(original)
		if len(hookable) == 0 {
			continue
		}

		response, err := c.Prepare(c.t.Context(), request)
		if err == nil {
			err = c.checkHooks(response.Hooks, hookable)
		}

		hasOtherHost := len(hookable) < len(original.Collection.Programs)
		if err != nil && hasOtherHost { // the subject may be meant only for that one
			c.t.Logf("the extension would not work on Cilium: %v", err)
			err = checkSurvived(err)
		}
		faults = errors.Join(faults, err)
	}
	return faults
}

func (c cilium) checkHooks(hooks []*wire.HookSpec, hookable []string) error {
	hooked := map[string]bool{}
	for _, h := range hooks {
		if !slices.Contains(hookable, h.Target) {
			return fmt.Errorf("a hook at %q would fail Cilium's load, even with BestEffort: use one of %v", h.Target, hookable)
		}
		hooked[h.Target] = true
	}

	if hooked["cil_to_container"] && !hooked["cil_from_container"] {
		c.t.Log("with Cilium's defaults, cil_to_container misses the packets between pods; cil_from_container sees them")
	}
	return nil
}

// checkRefusedHook fails one load. The subject should then fail in Prepare for a while, and must recover.
func (c cilium) checkRefusedHook(requests []*wire.PrepareRequest) error {
	for _, request := range requests {
		response, err := c.Prepare(c.t.Context(), request)
		if err != nil || len(response.Hooks) == 0 {
			continue
		}

		if err := c.failLoad(request, response); err != nil {
			return err
		}
		return c.awaitRecovery(request)
	}
	return nil // the other cases require hooks
}

// failLoad asks the subject to fill the slots of a program that has none.
func (c cilium) failLoad(request *wire.PrepareRequest, response *wire.PrepareResponse) error {
	target, err := ebpf.NewProgram(Datapath(extension.Pod).Spec.Programs["cil_to_container"])
	if err != nil {
		return err
	}
	defer func() { _ = target.Close() }()
	info, err := target.Info()
	if err != nil {
		return err
	}
	id, _ := info.ID()

	load := &wire.InstrumentRequest{AttachmentContext: request.AttachmentContext, Cookie: response.Cookie, Pins: c.bpffs}
	for i, h := range response.Hooks {
		load.Hooks = append(load.Hooks, &wire.Slot{
			Type: h.Type, Target: h.Target, PinPath: fmt.Sprint(c.bpffs, "/slot", i),
			AttachTarget: &wire.AttachTarget{ProgramId: uint32(id), SubprogName: "absent"},
		})
	}

	if _, err = c.Instrument(c.t.Context(), load); err == nil {
		return errFalseSuccess
	}
	return checkSurvived(err)
}

func (c cilium) awaitRecovery(request *wire.PrepareRequest) error {
	response, err := c.Prepare(c.t.Context(), request)
	if err == nil {
		c.t.Log("Prepare does not repeat the failure, so a hook that the kernel refuses would stop Cilium's pods")
	}

	patience, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	for err != nil && wait.Sleep(patience, time.Second/2) {
		response, err = c.Prepare(c.t.Context(), request)
	}

	switch {
	case err != nil:
		return fmt.Errorf("one failed load would block pods for over a minute with Always: %w", err)
	case len(response.Hooks) == 0:
		return errors.New("the extension hides a failed load, so pods would start without its hooks even with Always")
	}
	return nil
}
