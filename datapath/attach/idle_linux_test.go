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

// These tests replace an orphan when the attachment already has an active generation.

func (w *wire) restart(t *testing.T, a *attach.Attachment) *attach.Attachment {
	require.NoError(t, a.Close())
	return w.open(t, "a")
}

// filter returns a clsact point that is not the wire's.
func (w *wire) filter(handle uint32) attach.Point {
	point := w.point(clsact).(attach.Clsact)
	point.Egress, point.Handle = true, handle
	return point
}

func entriesOf(t *testing.T, a *attach.Attachment) map[uint32]uint64 {
	entries, all := map[uint32]uint64{}, a.Active().Collection.Maps["state"].Iterate()
	for key, value := uint32(0), uint64(0); all.Next(&key, &value); {
		entries[key] = value
	}
	require.NoError(t, all.Err())
	return entries
}

func putOne(c *ebpf.Collection) error { return c.Maps["state"].Put(uint32(1), uint64(1)) }

func TestOrphansDataOutlastsGenerationsWithoutPoints(t *testing.T) {
	t.Parallel()
	for name, pinning := range map[string]ebpf.PinType{"own": ebpf.PinNone, "pinned": ebpf.PinByName} {
		for _, way := range []string{"apply", "add", "add behind a new point", "only loaded"} {
			t.Run(name+" "+way, func(t *testing.T) {
				spec := withState(hash(8, nil))
				spec.Maps["state"].Pinning = pinning
				w, a := orphanedState(t, spec, putOne)
				plan, o, want := bare(t, spec), pinsIn(w.Root), map[uint32]uint64{1: 1, 2: 2}

				g := must(a.Load(plan, o))(t)
				require.NoError(t, g.Collection.Maps["state"].Put(uint32(2), uint64(2)))
				if way != "only loaded" {
					require.NoError(t, errors.Join(g.Activate(attach.Points{}), attach.Retire(a)))
				} else if pinning == ebpf.PinNone {
					delete(want, 2)
				}

				a = w.restart(t, a)
				switch way {
				case "add":
					require.ErrorContains(t, a.Add(w.point(clsact), "clsact"), "apply the plan again")
					must(a.ApplyWith(plan, nil, o))(t)
					require.NoError(t, a.Add(w.point(clsact), "clsact"))
				case "add behind a new point":
					must(a.ApplyWith(plan, nil, o))(t)
					require.NoError(t, errors.Join(a.Add(w.filter(1), "clsact"), a.Add(w.point(clsact), "clsact")))
				default:
					must(a.ApplyWith(plan, w.points(clsact), o))(t)
				}
				assert.True(t, w.guards(t, clsact))
				assert.Equal(t, want, entriesOf(t, a))
			})
		}
	}
}

func TestAdviceKeepsAQueueAfterAGenerationWithoutPoints(t *testing.T) {
	t.Parallel()
	spec := withState(&ebpf.MapSpec{Name: "state", Type: ebpf.Queue, ValueSize: 4, MaxEntries: 1, Pinning: ebpf.PinByName})
	w, a := orphanedState(t, spec, func(c *ebpf.Collection) error { return c.Maps["state"].Put(nil, uint32(7)) })
	plan, o := bare(t, spec), pinsIn(w.Root)
	must(a.ApplyWith(plan, attach.Points{}, o))(t)

	a = w.restart(t, a)
	require.ErrorContains(t, failure(a.ApplyWith(plan, w.points(clsact), o)), "detach the attachment, remove")
	require.NoError(t, errors.Join(a.Detach(), os.Remove(w.Root+"/state")))

	var queued uint32
	g := must(a.ApplyWith(plan, w.points(clsact), o))(t)
	require.NoError(t, g.Collection.Maps["state"].LookupAndDelete(nil, &queued))
	assert.EqualValues(t, 7, queued)
}

func TestRunningAttachmentRefusesAnOrphansData(t *testing.T) {
	t.Parallel()
	spec := withState(hash(8, nil))
	w, a := orphanedState(t, spec, putOne)
	plan := bare(t, spec)
	must(a.Apply(plan, attach.Points{w.filter(1): "clsact"}))(t)

	both := attach.Points{w.filter(1): "clsact", w.point(clsact): "clsact"}
	require.ErrorContains(t, failure(a.Apply(plan, both)), "Takeover")
	a = w.restart(t, a)
	require.ErrorContains(t, a.Add(w.point(clsact), "clsact"), "Takeover")
	assert.True(t, w.guards(t, clsact))

	id := must(attach.Programs(w.point(clsact)))(t)[0].ID
	require.NoError(t, a.Add(w.takeover(clsact, id), "clsact"))
	assert.Empty(t, entriesOf(t, a))
}

func TestOrphansDataIsInheritedOnce(t *testing.T) {
	t.Parallel()
	w, plan := newWire(t), bare(t, firewall(clsact))
	a := w.open(t, "a")
	setRule(t, must(a.Apply(plan, attach.Points{w.filter(1): "clsact", w.point(clsact): "clsact"}))(t).Collection)

	a = w.losePins(t, a)
	rules := must(a.Apply(plan, attach.Points{}))(t).Collection.Maps["rules"]
	require.NoError(t, a.Add(w.filter(1), "clsact"))
	require.EqualValues(t, 1, lookup[uint32](t, rules, 0))
	require.NoError(t, rules.Put(uint32(0), uint32(0)))

	must(a.Apply(plan, nil))(t)
	require.NoError(t, w.restart(t, a).Add(w.point(clsact), "clsact"))
	assert.False(t, w.guards(t, clsact), "the rule was deleted")
}

func TestRunningAttachmentReplacesAnOrphanWithoutData(t *testing.T) {
	t.Parallel()
	w, plan := newWire(t), bare(t, firewall(clsact))
	a := w.open(t, "a")
	must(a.Apply(plan, w.points(clsact)))(t)

	a = w.losePins(t, a)
	setRule(t, must(a.Apply(plan, attach.Points{w.filter(1): "clsact"}))(t).Collection)
	require.NoError(t, w.restart(t, a).Add(w.point(clsact), "clsact"))
	assert.True(t, w.guards(t, clsact))
}

func TestOrphanLeavesAloneAPinnedMapThatOthersUse(t *testing.T) {
	t.Parallel()
	spec := withState(hash(8, nil))
	spec.Maps["state"].Pinning = ebpf.PinByName
	w, a := orphanedState(t, spec, putOne)
	plan, o := bare(t, spec), pinsIn(w.Root)

	other := must(w.open(t, "b").ApplyWith(plan, attach.Points{}, o))(t).Collection
	require.NoError(t, other.Programs["clsact"].BindMap(other.Maps["state"]))
	require.NoError(t, other.Maps["state"].Put(uint32(2), uint64(2)))

	must(a.ApplyWith(plan, w.points(clsact), o))(t)
	assert.Equal(t, map[uint32]uint64{2: 2}, entriesOf(t, a))
}

func TestGenerationLoadedEarlierLacksAnOrphansData(t *testing.T) {
	t.Parallel()
	w, plan := newWire(t), bare(t, firewall(clsact))
	a, both := w.open(t, "a"), attach.Points{w.filter(1): "clsact", w.point(clsact): "clsact"}
	setRule(t, must(a.Apply(plan, both))(t).Collection)

	a = w.losePins(t, a)
	early := must(a.Load(plan, attach.LoadOptions{}))(t)
	must(a.Apply(plan, attach.Points{w.filter(1): "clsact"}))(t)
	require.ErrorContains(t, early.Activate(both), "Takeover")
	assert.True(t, w.guards(t, clsact))
}

func TestNewestOrphanPassesOnItsData(t *testing.T) {
	t.Parallel()
	w, plan := newWire(t), bare(t, firewall(clsact))
	a, points := w.open(t, "a"), attach.Points{}
	for handle := range uint32(8) {
		points[w.filter(handle+1)] = "clsact"
	}
	must(a.Apply(plan, points))(t)

	a = w.losePins(t, a)
	setRule(t, must(a.Apply(plan, w.points(clsact)))(t).Collection)

	points[w.point(clsact)] = "clsact"
	must(w.losePins(t, a).Apply(plan, points))(t)
	assert.True(t, w.guards(t, clsact))
}
