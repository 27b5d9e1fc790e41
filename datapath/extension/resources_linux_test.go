package extension_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"runtime"
	"runtime/pprof"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A load stops at each of its steps, until the host has made another load and removed its entry from the cache.
// A lock between loads and the removal of entries would stop all three.
func TestBothLoadsAndRemovalsDoNotWaitForEachOther(t *testing.T) {
	t.Parallel()
	r, a := newRig(t, extension.Options{Timeout: time.Hour, Limits: extension.Limits{Verifier: time.Hour}}), pod("held")
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	var other atomic.Bool // the steps belong to the other load
	reached, proceed, ended := make(chan string), make(chan struct{}), make(chan error, 1)
	hold := func(_ context.Context, step string) {
		if other.Load() {
			return
		}
		select {
		case reached <- step:
		case <-ctx.Done():
		}
		select {
		case <-proceed:
		case <-ctx.Done():
		}
	}
	a.Load.Loader = func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
		hold(ctx, "load")
		return ebpf.NewCollectionWithOptions(spec, o)
	}
	r.add("guard", extension.Always, &script{Deny: true, Step: hold})
	other.Store(true)
	require.NoError(t, r.Attach(ctx, extensiontest.Datapath(extension.Device))) // it has the extension's maps
	other.Store(false)
	go func() { ended <- r.Attach(ctx, a) }()
	for range []string{"prepare", "prepared", "load", "instrument", "instrumented"} {
		select {
		case err := <-ended:
			t.Fatalf("the load ended before its last step: %v", err)
		case step := <-reached:
			other.Store(true)
			entries := r.files("cache")
			require.NoError(t, r.Attach(ctx, extensiontest.Datapath(extension.XDP)), step)
			require.Equal(t, entries+1, r.files("cache"), step)
			require.NoError(t, r.Detach(ctx, "xdp"), step)
			r.eventually(func() bool { return r.files("cache") == entries })
			other.Store(false)
			proceed <- struct{}{}
		}
	}
	require.NoError(t, <-ended)
	require.Equal(t, drop, r.verdict("held"))
}

// goroutines is a profiler label. A goroutine inherits the labels of its creator, so other tests do not count.
type goroutines string

func (g goroutines) start(t *testing.T, fn func()) {
	pprof.Do(t.Context(), pprof.Labels("owner", string(g)), func(context.Context) { fn() })
}

// await waits until exactly n goroutines have the label.
func (g goroutines) await(t *testing.T, n int) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		var profile strings.Builder
		require.NoError(c, pprof.Lookup("goroutine").WriteTo(&profile, 1))
		_, groups, _ := strings.Cut(profile.String(), "\n")
		total, stacks := 0, ""
		for group := range strings.SplitSeq(groups, "\n\n") {
			if count := 0; strings.Contains(group, string(g)) {
				_, _ = fmt.Sscan(group, &count)
				total, stacks = total+count, stacks+group+"\n"
			}
		}
		assert.Equal(c, n, total, stacks)
	}, time.Minute, 50*time.Millisecond)
}

// Loads end early in each way, and the host ends during a call.
func TestGoroutinesEnd(t *testing.T) {
	t.Parallel()
	const idle = 3 // Run, its periodic work and the source
	host, servers := goroutines(rand.Text()), goroutines(rand.Text())
	var r *rig
	host.start(t, func() { r = newRig(t, extension.Options{Timeout: time.Hour}) })
	host.await(t, idle)
	var stops []func()
	add := func(e extension.Extension, s *script) {
		servers.start(t, func() { stops = append(stops, r.serve(e.Name, s)) })
		host.start(t, func() { r.register(e) }) // the source delivers on this goroutine
	}
	// abandon returns during a call that does not end.
	abandon := func(name string) {
		impatient, giveUp := context.WithCancel(t.Context())
		defer giveUp()
		add(extension.Extension{Name: name},
			&script{Fault: extensiontest.HangsInPrepare, Step: func(context.Context, string) { giveUp() }})
		require.ErrorIs(t, r.Attach(impatient, pod("a")), context.Canceled)
	}

	add(extension.Extension{Name: "good"}, &script{})
	for _, fault := range []extensiontest.Fault{
		extensiontest.FailsInPrepare, extensiontest.InvalidHooks, extensiontest.FailsInInstrument,
	} {
		add(extension.Extension{Name: "bad", Policy: extension.Always}, &script{Fault: fault})
		require.Equal(t, "bad", blamed(t, r.attach("a")))
	}
	add(extension.Extension{Name: "bad", Policy: extension.Always, Timeout: 50 * time.Millisecond},
		&script{Fault: extensiontest.HangsInInstrument})
	require.ErrorIs(t, r.attach("a"), extension.ErrUnavailable)
	r.unregister("bad")
	refused := pod("a")
	refused.Load.Loader = func(*ebpf.CollectionSpec, ebpf.CollectionOptions) (*ebpf.Collection, error) {
		return nil, errors.ErrUnsupported
	}
	require.ErrorIs(t, r.Attach(t.Context(), refused), errors.ErrUnsupported)
	require.NoError(t, r.Detach(t.Context(), "a"))
	abandon("hung")
	r.unregister("hung")
	r.unregister("good")
	patient, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	require.NoError(t, r.Detach(patient, "a"), "the call ends with the registration")
	host.await(t, idle)

	abandon("last")
	go r.stop()
	host.await(t, 0)
	for _, stop := range stops {
		stop()
	}
	servers.await(t, 0)
}

// lie is an answer, and a part of the host's error.
type lie struct {
	message string
	answer  func() *wire.PrepareResponse
}

func repeated(n int, h *wire.HookSpec) func() *wire.PrepareResponse {
	return func() *wire.PrepareResponse {
		return &wire.PrepareResponse{Hooks: slices.Repeat([]*wire.HookSpec{h}, n)}
	}
}

var lies = map[string]lie{
	"128 MiB": {"larger than max", func() *wire.PrepareResponse {
		return &wire.PrepareResponse{Cookie: strings.Repeat("x", 128<<20)}
	}},
	"empty hooks":  {"fields, and the limit", repeated(1_000_000, &wire.HookSpec{})},
	"10,000 hooks": {"hooks, and the limit", repeated(10_000, &wire.HookSpec{Type: wire.HookType_PRE, Target: entry})},
	"constraints": {"a constraint is", repeated(64, &wire.HookSpec{
		Constraints: slices.Repeat([]*wire.Constraint{{Plugin: strings.Repeat("x", 240)}}, 256),
	})},
}

func serveLie(ctx context.Context, socket string, l lie) error {
	s := server(nil, "")
	s.Socket, s.HostMaps, s.Instrument = socket, nil, func(context.Context, *extension.Loaded) error { return nil }
	s.GRPC = append(s.GRPC, grpc.ChainUnaryInterceptor(func(ctx context.Context, request any,
		info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
	) (any, error) {
		if info.FullMethod == wire.Prepare {
			return l.answer(), nil
		}
		return next(ctx, request)
	}))
	return extension.Serve(ctx, s)
}

// The extension is another process, and the test is not parallel, so the allocations are the host's.
// Their sum does not depend on the garbage collector, and limits the peak.
func TestLiesNeedBoundedMemory(t *testing.T) {
	testenv.Long(t)
	for name, l := range lies {
		t.Run(name, func(t *testing.T) {
			r := newRig(t, extension.Options{Interval: time.Hour})
			extensiontest.Start(t, r.socket("liar"), func(ctx context.Context, socket string) error {
				return child{Role: "liar", Socket: socket, Lie: name}.run(ctx, nil)
			})
			r.register(extension.Extension{Name: "liar", Policy: extension.BestEffort})
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			require.NoError(t, r.attach("a"))
			runtime.ReadMemStats(&after)
			require.ErrorContains(t, r.status("a").Extensions[0].Err, l.message)
			allocated := after.TotalAlloc - before.TotalAlloc
			t.Logf("%d KiB allocated", allocated>>10)
			require.Less(t, allocated, uint64(64<<20))
			require.Less(t, len(r.Status().String()), 8<<10)
		})
	}
}
