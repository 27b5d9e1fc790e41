package attach_test

import (
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const guardHook = "firewall/guard"

// shared returns a plan whose shared entrypoint "clsact" has hooks in this order. Only guardHook drops packets.
func shared(t testing.TB, ids ...string) *datapath.Plan {
	var hooks []datapath.Hook
	for i, id := range ids {
		code := exit(-1)
		if id == guardHook {
			code = clsact.guard(-1)
		}
		owner, name, _ := strings.Cut(id, "/")
		hooks = append(hooks, datapath.Hook{
			Owner: owner, Name: name, Entrypoint: "clsact", Kind: datapath.Pre, Priority: i,
			Collection: single(ebpf.SchedCLS, "hook", code), Program: "hook",
		})
	}
	return must(datapath.NewPlan(single(ebpf.SchedCLS, "clsact", exit(-1)), hooks, datapath.Options{Shared: "clsact"}))(t)
}

func masksOf(t testing.TB, plan *datapath.Plan, g *attach.Generation) *datapath.Masks {
	t.Helper()
	return must(plan.Masks("clsact", g.Collection.Maps))(t)
}

func TestMasksDecideAfterTheHooksChange(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	a := w.open(t, "a")
	apply := func(ids ...string) *datapath.Masks {
		plan := shared(t, ids...)
		return masksOf(t, plan, must(a.Apply(plan, w.points(clsact)))(t))
	}

	require.NoError(t, apply(guardHook, "meter/count").Set(w.Index, "meter"))
	masks := apply("audit/log", guardHook, "meter/count")
	assert.False(t, w.guards(t, clsact), "a new hook has moved the bits")

	require.NoError(t, masks.Set(w.Index, "firewall"))
	apply("meter/count")
	apply("meter/count", guardHook)
	assert.True(t, w.guards(t, clsact), "the hook has returned")
}

// maskModel is an attachment with the selections that its masks must have.
type maskModel struct {
	*testing.T
	rng      *rand.Rand
	selected map[int][]string // by interface; absent without a mask
}

// version is a generation with its hooks.
type version struct {
	hooks []string
	plan  *datapath.Plan
	masks *datapath.Masks
}

var maskedInterfaces = []int{1, 2, 16383, 16384, math.MaxInt32}

func (m *maskModel) load(a *attach.Attachment) (*attach.Generation, version) {
	all := []string{"a/1", "a/2", "a/3", "b/1", "b/2", "c/1"}
	m.rng.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })

	v := version{hooks: all[:m.rng.IntN(len(all)+1)]}
	v.plan = shared(m, v.hooks...)
	g := must(a.Load(v.plan, attach.LoadOptions{}))(m)
	v.masks = masksOf(m, v.plan, g)
	return g, v
}

// write sets or deletes the mask of an interface.
func (m *maskModel) write(v version, index int) {
	if m.rng.IntN(4) == 0 {
		delete(m.selected, index)
		require.NoError(m, v.masks.Delete(index))
		return
	}

	names := []string{}
	for _, id := range v.hooks {
		names = append(names, [][]string{{id}, {id[:1]}, nil, nil}[m.rng.IntN(4)]...)
	}
	m.selected[index] = names
	require.NoError(m, v.masks.Set(index, names...))
}

func (m *maskModel) check(v version, when string) {
	for _, index := range maskedInterfaces {
		names, masked := m.selected[index]
		want := slices.DeleteFunc(slices.Clone(v.hooks), func(id string) bool {
			return masked && !slices.Contains(names, id) && !slices.Contains(names, id[:1])
		})
		require.ElementsMatch(m, want, must(v.masks.Hooks(index))(m), "%s: interface %d with %q", when, index, names)
	}
}

// Hooks come, go and move, the process restarts or rolls back, and masks are written at every step.
func TestRandomSequencesKeepMasks(t *testing.T) {
	t.Parallel()
	for seed := range testenv.Scale(t, 1) {
		m := &maskModel{T: t, rng: rand.New(rand.NewPCG(uint64(seed), 34)), selected: map[int][]string{}}
		w := &wire{paths: paths{Root: bpffs(t)}}
		a := w.open(t, "a")
		g, active := m.load(a)
		require.NoError(t, g.Activate(attach.Points{}))

		for range 30 {
			indexes := m.rng.Perm(len(maskedInterfaces))
			m.write(active, maskedInterfaces[indexes[0]])
			g, next := m.load(a)
			m.check(next, "after Load")

			m.write(active, maskedInterfaces[indexes[1]])
			m.write(next, maskedInterfaces[indexes[2]])
			require.NoError(t, g.Activate(nil))
			m.check(next, "after Activate")

			for range m.rng.IntN(3) {
				m.write(next, maskedInterfaces[m.rng.IntN(len(maskedInterfaces))])
				require.NoError(t, a.Rollback())
				active, next = next, active
				m.check(next, "after Rollback")
			}

			active = next
			if m.rng.IntN(4) == 0 {
				require.NoError(t, a.Close())
				a = w.open(t, "a")
				active.masks = masksOf(t, active.plan, a.Active())
			}
		}
	}
}

func TestMaskOfTheNewGenerationWins(t *testing.T) {
	t.Parallel()
	a, first, second := temporary(t), shared(t, "a/1", "b/1"), shared(t, "a/1", "b/1", "c/1")
	old := masksOf(t, first, must(a.Apply(first, nil))(t))
	g := must(a.Load(second, attach.LoadOptions{}))(t)

	require.NoError(t, masksOf(t, second, g).Set(1, "b", "c"))
	require.NoError(t, old.Set(1, "a"))
	require.NoError(t, g.Activate(nil))
	assert.Equal(t, []string{"b/1", "c/1"}, must(masksOf(t, second, g).Hooks(1))(t))

	require.NoError(t, a.Rollback())
	assert.Equal(t, []string{"b/1"}, must(old.Hooks(1))(t))
}
