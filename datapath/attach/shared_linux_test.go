package attach_test

import (
	"errors"
	"os"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
)

type migrations = map[string]func(from, to *ebpf.Map) error

// pinnedStats returns a collection whose map "state" is pinned by name, and has values with these fields.
func pinnedStats(fields ...string) *ebpf.CollectionSpec {
	spec := withMap(hash(4, structOf("stats", fields...)))
	spec.Maps["state"].Pinning = ebpf.PinByName
	return spec
}

// countedStats returns an attachment whose pinned map has counted 7 packets and 7,000 bytes.
func countedStats(t *testing.T) (*wire, *attach.Attachment) {
	w := &wire{paths: paths{Root: bpffs(t)}}
	a := w.open(t, "a")
	g := must(a.ApplyWith(bare(t, pinnedStats("packets", "bytes")), attach.Points{}, pinsIn(w.Root)))(t)
	require.NoError(t, g.Collection.Maps["state"].Put(uint32(0), [2]uint32{7, 7000}))
	return w, a
}

func (w *wire) pinnedStats(t *testing.T) [2]uint32 {
	m := must(ebpf.LoadPinnedMap(w.Root+"/state", nil))(t)
	defer m.Close()
	return lookup[[2]uint32](t, m, 0)
}

func swapFields(from, to *ebpf.Map) error {
	var old [2]uint32
	if err := from.Lookup(uint32(0), &old); err != nil {
		return err
	}
	return to.Put(uint32(0), [2]uint32{old[1], old[0]})
}

func TestSharedMapWithAnotherLayoutIsRefused(t *testing.T) {
	t.Parallel()
	w, a := countedStats(t)
	swapped := pinnedStats("bytes", "packets")
	swapped.Maps["state"].Contents = []ebpf.MapKV{{Key: uint32(0), Value: [2]uint32{}}}

	discarding, passing := pinsIn(w.Root), attach.LoadOptions{}
	discarding.FreshIfIncompatible = true
	passing.Collection.MapReplacements = map[string]*ebpf.Map{"state": a.Active().Collection.Maps["state"]}
	for name, o := range map[string]attach.LoadOptions{"pin": pinsIn(w.Root), "discard": discarding, "pass": passing} {
		for _, at := range []*attach.Attachment{a, temporary(t)} { // only the first has stored the layout
			assert.ErrorIs(t, failure(at.ApplyWith(bare(t, swapped), nil, o)), ebpf.ErrMapIncompatible, name)
		}
	}
	assert.Equal(t, [2]uint32{7, 7000}, w.pinnedStats(t))

	loader := func(spec *ebpf.CollectionSpec, _ ebpf.CollectionOptions) (*ebpf.Collection, error) {
		return ebpf.NewCollectionWithOptions(spec, pinsIn(w.Root).Collection)
	}
	err := failure(a.Load(bare(t, pinnedStats("bytes", "packets")), attach.LoadOptions{Loader: loader}))
	assert.ErrorIs(t, err, ebpf.ErrMapIncompatible, "the loader alone knows the pin")

	require.NoError(t, os.Remove(w.Root+"/state"))
	must(a.ApplyWith(bare(t, swapped), nil, pinsIn(w.Root)))(t)
	assert.Zero(t, w.pinnedStats(t))
}

func TestForeignMapIsComparedByTheFieldsThatBothName(t *testing.T) {
	t.Parallel()
	nested := func(fields ...string) btf.Type {
		array := &btf.Array{Index: &btf.Int{Name: "u32", Size: 4}, Type: structOf("pair", fields...), Nelems: 1}
		return &btf.Struct{Name: "stats", Size: 8, Members: []btf.Member{{Name: "pairs", Type: array}}}
	}
	load := func(theirs, ours btf.Type) error {
		a, m := temporary(t), must(ebpf.NewMap(hash(4, theirs)))(t)
		defer m.Close()
		o := ebpf.CollectionOptions{MapReplacements: map[string]*ebpf.Map{"state": m}}
		return failure(a.Load(bare(t, withMap(hash(4, ours))), attach.LoadOptions{Collection: o}))
	}

	assert.NoError(t, load(structOf("theirs", "packets", "bytes"), structOf("ours", "packets", "octets")))
	assert.NoError(t, load(structOf("theirs", "packets", "bytes"), &btf.Int{Name: "u64", Size: 8}))
	assert.NoError(t, load(nested("packets", "bytes"), nested("packets", "bytes")))
	assert.ErrorContains(t, load(nested("packets", "bytes"), nested("bytes", "packets")),
		`its field "bytes" has 32 bits at bit 32, not 32 at 0`)
}

func TestMigratedMapTakesOverItsPin(t *testing.T) {
	t.Parallel()
	w, a := countedStats(t)
	swapped, o := bare(t, pinnedStats("bytes", "packets")), pinsIn(w.Root)
	o.Migrate = migrations{"state": swapFields}

	g := must(a.Load(swapped, o))(t)
	require.Error(t, g.Activate(attach.Points{attach.TailCall{Array: w.Root + "/absent"}: "p"}))
	assert.Equal(t, [2]uint32{7, 7000}, w.pinnedStats(t), "before the activation")

	require.NoError(t, g.Activate(nil))
	assert.Equal(t, [2]uint32{7000, 7}, w.pinnedStats(t))
	require.NoError(t, a.Rollback())
	assert.Equal(t, [2]uint32{7, 7000}, w.pinnedStats(t))

	for range 2 { // the second start has nothing to convert
		require.NoError(t, a.Close())
		a = w.open(t, "a")
		g = must(a.ApplyWith(swapped, nil, o))(t)
		assert.Equal(t, [2]uint32{7000, 7}, lookup[[2]uint32](t, g.Collection.Maps["state"], 0))
	}

	larger := pinnedStats("bytes", "packets")
	larger.Maps["state"].MaxEntries = 8
	must(a.ApplyWith(bare(t, larger), nil, o))(t)
	assert.Equal(t, [2]uint32{7000, 7}, w.pinnedStats(t), "a resized map is copied")
}

func TestRecoveryMovesThePinOfAMigratedMap(t *testing.T) {
	t.Parallel()
	w, a := countedStats(t)
	o := pinsIn(w.Root)
	o.Migrate = migrations{"state": swapFields}
	must(a.Load(bare(t, pinnedStats("bytes", "packets")), o))(t)

	// Leave the directory as a process does that is killed during the activation.
	require.NoError(t, errors.Join(os.Rename(w.Root+"/a/2-loaded", w.Root+"/a/2-activating"), a.Close()))
	require.Equal(t, 2, w.open(t, "a").Active().Number)
	assert.Equal(t, [2]uint32{7000, 7}, w.pinnedStats(t))
}

func TestMapKeepsItsDataWhenItGetsAPin(t *testing.T) {
	t.Parallel()
	w := &wire{paths: paths{Root: bpffs(t)}}
	a := w.open(t, "a")
	g := must(a.Apply(bare(t, withMap(hash(4, structOf("stats", "packets", "bytes")))), attach.Points{}))(t)
	require.NoError(t, g.Collection.Maps["state"].Put(uint32(0), [2]uint32{7, 7000}))

	must(a.ApplyWith(bare(t, pinnedStats("packets", "bytes")), nil, pinsIn(w.Root)))(t)
	assert.Equal(t, [2]uint32{7, 7000}, w.pinnedStats(t))
}

func TestMapOfAHookKeepsItsDataWhenItsPinComesAndGoes(t *testing.T) {
	t.Parallel()
	w := &wire{paths: paths{Root: bpffs(t)}}
	a := w.open(t, "a")
	apply := func(owner string, pinning ebpf.PinType) *ebpf.Map {
		code := withMap(hash(4, structOf("stats", "packets", "bytes")))
		code.Maps["state"].Pinning = pinning
		use := asm.LoadMapPtr(asm.R1, 0).WithReference("state")
		code.Programs["p"].Instructions = append(asm.Instructions{use}, exit(-1)...)

		hook := datapath.Hook{Owner: owner, Name: "h", Entrypoint: "e", Kind: datapath.Pre, Collection: code, Program: "p"}
		plan := must(datapath.NewPlan(single(ebpf.SchedCLS, "e", exit(-1)), []datapath.Hook{hook}, datapath.Options{}))(t)
		g := must(a.ApplyWith(plan, attach.Points{}, pinsIn(w.Root)))(t)
		return g.Collection.Maps[plan.Maps("e", owner, "h")["state"]]
	}
	require.NoError(t, apply("acme", ebpf.PinNone).Put(uint32(0), [2]uint32{7, 7000}))

	apply("acme", ebpf.PinByName)
	assert.Equal(t, [2]uint32{7, 7000}, w.pinnedStats(t))
	assert.Equal(t, [2]uint32{7, 7000}, lookup[[2]uint32](t, apply("acme", ebpf.PinNone), 0))

	apply("acme", ebpf.PinByName)
	var value [2]uint32
	assert.ErrorIs(t, apply("other", ebpf.PinNone).Lookup(uint32(0), &value), ebpf.ErrKeyNotExist, "another owner's map")
}

func TestHandlesLeavePinsByNameAlone(t *testing.T) {
	t.Parallel()
	w, a := countedStats(t)
	use := func(handle pinnable) {
		require.NoError(t, errors.Join(handle.Unpin(), handle.Pin(w.Root+"/tools"), handle.Unpin()))
		require.Equal(t, [2]uint32{7, 7000}, w.pinnedStats(t))
	}
	use(a.Active().Collection.Maps["state"]) // the loader has created it

	var loaded *ebpf.Collection
	o := pinsIn(w.Root)
	o.Loader = func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
		c := must(ebpf.NewCollectionWithOptions(spec, o))(t)
		loaded = &ebpf.Collection{Maps: map[string]*ebpf.Map{"state": c.Maps["state"]}}
		return c, c.Programs["p"].Pin(w.Root + "/program")
	}
	g := must(a.ApplyWith(bare(t, pinnedStats("packets", "bytes")), nil, o))(t)
	use(g.Collection.Maps["state"]) // the loader has opened it
	use(loaded.Maps["state"])
	use(g.Collection.Programs["p"])
	assert.FileExists(t, w.Root+"/program")
}

func TestMapWhosePinByNameIsLost(t *testing.T) {
	t.Parallel()
	same, swapped := pinnedStats("packets", "bytes"), pinnedStats("bytes", "packets")
	larger, array := same.Copy(), same.Copy()
	larger.Maps["state"].MaxEntries = 8
	array.Maps["state"].Type = ebpf.Array

	for name, c := range map[string]struct {
		spec    *ebpf.CollectionSpec
		options attach.LoadOptions
		want    [2]uint32
	}{
		"is kept":   {spec: same, want: [2]uint32{7, 7000}},
		"is copied": {spec: larger, want: [2]uint32{7, 7000}},
		"is migrated": {
			swapped, attach.LoadOptions{Migrate: migrations{"state": swapFields}}, [2]uint32{7000, 7},
		},
		"is new if it is fresh":      {spec: same, options: attach.LoadOptions{Fresh: []string{"state"}}},
		"is new with another layout": {spec: swapped},
		"is new with another type":   {spec: array},
	} {
		t.Run(name, func(t *testing.T) {
			w, a := countedStats(t)
			require.NoError(t, os.Remove(w.Root+"/state"))
			c.options.Collection = pinsIn(w.Root).Collection
			m := must(a.ApplyWith(bare(t, c.spec), nil, c.options))(t).Collection.Maps["state"]

			var got [2]uint32
			if err := m.Lookup(uint32(0), &got); !errors.Is(err, ebpf.ErrKeyNotExist) {
				require.NoError(t, err)
			}
			assert.Equal(t, c.want, got)

			require.NoError(t, m.Put(uint32(0), [2]uint32{1, 2}))
			assert.Equal(t, [2]uint32{1, 2}, w.pinnedStats(t), "the pin leads to the generation's map")
		})
	}
}

func TestResizedPinnedMapIsRefusedWithAdvice(t *testing.T) {
	t.Parallel()
	w, a := countedStats(t)
	larger, o := pinnedStats("packets", "bytes"), pinsIn(w.Root)
	larger.Maps["state"].MaxEntries = 8

	err := failure(a.ApplyWith(bare(t, larger), nil, o))
	require.ErrorIs(t, err, ebpf.ErrMapIncompatible)
	require.ErrorContains(t, err, "LoadOptions.Migrate")

	o.Migrate = migrations{"state": nil}
	must(a.ApplyWith(bare(t, larger), nil, o))(t)
	assert.Equal(t, [2]uint32{7, 7000}, w.pinnedStats(t))
}
