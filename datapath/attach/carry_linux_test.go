package attach_test

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func structOf(name string, fields ...string) btf.Type {
	s := &btf.Struct{Name: name, Size: uint32(4 * len(fields))}
	for i, field := range fields {
		s.Members = append(s.Members, btf.Member{Name: field, Type: &btf.Int{Name: "u32", Size: 4}, Offset: btf.Bits(32 * i)})
	}
	return s
}

func hash(entries uint32, value btf.Type) *ebpf.MapSpec {
	return &ebpf.MapSpec{
		Name: "state", Type: ebpf.Hash, KeySize: 4, ValueSize: 8, MaxEntries: entries,
		Key: &btf.Int{Name: "u32", Size: 4}, Value: value,
	}
}

// withVariables adds sections with variables of four bytes. Those with the initial value 0 are in .bss.
func withVariables(spec *ebpf.CollectionSpec, initial map[string]byte) *ebpf.CollectionSpec {
	spec.Variables = map[string]*ebpf.VariableSpec{}
	for _, name := range slices.Sorted(maps.Keys(initial)) {
		section := ".data"
		if initial[name] == 0 {
			section = ".bss"
		}
		if spec.Maps[section] == nil {
			spec.Maps[section] = &ebpf.MapSpec{Name: section, Type: ebpf.Array, KeySize: 4, MaxEntries: 1}
		}
		m := spec.Maps[section]
		spec.Variables[name] = &ebpf.VariableSpec{
			Name: name, SectionName: section, Offset: m.ValueSize, Value: []byte{initial[name], 0, 0, 0},
		}
		m.ValueSize += 4
		m.Contents = []ebpf.MapKV{{Key: uint32(0), Value: make([]byte, m.ValueSize)}}
	}
	return spec
}

func withMap(m *ebpf.MapSpec) *ebpf.CollectionSpec {
	spec := single(ebpf.SchedCLS, "p", exit(-1))
	spec.Maps = map[string]*ebpf.MapSpec{"state": m}
	return spec
}

func lookup[V any](t testing.TB, m *ebpf.Map, key uint32) (value V) {
	t.Helper()
	require.NoError(t, m.Lookup(key, &value))
	return value
}

func valueOf(t testing.TB, v *ebpf.Variable) (value uint32) {
	t.Helper()
	require.NoError(t, v.Get(&value))
	return value
}

func TestChangedLayoutIsRefusedUnlessMigrated(t *testing.T) {
	t.Parallel()
	a := temporary(t)
	first := must(a.Apply(bare(t, withMap(hash(4, structOf("stats", "packets", "bytes")))), nil))(t)
	require.NoError(t, first.Collection.Maps["state"].Put(uint32(1), [2]uint32{7, 7000}))
	renamed := &btf.Typedef{Name: "stats_t", Type: structOf("other", "packets", "bytes")}
	g := must(a.Apply(bare(t, withMap(hash(4, renamed))), nil))(t)
	assert.Equal(t, [2]uint32{7, 7000}, lookup[[2]uint32](t, g.Collection.Maps["state"], 1))

	swapped := bare(t, withMap(hash(4, structOf("stats", "bytes", "packets"))))
	err := failure(a.Apply(swapped, nil))
	assert.ErrorIs(t, err, ebpf.ErrMapIncompatible)
	assert.ErrorContains(t, err, "from {u32 packets at 0, u32 bytes at 4} to {u32 bytes at 0, u32 packets at 4}")
	misspelled := attach.LoadOptions{Migrate: map[string]func(_, _ *ebpf.Map) error{"slate": nil}}
	assert.ErrorContains(t, failure(a.Load(swapped, misspelled)), `no map "slate"`)
	load := func(migrate func(from, to *ebpf.Map) error) (*attach.Generation, error) {
		return a.Load(swapped, attach.LoadOptions{Migrate: map[string]func(_, _ *ebpf.Map) error{"state": migrate}})
	}
	assert.ErrorIs(t, failure(load(func(_, _ *ebpf.Map) error { return os.ErrInvalid })), os.ErrInvalid)
	assert.ErrorIs(t, must(load(nil))(t).Collection.Maps["state"].Lookup(uint32(1), new(uint64)), ebpf.ErrKeyNotExist)
	g = must(load(func(from, to *ebpf.Map) error {
		old := lookup[[2]uint32](t, from, 1)
		return to.Put(uint32(1), [2]uint32{old[1], old[0]})
	}))(t)
	assert.Equal(t, [2]uint32{7000, 7}, lookup[[2]uint32](t, g.Collection.Maps["state"], 1))
}

func TestMapGainsOrLosesItsOwner(t *testing.T) {
	t.Parallel()
	const ofBuiltPlan = "dp_from_pod__acme__deny__state"
	for _, c := range []struct{ old, next, kept []string }{
		{old: []string{"state"}, next: []string{"acme/state"}, kept: []string{"acme/state"}},
		{old: []string{"acme/state"}, next: []string{"state"}, kept: []string{"state"}},
		{old: []string{ofBuiltPlan}, next: []string{"acme/state", "other/state"}, kept: []string{"acme/state"}},
		{old: []string{"state"}, next: []string{"state", "acme/state"}, kept: []string{"state"}},
		{old: []string{"acme/state"}, next: []string{"other/state", "acme/other"}},
		{old: []string{"state"}, next: []string{"acme/state", "other/state"}},
		{old: []string{"acme/state", "other/state"}, next: []string{"state"}},
	} {
		a := temporary(t)
		apply := func(keys []string) map[string]*ebpf.Map {
			spec := &ebpf.CollectionSpec{Maps: map[string]*ebpf.MapSpec{}}
			for _, key := range keys {
				spec.Maps[key] = hash(4, structOf("stats", "packets", "bytes"))
			}
			return must(a.Apply(bare(t, spec), nil))(t).Collection.Maps
		}
		for _, m := range apply(c.old) {
			require.NoError(t, m.Put(uint32(1), uint64(7)))
		}

		var kept []string
		for key, m := range apply(c.next) {
			if m.Lookup(uint32(1), new(uint64)) == nil {
				kept = append(kept, key)
			}
		}
		assert.Equal(t, c.kept, kept, "from %v to %v", c.old, c.next)
	}
}

func TestResizedMapIsCopied(t *testing.T) {
	t.Parallel()
	cpus := must(ebpf.PossibleCPU())(t)
	for _, typ := range []ebpf.MapType{ebpf.Hash, ebpf.Array, ebpf.LRUHash, ebpf.PerCPUHash, ebpf.PerCPUArray} {
		a, perCPU := temporary(t), typ == ebpf.PerCPUHash || typ == ebpf.PerCPUArray
		load := func(entries uint32) (*attach.Generation, error) {
			return a.Load(bare(t, withMap(&ebpf.MapSpec{Type: typ, KeySize: 4, ValueSize: 4, MaxEntries: entries})),
				attach.LoadOptions{})
		}
		put := func(g *attach.Generation, key, value uint32) {
			var v any = value
			if perCPU {
				v = slices.Repeat([]uint32{value}, cpus)
			}
			require.NoError(t, g.Collection.Maps["state"].Put(key, v))
		}
		old := must(load(1024 * uint32(cpus)))(t)
		require.NoError(t, old.Activate(nil))
		for key := range uint32(4) {
			put(old, key, 1)
		}
		assert.ErrorContains(t, failure(load(3)), "max_entries of 3", typ)
		next := must(load(2048 * uint32(cpus)))(t)
		put(old, 1, 2) // the old programs run until the activation
		put(old, 2, 2)
		put(old, 4, 2)
		put(next, 2, 3)
		require.NoError(t, next.Activate(nil))
		for key, want := range []uint32{1, 2, 3, 1, 2} {
			if m := next.Collection.Maps["state"]; perCPU {
				assert.Equal(t, slices.Repeat([]uint32{want}, cpus), lookup[[]uint32](t, m, uint32(key)), typ)
			} else {
				assert.Equal(t, want, lookup[uint32](t, m, uint32(key)), typ)
			}
		}
	}
}

func TestChangesThatWouldLoseData(t *testing.T) {
	t.Parallel()
	one := ebpf.MapKV{Key: uint32(0), Value: uint32(1)}
	queue := func(entries uint32) *ebpf.MapSpec {
		return &ebpf.MapSpec{Type: ebpf.Queue, ValueSize: 4, MaxEntries: entries}
	}
	variable := func(size int) *ebpf.CollectionSpec {
		spec := withVariables(withMap(cell("")), map[string]byte{"a": 0, "b": 0})
		delete(spec.Variables, "b")
		spec.Variables["a"].Value = make([]byte, size)
		return spec
	}
	for reason, specs := range map[string][2]*ebpf.CollectionSpec{
		"written at run time":                      {withMap(cell("")), withMap(cell("", one))},
		"Type: Array changed to Hash":              {withMap(cell("")), withMap(hash(1, nil))},
		"this Queue cannot be copied":              {withMap(queue(1)), withMap(queue(2))},
		`"a" has changed from 4 bytes to 8 bytes:`: {variable(4), variable(8)},
	} {
		a := temporary(t)
		if m := must(a.Apply(bare(t, specs[0]), nil))(t).Collection.Maps["state"]; m.Type() == ebpf.Array {
			require.NoError(t, m.Put(uint32(0), uint32(9)))
		}
		err := failure(a.Apply(bare(t, specs[1]), nil))
		assert.ErrorIs(t, err, ebpf.ErrMapIncompatible)
		assert.ErrorContains(t, err, reason)
		must(a.Load(bare(t, specs[1]), attach.LoadOptions{FreshIfIncompatible: true}))(t)
	}
}

func TestVariablesAreKeptByName(t *testing.T) {
	t.Parallel()
	w := &wire{paths: paths{Root: bpffs(t)}}
	a := w.open(t, "a")
	first := withVariables(withMap(cell("")), map[string]byte{"count": 0, "limit": 5, "mode": 0})
	must(a.Apply(bare(t, first), attach.Points{}))(t)
	require.NoError(t, a.Close())

	a = w.open(t, "a")
	var objects struct {
		Program *ebpf.Program  `ebpf:"p"`
		Count   *ebpf.Variable `ebpf:"count"`
		Mode    *ebpf.Variable `ebpf:"mode"`
	}
	require.NoError(t, a.Active().Collection.Assign(&objects))
	defer objects.Program.Close()
	require.NoError(t, errors.Join(objects.Count.Set(uint32(7)), objects.Mode.Set(uint32(8))))
	next := withVariables(withMap(cell("")), map[string]byte{"added": 0, "count": 0, "limit": 6, "mode": 1})
	values := map[string]uint32{}
	for name, v := range must(a.Apply(bare(t, next), nil))(t).Collection.Variables {
		values[name] = valueOf(t, v)
	}
	assert.Equal(t, map[string]uint32{"added": 0, "count": 7, "limit": 6, "mode": 8}, values)
}

func TestArrayKeepsProgramsFromRunTime(t *testing.T) {
	t.Parallel()
	a, spec := temporary(t), withMap(arrayOf("initial"))
	spec.Programs["initial"], spec.Programs["own"] = spec.Programs["p"].Copy(), spec.Programs["p"].Copy()
	spec.Maps["state"].MaxEntries = 4
	foreign := must(ebpf.NewProgram(spec.Programs["p"]))(t)
	defer foreign.Close()
	old := must(a.Apply(bare(t, spec), nil))(t).Collection
	require.NoError(t, old.Maps["state"].Put(uint32(1), old.Programs["own"]))
	g := must(a.Load(bare(t, spec), attach.LoadOptions{}))(t)
	require.NoError(t, old.Maps["state"].Put(uint32(3), foreign))
	require.NoError(t, g.Activate(nil))
	assert.Equal(t, idOf(t, old.Programs["own"]), lookup[ebpf.ProgramID](t, old.Maps["state"], 1), "for a rollback")

	spec.Maps["state"].MaxEntries = 8
	c := must(a.Apply(bare(t, spec), nil))(t).Collection
	for index, p := range map[uint32]*ebpf.Program{0: c.Programs["initial"], 1: c.Programs["own"], 3: foreign} {
		assert.Equal(t, idOf(t, p), lookup[ebpf.ProgramID](t, c.Maps["state"], index), index)
	}
	spec.Maps["state"].MaxEntries = 2
	assert.ErrorIs(t, failure(a.Apply(bare(t, spec), nil)), ebpf.ErrMapIncompatible)
}

// subject is an object of an owner, with the data that it must have.
type subject struct {
	owner, name string
	hooks       []datapath.Hook
	entries     uint32
	variables   map[string]byte
	mark        uint32
}

func (s *subject) code() *ebpf.CollectionSpec {
	spec := withVariables(withMap(hash(s.entries, nil)), s.variables)
	spec.Programs["p"].Instructions = append(asm.Instructions{
		asm.LoadMapPtr(asm.R1, 0).WithReference("state"), asm.LoadMapValue(asm.R1, 0, 0).WithReference(".bss"),
	}, exit(-1)...)
	return spec
}

func (s *subject) change(rng *rand.Rand) {
	switch rng.IntN(3) {
	case 0:
		s.entries = 4 << rng.IntN(3)
	case 1:
		s.variables = map[string]byte{"mark": 0, string(rune('a' + rng.IntN(26))): 0}
	default:
		s.hooks = nil
		for _, n := range rng.Perm(6)[:1+rng.IntN(3)] {
			s.hooks = append(s.hooks, datapath.Hook{
				Owner: s.owner, Name: fmt.Sprint(s.name, n/3), Entrypoint: fmt.Sprint("e", n%3), Kind: datapath.Pre,
				Program: "p", Priority: rng.IntN(5),
			})
		}
	}
}

// Hooks come, go and move, objects change, and the process restarts. All objects have maps with the same names.
func TestRandomSequencesKeepData(t *testing.T) {
	t.Parallel()
	spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{}}
	for _, name := range []string{"e0", "e1", "e2"} {
		spec.Programs[name] = program(ebpf.SchedCLS, name, exit(-1))
	}
	for seed := range testenv.Scale(t, 2) {
		w, rng, subjects := &wire{paths: paths{Root: bpffs(t)}}, rand.New(rand.NewPCG(uint64(seed), 33)), [4]*subject{}
		a := w.open(t, "a")
		for step := range 100 {
			switch i := rng.IntN(len(subjects)); {
			case subjects[i] == nil:
				subjects[i] = &subject{
					owner: []string{"acme.io", "other"}[i%2], name: fmt.Sprint("h", i), entries: 4,
					variables: map[string]byte{"mark": 0},
				}
				for subjects[i].hooks == nil {
					subjects[i].change(rng)
				}
			case rng.IntN(8) == 0:
				subjects[i] = nil
			case rng.IntN(8) == 0:
				require.NoError(t, a.Close())
				a = w.open(t, "a")
			default:
				subjects[i].change(rng)
			}
			applySubjects(t, a, spec, slices.DeleteFunc(slices.Clone(subjects[:]), func(s *subject) bool { return s == nil }),
				rng, fmt.Sprintf("seed %d, step %d", seed, step))
		}
	}
}

func applySubjects(t *testing.T, a *attach.Attachment, spec *ebpf.CollectionSpec,
	subjects []*subject, rng *rand.Rand, where string,
) {
	var hooks []datapath.Hook
	for _, s := range subjects {
		code := s.code()
		for _, h := range s.hooks {
			h.Collection = code
			hooks = append(hooks, h)
		}
	}
	plan := must(datapath.NewPlan(spec, hooks, datapath.Options{}))(t)
	c := must(a.Apply(plan, attach.Points{}))(t).Collection
	for _, s := range subjects {
		h := s.hooks[0]
		m := c.Maps[plan.Maps(h.Entrypoint, h.Owner, h.Name)["state"]]
		v := c.Variables[plan.Variables(h.Entrypoint, h.Owner, h.Name)["mark"]]
		var inMap uint64
		_ = m.Lookup(uint32(0), &inMap) // a new map is empty
		require.Equal(t, []uint32{s.mark, s.mark}, []uint32{uint32(inMap), valueOf(t, v)}, where)
		s.mark = rng.Uint32()
		require.NoError(t, errors.Join(m.Put(uint32(0), uint64(s.mark)), v.Set(s.mark)))
	}
}

func TestEmptyPointsDetach(t *testing.T) {
	t.Parallel()
	w := newWire(t, clsact)
	a := w.open(t, "a")
	must(a.Apply(guarded(t, clsact), w.points(clsact)))(t)
	must(a.Apply(guarded(t, clsact), nil))(t)
	assert.True(t, w.guards(t, clsact))
	must(a.Apply(guarded(t, clsact), attach.Points{}))(t)
	assert.False(t, w.guards(t, clsact))
}

func TestProgramsBelowAnotherBPFFSAreTakenOver(t *testing.T) {
	t.Parallel()
	eachKind(t, []kind{tcx, clsact, xdp, cgroup}, func(t *testing.T, w *wire, k kind) {
		spec := single(k.verdicts().typ, k.String(), k.guard(k.verdicts().pass))
		spec.Maps = map[string]*ebpf.MapSpec{"state": cell("state")}
		a := w.open(t, "a")
		require.NoError(t, must(a.Apply(bare(t, spec), w.points(k)))(t).Collection.Maps["state"].Put(uint32(0), uint32(7)))
		require.NoError(t, a.Close())
		require.NoError(t, unix.Mount("bpf", filepath.Dir(w.Root), "bpf", 0, ""))
		t.Cleanup(func() { assert.NoError(t, unix.Unmount(filepath.Dir(w.Root), unix.MNT_DETACH)) })

		if _, err := w.open(t, "other").Apply(bare(t, spec), w.points(k)); err != nil {
			require.ErrorIs(t, err, attach.ErrTaken, "the program of another attachment stays")
		}
		before := len(must(attach.Programs(w.point(k)))(t))
		a = w.open(t, "a")
		g := must(a.Apply(bare(t, spec), w.points(k)))(t)
		after := must(attach.Programs(w.point(k)))(t)
		assert.Len(t, after, before)
		assert.Equal(t, idOf(t, g.Collection.Programs[k.String()]), after[0].ID)
		assert.EqualValues(t, 7, lookup[uint32](t, g.Collection.Maps["state"], 0))
	})
}
