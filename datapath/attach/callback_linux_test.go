package attach_test

import (
	"strings"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/datapathtest"
)

func limiter(t *testing.T, flags string) *ebpf.CollectionSpec {
	return datapathtest.Compile(t, "testdata/timers.c", strings.Fields(flags)...)
}

func limitHook(owner, name string, object *ebpf.CollectionSpec) datapath.Hook {
	return datapath.Hook{
		Owner: owner, Name: name, Entrypoint: "p", Kind: datapath.Pre, Collection: object, Program: "limit",
	}
}

func hooked(t *testing.T, hooks ...datapath.Hook) *datapath.Plan {
	return must(datapath.NewPlan(single(ebpf.SchedCLS, "p", exit(-1)), hooks, datapath.Options{}))(t)
}

// requireRefills checks that more packets pass than one refill allows.
func requireRefills(t *testing.T, p *ebpf.Program) {
	t.Helper()
	passed := 0
	for deadline := time.Now().Add(time.Minute); passed < 10; {
		if datapathtest.Run(t, p, make([]byte, 64)).Verdict == -1 {
			passed++
		}
		require.True(t, time.Now().Before(deadline), "only %d packets have passed", passed)
	}
}

func TestTimersStayOnlyWithTheirCodeAndMaps(t *testing.T) {
	t.Parallel()
	w := &wire{paths: paths{Root: bpffs(t)}}
	a, first := w.open(t, "a"), limiter(t, "")
	plan := hooked(t, limitHook("acme", "limit", first))
	requireRefills(t, must(a.Apply(plan, attach.Points{}))(t).Collection.Programs["p"])
	require.NoError(t, a.Close())
	a = w.open(t, "a")

	called := limitHook("acme", "limit", first)
	called.Composition = datapath.Called
	other := limitHook("a", "other", limiter(t, "-DSTEP=2"))
	other.Kind = datapath.Observer
	for name, plan := range map[string]*datapath.Plan{
		"the same plan":          plan,
		"another composition":    hooked(t, called),
		"another name":           hooked(t, limitHook("acme", "first", first)),
		"other code for packets": hooked(t, limitHook("acme", "limit", limiter(t, "-DDENIAL=7"))),
		"another owner's timers": hooked(t, limitHook("acme", "limit", first), other),
	} {
		g, err := a.Apply(plan, nil)
		require.NoError(t, err, name)
		requireRefills(t, g.Collection.Programs["p"])
	}

	names := plan.Maps("p", "acme", "limit")
	must(a.Apply(plan, nil))(t)
	for flag, reason := range map[string]string{
		"-DMORE": names[".bss"], "-DENTRIES=2": names["ticks"], "-DSTEP=2": "previous code", "-DBURST=3": "previous code",
	} {
		next := hooked(t, limitHook("acme", "limit", limiter(t, flag)))
		err := failure(a.Apply(next, nil))
		require.ErrorIs(t, err, ebpf.ErrMapIncompatible, flag)
		assert.ErrorContains(t, err, reason)
		g := must(a.Load(next, attach.LoadOptions{Migrate: map[string]func(_, _ *ebpf.Map) error{names["clocks"]: nil}}))(t)
		require.NoError(t, g.Collection.Variables[next.Variables("p", "acme", "limit")["started"]].Set(uint32(0)))
		requireRefills(t, g.Collection.Programs["p"])
		require.NoError(t, g.Discard())
		requireRefills(t, a.Active().Collection.Programs["p"])
	}
}

// The maps of a callback may also change outside the rule for an object's own maps.
func TestTimersWithFreshPinnedAndSharedMaps(t *testing.T) {
	t.Parallel()
	refused := func(_ *attach.Generation, err error) {
		t.Helper()
		require.ErrorIs(t, err, ebpf.ErrMapIncompatible)
		require.ErrorContains(t, err, "its timers")
	}
	a, plan := temporary(t), bare(t, limiter(t, ""))
	must(a.Apply(plan, nil))(t)
	refused(a.Load(plan, attach.LoadOptions{Fresh: []string{".bss"}}))
	g := must(a.Load(plan, attach.LoadOptions{Fresh: []string{".bss", "clocks"}}))(t)
	requireRefills(t, g.Collection.Programs["limit"])

	a, pins := temporary(t), attach.LoadOptions{}
	pins.Collection.Maps.PinPath = bpffs(t)
	pinned := func(flags string) *datapath.Plan {
		spec := limiter(t, flags)
		spec.Maps["clocks"].Pinning = ebpf.PinByName
		return hooked(t, limitHook("acme", "limit", spec))
	}
	for range 2 {
		require.NoError(t, must(a.Load(pinned(""), pins))(t).Activate(nil))
	}
	refused(a.Load(pinned("-DMORE"), pins))
	refused(a.Load(pinned("-DSTEP=2"), pins))

	a = temporary(t)
	shared := func(entries uint32) *datapath.Plan {
		h := limitHook("acme", "limit", limiter(t, ""))
		h.SharedMaps = []string{"ticks"}
		spec := single(ebpf.SchedCLS, "p", exit(-1))
		spec.Maps = map[string]*ebpf.MapSpec{"ticks": h.Collection.Maps["ticks"].Copy()}
		spec.Maps["ticks"].MaxEntries = entries
		return must(datapath.NewPlan(spec, []datapath.Hook{h}, datapath.Options{}))(t)
	}
	must(a.Apply(shared(1), nil))(t)
	must(a.Apply(shared(1), nil))(t)
	refused(a.Apply(shared(2), nil))
}

// A map of maps hands its timers on, both in its initial maps and in those from run time.
func TestTimersInInnerMaps(t *testing.T) {
	t.Parallel()
	nested := func(flags string, contents ...ebpf.MapKV) *datapath.Plan {
		spec := limiter(t, flags)
		spec.Maps["outer"] = &ebpf.MapSpec{
			Type: ebpf.ArrayOfMaps, KeySize: 4, ValueSize: 4, MaxEntries: 2, InnerMap: spec.Maps["clocks"].Copy(),
			Contents: contents,
		}
		spec.Programs["user"] = program(ebpf.SchedCLS, "user", append(jump("outer")[:1], exit(0)...))
		return bare(t, spec)
	}
	for _, contents := range [][]ebpf.MapKV{nil, {{Key: uint32(0), Value: "clocks"}}} {
		a := temporary(t)
		must(a.Apply(nested("", contents...), nil))(t)
		must(a.Apply(nested("", contents...), nil))(t)
		next := nested("-DMORE", contents...)
		err := failure(a.Load(next, attach.LoadOptions{Fresh: []string{"clocks"}}))
		assert.ErrorIs(t, err, ebpf.ErrMapIncompatible)
		assert.ErrorContains(t, err, `keep map "outer"`)
		must(a.Load(next, attach.LoadOptions{Fresh: []string{"clocks", "outer"}}))(t)
	}
}

func redirecting(typ ebpf.MapType) *ebpf.CollectionSpec {
	spec := single(ebpf.XDP, "xdp", exit(2))
	spec.Programs["target"] = program(ebpf.XDP, "target", exit(2))
	spec.Programs["target"].AttachType = ebpf.AttachXDPDevMap
	if typ == ebpf.CPUMap {
		spec.Programs["target"].AttachType = ebpf.AttachXDPCPUMap
	}
	spec.Maps = map[string]*ebpf.MapSpec{"targets": {Type: typ, KeySize: 4, ValueSize: 8, MaxEntries: 3}}
	return spec
}

func TestRedirectTargetsGetTheNewPrograms(t *testing.T) {
	t.Parallel()
	for _, typ := range []ebpf.MapType{ebpf.DevMap, ebpf.DevMapHash, ebpf.CPUMap} {
		w, spec := newWire(t), redirecting(typ)
		a, target := w.open(t, "a"), uint32(w.Index) // or the size of a queue
		foreign := datapathtest.Load(t, spec).Programs["target"]
		inNear := func(fn func() error) { require.NoError(t, w.near.Do(fn)) }
		apply := func(points attach.Points) (c *ebpf.Collection) {
			inNear(func() error {
				g, err := a.Apply(bare(t, spec), points)
				if err == nil {
					c = g.Collection
				}
				return err
			})
			return c
		}
		c := apply(attach.Points{attach.XDP{Interface: w.Index}: "xdp"})
		inNear(func() error {
			return c.Maps["targets"].Put(uint32(0), [2]uint32{target, uint32(c.Programs["target"].FD())})
		})
		if typ != ebpf.CPUMap { // its keys are processors
			inNear(func() error { return c.Maps["targets"].Put(uint32(1), [2]uint32{target, uint32(foreign.FD())}) })
			inNear(func() error { return c.Maps["targets"].Put(uint32(2), [2]uint32{target}) })
		}
		for range 2 {
			c = apply(nil)
			want := [][2]uint32{{target, uint32(idOf(t, c.Programs["target"]))}, {target, uint32(idOf(t, foreign))}, {target}}
			for key, value := range want {
				if key == 0 || typ != ebpf.CPUMap {
					assert.Equal(t, value, lookup[[2]uint32](t, c.Maps["targets"], uint32(key)), typ)
				}
			}
		}
		if typ != ebpf.CPUMap {
			apply(w.points(xdp))
			assert.ErrorContains(t, failure(a.Apply(bare(t, spec), nil)), "another network namespace")
			must(a.Load(bare(t, spec), attach.LoadOptions{FreshIfIncompatible: true}))(t)
		}
	}
}

func TestProgramsWithoutASuccessorAreRefused(t *testing.T) {
	t.Parallel()
	a, spec := temporary(t), withMap(&ebpf.MapSpec{Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1})
	spec.Programs["own"] = spec.Programs["p"].Copy()
	c := must(a.Apply(bare(t, spec), nil))(t).Collection
	require.NoError(t, c.Maps["state"].Put(uint32(0), c.Programs["own"]))
	delete(spec.Programs, "own")
	assert.ErrorIs(t, failure(a.Apply(bare(t, spec), nil)), ebpf.ErrMapIncompatible)
	c = must(a.Load(bare(t, spec), attach.LoadOptions{FreshIfIncompatible: true}))(t).Collection
	assert.ErrorIs(t, c.Maps["state"].Lookup(uint32(0), new(uint32)), ebpf.ErrKeyNotExist)

	a, spec = temporary(t), redirecting(ebpf.CPUMap)
	template := spec.Maps["targets"]
	spec.Maps["targets"] = &ebpf.MapSpec{
		Type: ebpf.ArrayOfMaps, KeySize: 4, ValueSize: 4, MaxEntries: 1, InnerMap: template,
	}
	inner := must(ebpf.NewMap(template))(t)
	defer inner.Close()
	require.NoError(t, must(a.Apply(bare(t, spec), nil))(t).Collection.Maps["targets"].Put(uint32(0), inner))
	c = must(a.Apply(bare(t, spec), nil))(t).Collection
	require.NoError(t, inner.Put(uint32(0), [2]uint32{64, uint32(c.Programs["target"].FD())}))
	assert.ErrorContains(t, failure(a.Apply(bare(t, spec), nil)), "in an inner map")
}
