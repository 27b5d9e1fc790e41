package extensiontest

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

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
	for _, c := range []struct {
		script, finding string
		serve           func(context.Context, string) error
	}{
		{"concurrent loads", "does not have hooks", (&Extension{Hooks: []extension.Hook{}}).Serve},
		{"restart", "scripted failure", failsAfterRestart},
		{"empty requests", "did not survive", diesInInstrument},
	} {
		script := scripts()[slices.IndexFunc(scripts(), func(s script) bool { return s.name == c.script })]
		require.ErrorContains(t, play(t,
			Subject{Serve: c.serve, Attachments: []extension.Attachment{Datapath(extension.XDP)}}, "linked", script), c.finding)
	}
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
