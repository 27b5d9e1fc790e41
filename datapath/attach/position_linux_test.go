package attach_test

import (
	"maps"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
)

// stranger attaches a program of another tool that lets every packet pass, and so ends the list.
func stranger(t *testing.T, point attach.Point) {
	t.Helper()
	must(temporary(t).Apply(bare(t, single(ebpf.SchedCLS, "stranger", exit(0))), attach.Points{point: "stranger"}))(t)
}

func withExitHandler(t *testing.T) (plan *datapath.Plan, handler string) {
	plan = must(design{Kinds: []kind{tcx}, Options: datapath.Options{ExitHandlers: "tcx"}}.plan())(t)
	return plan, plan.ExitHandlers()[0].Program
}

// Whatever happens to an attachment, its programs do not fall behind a program that may end the list.
func TestProgramsStayAheadOfLatecomers(t *testing.T) {
	needTCX(t)
	t.Parallel()
	exiting, handler := withExitHandler(t)
	type position struct{ before, after string }
	for name, positions := range map[string]map[position]string{
		"default":               {{}: "tcx"},
		"last":                  {{after: "*"}: "tcx"},
		"after an anchor":       {{after: "anchor"}: "tcx"},
		"handler last":          {{before: "*"}: "tcx", {after: "*"}: handler},
		"handler by default":    {{before: "anchor"}: "tcx", {}: handler},
		"handler after another": {{before: "anchor"}: "tcx", {after: "anchor"}: handler},
		"both after another":    {{after: "anchor"}: "tcx", {}: handler},
	} {
		t.Run(name, func(t *testing.T) {
			w, plan, points := newWire(t), guarded(t, tcx), attach.Points{}
			if len(positions) > 1 {
				plan = exiting
			}
			for p, program := range positions {
				points[w.place(tcx, p.before, p.after)] = program
			}
			neighbor(t, w.point(tcx), "anchor")
			a := w.open(t, "a")
			must(a.Apply(plan, points))(t)
			stranger(t, w.point(tcx))
			order := names(t, w.point(tcx))
			check := func(step string) {
				require.Equal(t, order, names(t, w.point(tcx)), step)
				require.True(t, w.guards(t, tcx), step)
			}
			must(a.Apply(plan, points))(t)
			check("the same plan")
			require.NoError(t, a.Close())
			a = w.open(t, "a")
			must(a.Apply(plan, points))(t)
			check("a restart")
			require.Error(t, failure(a.Apply(plan, w.failing(maps.Clone(points)))))
			check("a failed activation")
			for _, other := range []attach.Points{{w.place(tcx, "*", ""): "tcx"}, {}} {
				require.NoError(t, must(a.Load(guarded(t, tcx), attach.LoadOptions{}))(t).Activate(other))
				stranger(t, w.point(tcx))
				order += " stranger"
				require.NoError(t, a.Rollback())
				check("a rollback")
			}
		})
	}
}

// A program follows its anchor to the end of the list, but not past the program of a third tool.
func TestAnchorMovesBack(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	a, anchor := w.open(t, "a"), neighbor(t, w.point(tcx), "anchor")
	plan, handler := withExitHandler(t)
	points := attach.Points{w.place(tcx, "*", ""): "tcx", w.place(tcx, "", "anchor"): handler}
	must(a.Apply(plan, points))(t)
	require.NoError(t, anchor.Detach())
	anchor = neighbor(t, w.point(tcx), "anchor")
	must(a.Apply(plan, points))(t)
	require.Equal(t, "tcx anchor "+handler, names(t, w.point(tcx)))

	stranger(t, w.point(tcx))
	require.NoError(t, anchor.Detach())
	neighbor(t, w.point(tcx), "anchor")
	assert.ErrorContains(t, failure(a.Apply(plan, points)), `after "stranger"`)
	assert.Equal(t, "tcx "+handler+" stranger anchor", names(t, w.point(tcx)))
	assert.True(t, w.guards(t, tcx))
	must(a.Apply(plan, nil))(t)
}

// Neither a new anchor at the front nor a rollback puts an exit handler before its entrypoint.
func TestExitHandlerDoesNotOvertake(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	a, anchor := w.open(t, "a"), neighbor(t, w.point(tcx), "anchor")
	plan, handler := withExitHandler(t)
	follows := w.place(tcx, "", "anchor")
	must(a.Apply(plan, attach.Points{follows: "tcx", w.point(tcx): handler}))(t)
	require.NoError(t, anchor.Detach())
	neighbor(t, w.point(tcx), "anchor")
	require.NoError(t, must(a.Load(guarded(t, tcx), attach.LoadOptions{}))(t).Activate(attach.Points{follows: "tcx"}))
	require.NoError(t, a.Rollback())
	require.Equal(t, "anchor tcx "+handler, names(t, w.point(tcx)))

	require.NoError(t, a.Detach())
	points := attach.Points{w.place(tcx, "*", ""): "tcx", w.place(tcx, "anchor", ""): handler}
	must(a.Apply(plan, points))(t)
	neighbor(t, w.place(tcx, "*", ""), "anchor")
	require.Error(t, failure(a.Apply(plan, w.failing(maps.Clone(points)))))
	assert.Equal(t, "tcx anchor "+handler+" anchor", names(t, w.point(tcx)))
	assert.True(t, w.guards(t, tcx))
}
