package extension_test

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const guestReleased = "/released"

// buildReleased builds testdata/released in the tree of the last release, and returns its path.
func buildReleased(t testing.TB) string {
	const script = `cp -r "$TESTS/testdata/released" .; go build -buildvcs=false -ldflags='-s -w' -o "$BIN" ./released`
	return filepath.Join(testenv.Released(t, script), "released")
}

// The release attaches an extension through a host, and a hook through package attach. This version takes both over,
// the release returns, and this version changes the maps. No packet passes a hook meanwhile.
func TestBothPinsOfTheReleaseAreTakenOver(t *testing.T) {
	testenv.BPF(t)
	testenv.Since(t, 6, 6, "TCX")
	program, objectFile := guestReleased, filepath.Join(t.TempDir(), "object")
	if !inGuest() {
		testenv.Long(t)
		program = buildReleased(t)
	}
	t.Parallel()
	require.NoError(t, os.WriteFile(objectFile, compile(t, "state.c"), 0o600))
	r, hosted, own := newRig(t, extension.Options{}), newNamespace(t), newNamespace(t)
	runReleased := func(want string) {
		r.stop()
		out, err := exec.CommandContext(t.Context(), program,
			objectFile, r.options.Root, r.socket("meter"), fmt.Sprint(r.link), hosted.Path(), own.Path()).CombinedOutput()
		require.NoError(t, err, "%s", out)
		require.Equal(t, want, string(out))
	}
	runReleased("1 1")
	streams := []*traffic{startTraffic(t, hosted), startTraffic(t, own)}
	linksBefore := r.links()
	r.register(extension.Extension{Name: "meter", Policy: extension.Always})

	// takeOver checks the counts of the release, and that the variable has not lost the runs of the hooks.
	var runs uint64
	takeOver := func(v release, names []string, want uint64) {
		v.Drop = true
		p := r.run("meter", v)
		r.start()
		require.NoError(t, r.Attach(t.Context(), guarded(hosted.Path())))
		require.NoError(t, r.outcome(p))
		require.Equal(t, want, p.flow(t, 1)[1])
		require.GreaterOrEqual(t, p.runs(t), runs)
		r.eventually(func() bool { return p.runs(t) > runs+10 })
		runs = p.runs(t)
		p.stop()

		a := must(attach.Open(t.Context(), r.options.Root+"-own", "a"))(t)
		defer a.Close()
		var runsBefore, runsAfter uint64
		variable := ownPlan(t, release{}, "count").Variables(entry, "acme.io", "count")["runs"]
		r.eventually(func() bool {
			return a.Active().Collection.Variables[variable].Get(&runsBefore) == nil && runsBefore > 0
		})
		_, err := a.Apply(ownPlan(t, release{Variant: swapped}, names...), nil)
		require.ErrorIs(t, err, ebpf.ErrMapIncompatible)
		plan := ownPlan(t, v, names...)
		c := must(a.Apply(plan, nil))(t).Collection
		var value [2]uint64
		require.NoError(t, c.Maps[plan.Maps(entry, "acme.io", "count")["flows"]].Lookup(uint32(1), &value))
		require.NoError(t, c.Variables[plan.Variables(entry, "acme.io", "count")["runs"]].Get(&runsAfter))
		require.Equal(t, want, value[1])
		require.GreaterOrEqual(t, runsAfter, runsBefore)
	}
	takeOver(release{Entries: 8}, []string{"count"}, 1)
	runReleased("2 2")

	refused := r.run("meter", release{Variant: swapped, Entries: 8})
	r.start()
	require.NoError(t, r.Attach(t.Context(), guarded(hosted.Path())))
	require.ErrorContains(t, r.outcome(refused), "values have changed")
	r.stop()
	takeOver(release{Variant: more, Entries: 16}, []string{"added", "count"}, 2)

	require.Equal(t, linksBefore, r.links())
	for _, s := range streams {
		require.NotZero(t, s.sent.Load())
		require.Zero(t, s.received.Load())
	}
}

// links returns the links of the host's attachment "a", and of the one beside its root.
func (r *rig) links() (ids []link.ID) {
	for _, dir := range []string{"/attachments", "-own"} {
		l := must(link.LoadPinnedLink(must(filepath.Glob(r.options.Root + dir + "/a/links/*"))(r.t)[0], nil))(r.t)
		ids = append(ids, must(l.Info())(r.t).ID)
		require.NoError(r.t, l.Close())
	}
	return ids
}

// ownPlan returns a plan with hooks of one object that drops all packets.
func ownPlan(t *testing.T, v release, names ...string) *datapath.Plan {
	return planWith(t, pod("").Spec, v, names...)
}

func planWith(t *testing.T, spec *ebpf.CollectionSpec, v release, names ...string) *datapath.Plan {
	object := compile(t, "state.c", strings.Fields(v.Variant)...)
	code := must(ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object)))(t)
	code.Maps["flows"].MaxEntries = max(v.Entries, 8)
	require.NoError(t, code.Variables["verdict"].Set(int32(drop)))
	var hooks []datapath.Hook
	for _, name := range names {
		hooks = append(hooks, datapath.Hook{
			Owner: "acme.io", Name: name, Entrypoint: entry, Kind: datapath.Pre, Collection: code, Program: "count",
		})
	}
	return must(datapath.NewPlan(spec, hooks, datapath.Options{}))(t)
}

// Cilium does not call a restarted process, so no host runs here.
func TestGuestRestartResumesWithThePinnedMaps(t *testing.T) {
	testenv.InGuest(t)
	r, first := counting(t)
	require.NoError(t, r.outcome(first))
	counted := first.flow(t, 0)
	r.stop()
	first.stop()

	other := r.run("meter", release{Variant: more})
	require.Nil(t, other.flows(), "the verifier has not accepted this version")
	other.stop()

	require.Equal(t, counted, r.run("meter", release{}).flow(t, 0))
}
