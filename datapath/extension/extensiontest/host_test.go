package extensiontest

import (
	"context"
	"maps"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

func TestKitFindsFaults(t *testing.T) {
	var started atomic.Bool
	failsAfterRestart := func(ctx context.Context, socket string) error {
		if started.Swap(true) {
			return (&Extension{Fault: FailsInPrepare}).Serve(ctx, socket)
		}
		return new(Extension).Serve(ctx, socket)
	}
	diesInInstrument := func(ctx context.Context, socket string) error {
		ctx, die := context.WithCancel(ctx)
		defer die()
		return (&Extension{Step: func(call context.Context, step string) {
			if step == "instrument" {
				die()
				<-call.Done()
			}
		}}).Serve(ctx, socket)
	}
	unhealthy := func(ctx context.Context, socket string) error {
		refuse := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if _, check := request.(*wire.CheckRequest); check {
				return nil, status.Error(codes.Unavailable, "not serving")
			}
			return next(ctx, request)
		}
		return extension.Serve(ctx, extension.Server{
			Socket: socket, Object: []byte(object), Prepare: new(Extension).prepare,
			GRPC: []grpc.ServerOption{grpc.ChainUnaryInterceptor(refuse)},
		})
	}
	var restarted atomic.Bool
	keepsOldSocket := func(ctx context.Context, socket string) error {
		if _, err := os.Stat(socket); restarted.Swap(true) && err == nil {
			return (&Extension{Hooks: []extension.Hook{}}).Serve(ctx, socket) // an error would stop this test
		}
		defer func() { _ = os.Remove(socket) }()
		return new(Extension).Serve(ctx, socket)
	}
	for _, c := range []struct {
		script, finding string
		serve           func(context.Context, string) error
	}{
		{"concurrent loads", "does not have hooks", (&Extension{Hooks: []extension.Hook{}}).Serve},
		{"restart", "scripted failure", failsAfterRestart},
		{"restart", "does not have hooks", keepsOldSocket},
		{"concurrent loads", "not serving", unhealthy},
		{"empty requests", "did not survive", diesInInstrument},
	} {
		script := scripts()[slices.IndexFunc(scripts(), func(s script) bool { return s.name == c.script })]
		require.ErrorContains(t, runScript(t,
			Subject{Serve: c.serve, Attachments: []extension.Attachment{Datapath(extension.XDP)}}, "linked", script), c.finding)
	}
}

func TestKitKnowsTheEntrypointsOfBothHosts(t *testing.T) {
	run := func(attachments []extension.Attachment, names ...string) error {
		e := &Extension{}
		for _, name := range names {
			e.Hooks = append(e.Hooks, extension.Hook{Entrypoint: name, Kind: datapath.Pre})
		}
		return runScript(t, Subject{Serve: e.Serve, Attachments: attachments}, "linked", script{})
	}

	for _, name := range []string{"to_pod", "xdp", "connect6", "cil_to_container"} {
		require.NoError(t, run(defaultAttachments(), name), name)
	}
	require.ErrorContains(t, run(defaultAttachments(), "to-pod"), " to_pod ")
	require.ErrorContains(t, run([]extension.Attachment{AgentDatapath(extension.Pod)}, "to-pod", "cil_to_container"),
		"[from_pod to_pod]")
}

// hooking serves an extension that hooks the programs that choose returns.
func hooking(choose func(*extension.Request) []string) func(context.Context, string) error {
	prepare := func(_ context.Context, r *extension.Request) (answer extension.Answer, _ error) {
		for _, name := range choose(r) {
			answer.Hooks = append(answer.Hooks, extension.Hook{Entrypoint: name, Kind: datapath.Pre, Program: "tc_pre"})
		}
		return answer, nil
	}
	return func(ctx context.Context, socket string) error {
		return extension.Serve(ctx, extension.Server{Socket: socket, Object: []byte(object), Prepare: prepare})
	}
}

func TestKitFindsHooksThatCiliumRefuses(t *testing.T) {
	onlyCilium := []extension.Attachment{Datapath(extension.Pod), Datapath(extension.Device)}
	sound := Subject{Serve: new(Extension).Serve, Attachments: onlyCilium}
	require.NoError(t, runCiliumScript(t, sound, cilium.checkEntrypoints))

	for finding, serve := range map[string]func(context.Context, string) error{
		"tail call":            hooking(func(r *extension.Request) []string { return slices.Sorted(maps.Keys(r.Programs)) }),
		"no entrypoint":        hooking(func(*extension.Request) []string { return []string{"from_pod"} }),
		"even with BestEffort": (&Extension{Fault: InvalidHooks}).Serve,
	} {
		s := Subject{Serve: serve, Attachments: onlyCilium}
		require.ErrorContains(t, runCiliumScript(t, s, cilium.checkEntrypoints), finding)

		s.Attachments = defaultAttachments()
		require.NoError(t, runCiliumScript(t, s, cilium.checkEntrypoints), "the extension may be meant for cnikit")
	}
}

func TestKitFindsAHiddenRefusal(t *testing.T) {
	var asked atomic.Bool
	givesUp := hooking(func(*extension.Request) []string {
		if asked.Swap(true) {
			return nil
		}
		return []string{"cil_from_container"}
	})

	s := Subject{Serve: givesUp, Attachments: []extension.Attachment{Datapath(extension.Pod)}}
	require.ErrorContains(t, runCiliumScript(t, s, cilium.checkRefusedHook), "hides a failed load")
}

func TestStrip(t *testing.T) {
	r := &wire.InstrumentRequest{
		Collection: &wire.Collection{Maps: map[string]*wire.Object{"m": {Id: 1, PinPath: "added"}}},
		Hooks:      []*wire.Slot{{Name: "added", AttachTarget: &wire.AttachTarget{SubprogName: "kept", PinPath: "added"}}},
	}
	strip(r)
	require.NotContains(t, r.String(), "added")
	require.Contains(t, r.String(), "kept")
}

func TestObjectHasTheProgramsOfItsSource(t *testing.T) {
	embedded, err := ebpf.LoadCollectionSpecFromReader(strings.NewReader(object))
	require.NoError(t, err)
	require.Equal(t, slices.Sorted(maps.Keys(datapathtest.Compile(t, "testdata/hooks.c").Programs)),
		slices.Sorted(maps.Keys(embedded.Programs)), "run go generate")
}
