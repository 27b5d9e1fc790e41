package extension_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func scaled(t *testing.T, byHand, inCI int) int {
	if testenv.Everything(t) {
		return testenv.Scale(t, inCI)
	}
	return byHand
}

// testFaults checks each fault in an optional extension, in a required one, and in the upgrade of a required one.
func testFaults(t *testing.T, faults map[extensiontest.Fault]string) {
	for fault, message := range faults {
		t.Run(string(fault), func(t *testing.T) {
			r := newRig(t, extension.Options{Interval: time.Hour})
			hooks := []extension.Hook{{Kind: datapath.Pre, Name: "1"}, {Kind: datapath.Pre, Name: "2"}}
			r.add("good", extension.Always, &script{})
			r.add("bad", extension.BestEffort, &script{Fault: fault, Hooks: hooks})
			require.NoError(t, r.attach("a"))
			require.Equal(t, "good/pre", r.hooks("a"))
			require.Regexp(t, `(?s)extension "bad": .*`+message, r.Status().String())
			require.Zero(t, r.files("operations"))
			if !testenv.Everything(t) || inGuest() && fault != extensiontest.NoPin {
				return
			}

			r.register(extension.Extension{Name: "bad", Policy: extension.Always})
			require.Regexp(t, `(?s)extension "bad": .*`+message, r.attach("a"))
			require.Equal(t, "good/pre", r.hooks("a"))

			r.serve("bad", &script{})
			require.NoError(t, r.attach("a"))
			r.serve("bad", &script{Fault: fault, Hooks: hooks})
			require.NoError(t, r.attach("a"))
			require.Equal(t, "degraded, bad cached, good attached", r.summary("a"))
			require.Equal(t, "bad/pre good/pre", r.hooks("a"))
		})
	}
}

func TestFaultyAnswers(t *testing.T) {
	t.Parallel()
	faults := map[extensiontest.Fault]string{
		extensiontest.FailsInPrepare:    "prepare: scripted failure",
		extensiontest.FailsInInstrument: "instrument: scripted failure",
		extensiontest.InvalidHooks:      `no program "missing".*the type is 7.*a constraint is 9`,
		extensiontest.BrokenObject:      "not an ELF file",
	}
	if testenv.Everything(t) {
		faults[extensiontest.ManyHooks] = "10000 hooks, and the limit is 64"
		faults[extensiontest.EmptyHooks] = "fields, and the limit is 65536"
		faults[extensiontest.HugeAnswer] = "larger than max"
	}
	testFaults(t, faults)
}

func TestGuestLyingExtensions(t *testing.T) {
	testenv.InGuest(t)
	testFaults(t, map[extensiontest.Fault]string{
		extensiontest.FailsInInstrument: "instrument: scripted failure",
		extensiontest.BrokenObject:      "allow Link",
		extensiontest.NoPin:             "open pin: no such file",
		extensiontest.PinsMap:           "the pin is not a program",
		extensiontest.PinsSymlink:       "the file is not a pin",
		extensiontest.WrongOwner:        "belongs to user 1, not 0",
		extensiontest.WrongType:         "has the type SchedCLS",
		extensiontest.WrongTarget:       `hook "1".*another target.*hook "2".*another target`,
		extensiontest.WrongName:         `receipt is for "other"`,
		extensiontest.WrongTag:          `receipt is for "tc_pre" with tag "0123456789abcdef"`,
	})
}

func TestHungExtensionOpensTheBreaker(t *testing.T) {
	t.Parallel()
	for _, fault := range []extensiontest.Fault{extensiontest.HangsInPrepare, extensiontest.HangsInInstrument} {
		t.Run(string(fault), func(t *testing.T) {
			t.Parallel()
			r := newRig(t, extension.Options{Pause: time.Minute})
			r.add("good", extension.Always, &script{})
			r.serve("hung", &script{Fault: fault})
			r.register(extension.Extension{Name: "hung", Timeout: time.Second})
			require.NoError(t, r.attach("a"))
			r.eventually(func() bool { return strings.Contains(fmt.Sprint(r.health("hung").Err), "paused after a timeout") })
			calls := r.health("hung").Prepare.Count
			require.NoError(t, r.attach("b"))
			require.Equal(t, "degraded, good attached, hung omitted", r.summary("b"))
			require.Equal(t, calls, r.health("hung").Prepare.Count)
			r.serve("hung", &script{})
			r.await("b", "ready, good attached, hung attached")
		})
	}
}

// Each extension answers only after the other has been called.
func TestBothPhasesAreParallel(t *testing.T) {
	t.Parallel()
	r, meet := newRig(t, extension.Options{}), make(chan struct{})
	for _, name := range []string{"a", "b"} {
		r.add(name, extension.Always, &script{Step: func(ctx context.Context, _ string) {
			select {
			case meet <- struct{}{}:
			case <-meet:
			case <-ctx.Done():
			}
		}})
	}
	require.NoError(t, r.attach("pod"))
}

func TestSlowLoadDoesNotDelayOthers(t *testing.T) {
	t.Parallel()
	r, proceed := newRig(t, extension.Options{}), make(chan struct{})
	impatient, giveUp := context.WithCancel(t.Context())
	r.add("slow", extension.Always, &script{Step: func(context.Context, string) {
		if impatient.Err() == nil {
			giveUp()
			<-proceed
		}
	}})
	release := sync.OnceFunc(func() { close(proceed) })
	defer release()
	require.ErrorIs(t, r.Attach(impatient, pod("first")), context.Canceled)
	require.NoError(t, r.attach("second"))
	release()
	require.NoError(t, r.Wait(t.Context(), "first"))
	require.Equal(t, "slow/pre", r.hooks("first"))
}

func TestRefusedObjects(t *testing.T) {
	t.Parallel()
	cases := []struct {
		message, program, flags string
		limits                  extension.Limits
		ownsShared              bool
	}{
		{message: "is refused by the verifier", program: "unsafe"},
		{
			message: "pinned by name.*instructions, and the limit is 9.*4 maps, and the limit is 1",
			limits:  extension.Limits{Instructions: 9, Maps: 1}, ownsShared: true,
		},
		{message: "has a program of type XDP", program: "without_frags"},
		{message: "file descriptor.*bytes in maps", flags: "-DDESCRIPTOR -DENTRIES=100000000"},
	}
	for _, c := range cases[:min(scaled(t, 2, len(cases)), len(cases))] {
		r := newRig(t, extension.Options{Limits: c.limits})
		if c.program == "" {
			c.program = "from_own"
		}
		s := server(object(t, strings.Fields(c.flags)...), c.program)
		if c.ownsShared {
			s.HostMaps = nil
		}
		r.serveOwn("bad", s)
		r.register(extension.Extension{Name: "bad", Policy: extension.BestEffort})
		r.add("good", extension.BestEffort, &script{})
		require.NoError(t, r.attach("a"))
		require.Regexp(t, "(?s)"+c.message, r.status("a").Extensions[0].Err)
		if c.limits == (extension.Limits{}) {
			require.Equal(t, "good/pre", r.hooks("a"))
		}
	}
}

// The loader stands for a verifier that needs too long for the hook.
func TestVerifierDeadline(t *testing.T) {
	t.Parallel()
	r, a := newRig(t, extension.Options{Limits: extension.Limits{Verifier: time.Millisecond}}), pod("a")
	var late atomic.Int32
	a.Load.Loader = func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
		if len(spec.Maps) > 0 {
			late.Add(1)
			<-t.Context().Done()
		}
		return ebpf.NewCollectionWithOptions(spec, o)
	}
	r.add("complex", extension.BestEffort, &script{Deny: true})
	require.NoError(t, r.Attach(t.Context(), a))
	require.ErrorContains(t, r.status("a").Extensions[0].Err, "timeout after 1ms in the verifier")
	for range 3 {
		require.NoError(t, r.Attach(t.Context(), a))
	}
	require.LessOrEqual(t, late.Load(), int32(1), "abandoned loads do not pile up")
	require.Equal(t, pass, r.verdict("a"))
}

// Each extension fits alone, and two of them exceed the 64 hooks of a shared program. The small one is the last by
// name, and fits beside either.
func TestOptionalExtensionYields(t *testing.T) {
	t.Parallel()
	r, a := newRig(t, extension.Options{}), pod("a")
	a.Plan.Shared = entry
	var hooks []extension.Hook
	for i := range 33 {
		hooks = append(hooks, extension.Hook{Kind: datapath.Pre, Name: fmt.Sprint(i)})
	}
	r.add("optional", extension.BestEffort, &script{Hooks: hooks})
	r.add("required", extension.Always, &script{Hooks: hooks})
	r.add("small", extension.BestEffort, &script{})
	require.NoError(t, r.Attach(t.Context(), a))
	require.Equal(t, "degraded, optional omitted, required attached, small attached", r.summary("a"))

	r.register(extension.Extension{Name: "optional", Policy: extension.Always})
	r.register(extension.Extension{Name: "small", Policy: extension.Always})
	a.Name = "b"
	err := r.Attach(t.Context(), a)
	require.ErrorContains(t, err, `extension "required": its hooks do not load together`)
	require.NotContains(t, err.Error(), `extension "small"`)
}
