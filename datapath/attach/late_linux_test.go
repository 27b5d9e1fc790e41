package attach_test

import (
	"errors"
	"os"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/attach"
)

// losePins closes an attachment, removes all pins, and opens it again.
func (w *wire) losePins(t *testing.T, a *attach.Attachment) *attach.Attachment {
	require.NoError(t, errors.Join(a.Close(), os.RemoveAll(w.Root)))
	return w.open(t, "a")
}

func TestEveryWayKeepsAnOrphansRule(t *testing.T) {
	t.Parallel()
	type way func(t *testing.T, w *wire, a *attach.Attachment, load func() *attach.Generation)
	ways := map[string]way{
		"steps": func(t *testing.T, w *wire, _ *attach.Attachment, load func() *attach.Generation) {
			require.NoError(t, load().Activate(w.points(clsact)))
		},
		"after a discarded load": func(t *testing.T, w *wire, _ *attach.Attachment, load func() *attach.Generation) {
			require.NoError(t, load().Discard())
			require.NoError(t, load().Activate(w.points(clsact)))
		},
		"after a failed activation": func(t *testing.T, w *wire, _ *attach.Attachment, load func() *attach.Generation) {
			g := load()
			require.Error(t, g.Activate(w.failing(w.points(clsact))))
			require.NoError(t, g.Activate(w.points(clsact)))
		},
		"after nil was refused": func(t *testing.T, w *wire, a *attach.Attachment, load func() *attach.Generation) {
			g := load()
			require.ErrorContains(t, g.Activate(nil), "pass all points")
			require.ErrorContains(t, failure(a.Apply(bare(t, firewall(clsact)), nil)), "pass all points")
			require.Nil(t, a.Active())
			require.NoError(t, g.Activate(w.points(clsact)))
		},
		"add": func(t *testing.T, w *wire, a *attach.Attachment, load func() *attach.Generation) {
			require.NoError(t, load().Activate(attach.Points{}))
			require.NoError(t, load().Activate(nil))
			require.NoError(t, a.Add(w.point(clsact), "clsact"))
		},
	}

	for name, spec := range map[string]*ebpf.CollectionSpec{"own": firewall(clsact), "pinned": pinnedFirewall()} {
		spec.Programs["extra"] = program(ebpf.SchedCLS, "extra", exit(-1))
		for how, replace := range ways {
			t.Run(name+" "+how, func(t *testing.T) {
				w, a := orphanedFirewall(t, spec)
				f := w.trickle(t, clsact)
				replace(t, w, a, func() *attach.Generation { return must(a.Load(bare(t, spec), pinsIn(w.Root)))(t) })
				requireRuns(t, a, a.Active(), w.points(clsact))

				must(a.ApplyWith(bare(t, spec), nil, pinsIn(w.Root)))(t)
				f.check(t)
			})
		}
	}
}

// Another attachment, or a load that was never activated, has put a new map at the lost pin.
func TestApplyFillsAnEmptyMapAtALostPin(t *testing.T) {
	t.Parallel()
	w, a := orphanedFirewall(t, pinnedFirewall())
	other := must(w.open(t, "b").ApplyWith(bare(t, pinnedFirewall()), attach.Points{}, pinsIn(w.Root)))(t)

	must(a.ApplyWith(bare(t, pinnedFirewall()), w.points(clsact), pinsIn(w.Root)))(t)
	assert.True(t, w.guards(t, clsact))
	assert.EqualValues(t, 1, lookup[uint32](t, other.Collection.Maps["rules"], 0))
}

// withState returns a collection whose program "clsact" holds a map, so that the map outlives its pins.
func withState(m *ebpf.MapSpec) *ebpf.CollectionSpec {
	spec := firewall(clsact)
	spec.Maps["state"] = m
	return spec
}

// orphanedState leaves an orphan whose maps fill has written. It binds all maps to the program.
func orphanedState(t *testing.T, spec *ebpf.CollectionSpec,
	fill func(*ebpf.Collection) error,
) (*wire, *attach.Attachment) {
	w := newWire(t)
	a, o := w.open(t, "a"), pinsIn(w.Root)
	o.Loader = func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
		c := must(ebpf.NewCollectionWithOptions(spec, o))(t)
		for _, m := range c.Maps {
			require.NoError(t, c.Programs["clsact"].BindMap(m))
		}
		return c, nil
	}

	c := must(a.ApplyWith(bare(t, spec), w.points(clsact), o))(t).Collection
	setRule(t, c)
	require.NoError(t, fill(c))
	return w, w.losePins(t, a)
}

func TestWritesBeforeActivateJoinAnOrphansData(t *testing.T) {
	t.Parallel()
	spec := withVariables(withState(hash(8, nil)), map[string]byte{"theirs": 0, "both": 0, "limit": 5})
	spec.Maps["state"].Contents = []ebpf.MapKV{{Key: uint32(4), Value: uint64(4)}, {Key: uint32(5), Value: uint64(5)}}
	spec.Maps["events"] = &ebpf.MapSpec{Type: ebpf.RingBuf, MaxEntries: uint32(os.Getpagesize())}
	w, a := orphanedState(t, spec, func(c *ebpf.Collection) error {
		m := c.Maps["state"]
		return errors.Join(m.Put(uint32(1), uint64(1)), m.Put(uint32(2), uint64(1)), m.Delete(uint32(4)),
			c.Variables["theirs"].Set(uint32(1)), c.Variables["both"].Set(uint32(1)))
	})

	g := must(a.Load(bare(t, spec), attach.LoadOptions{}))(t)
	m, v := must(g.Collection.Maps["state"].Clone())(t), g.Collection.Variables
	defer m.Close()
	require.NoError(t, errors.Join(m.Put(uint32(2), uint64(2)), m.Put(uint32(3), uint64(2)), v["both"].Set(uint32(2))))
	g.Collection.Close()
	require.NoError(t, g.Activate(w.points(clsact)))

	for key, want := range map[uint32]uint64{1: 1, 2: 2, 3: 2, 5: 5} {
		assert.Equal(t, want, lookup[uint64](t, m, key), key)
	}
	assert.ErrorIs(t, m.Lookup(uint32(4), new(uint64)), ebpf.ErrKeyNotExist)
	assert.Equal(t, []uint32{1, 2, 5}, []uint32{valueOf(t, v["theirs"]), valueOf(t, v["both"]), valueOf(t, v["limit"])})
}

func TestStepsApplyTheRulesToAnOrphansChangedMap(t *testing.T) {
	t.Parallel()
	version := func(fields ...string) *ebpf.CollectionSpec { return withState(pinnedStats(fields...).Maps["state"]) }
	load := func(t *testing.T, o attach.LoadOptions) (*wire, *attach.Generation) {
		w, a := orphanedState(t, version("packets", "bytes"), func(c *ebpf.Collection) error {
			return c.Maps["state"].Put(uint32(0), [2]uint32{7, 7000})
		})
		o.Collection = pinsIn(w.Root).Collection
		return w, must(a.Load(bare(t, version("bytes", "packets")), o))(t)
	}

	t.Run("refused unless the caller fills it", func(t *testing.T) {
		w, g := load(t, attach.LoadOptions{})
		require.ErrorIs(t, g.Activate(w.points(clsact)), ebpf.ErrMapIncompatible)
		assert.True(t, w.guards(t, clsact))

		require.NoError(t, g.Collection.Maps["state"].Put(uint32(0), [2]uint32{1, 2}))
		require.NoError(t, g.Activate(w.points(clsact)))
		assert.Equal(t, [2]uint32{1, 2}, w.pinnedStats(t))
	})

	t.Run("migrated", func(t *testing.T) {
		w, g := load(t, attach.LoadOptions{Migrate: migrations{"state": swapFields}})
		require.NoError(t, g.Activate(w.points(clsact)))
		assert.Equal(t, [2]uint32{7000, 7}, lookup[[2]uint32](t, g.Collection.Maps["state"], 0))
	})

	t.Run("fresh", func(t *testing.T) {
		w, g := load(t, attach.LoadOptions{Fresh: []string{"state", "rules"}})
		require.NoError(t, g.Activate(w.points(clsact)))
		assert.False(t, w.guards(t, clsact))
	})
}

func TestNextLoadGetsTheMapsThatCannotBeCopied(t *testing.T) {
	t.Parallel()
	for _, pinning := range []ebpf.PinType{ebpf.PinNone, ebpf.PinByName} {
		spec := withState(&ebpf.MapSpec{Name: "state", Type: ebpf.Queue, ValueSize: 4, MaxEntries: 1, Pinning: pinning})
		w, a := orphanedState(t, spec, func(c *ebpf.Collection) error { return c.Maps["state"].Put(nil, uint32(7)) })
		err := must(a.Load(bare(t, spec), pinsIn(w.Root)))(t).Activate(w.points(clsact))
		require.ErrorContains(t, err, "call Load again")
		require.NoError(t, a.Close()) // the daemon exits

		a = w.open(t, "a")
		g := must(a.Load(bare(t, spec), pinsIn(w.Root)))(t)
		require.NoError(t, g.Activate(w.points(clsact)))
		var queued uint32
		require.NoError(t, g.Collection.Maps["state"].LookupAndDelete(nil, &queued))
		assert.EqualValues(t, 7, queued)

		require.NoError(t, errors.Join(a.Detach(), a.Close()))
		assert.NoDirExists(t, w.Root+"/a")
	}
}

func TestOrphansMasksAreKept(t *testing.T) {
	t.Parallel()
	for _, next := range [][]string{{guardHook, "meter/count"}, {"audit/log", guardHook, "meter/count"}} {
		w := newWire(t)
		a, plan := w.open(t, "a"), shared(t, guardHook, "meter/count")
		require.NoError(t, masksOf(t, plan, must(a.Apply(plan, w.points(clsact)))(t)).Set(w.Index, "meter"))

		a = w.losePins(t, a)
		require.NoError(t, must(a.Load(shared(t, next...), attach.LoadOptions{}))(t).Activate(w.points(clsact)))
		assert.False(t, w.guards(t, clsact), "steps")

		must(w.losePins(t, a).Apply(plan, w.points(clsact)))(t)
		assert.False(t, w.guards(t, clsact), "Apply")
	}
}

func TestStepsKeepAnOrphansTailCalls(t *testing.T) {
	t.Parallel()
	spec := withState(&ebpf.MapSpec{Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 2})
	foreign := must(temporary(t).Apply(bare(t, single(ebpf.SchedCLS, "p", exit(-1))), nil))(t).Collection.Programs["p"]
	w, a := orphanedState(t, spec, func(c *ebpf.Collection) error {
		held := must(c.Maps["state"].Clone())(t) // without a handle or a pin, the kernel empties the array
		t.Cleanup(func() { held.Close() })
		return errors.Join(held.Put(uint32(0), foreign), held.Put(uint32(1), foreign))
	})

	g := must(a.Load(bare(t, spec), attach.LoadOptions{}))(t)
	array, own := g.Collection.Maps["state"], g.Collection.Programs["clsact"]
	require.NoError(t, array.Put(uint32(1), own))
	require.NoError(t, g.Activate(w.points(clsact)))
	assert.Equal(t, idOf(t, foreign), lookup[ebpf.ProgramID](t, array, 0))
	assert.Equal(t, idOf(t, own), lookup[ebpf.ProgramID](t, array, 1))
}
