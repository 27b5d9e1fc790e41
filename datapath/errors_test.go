package datapath_test

import (
	"errors"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
)

func TestErrorsNameTheWayOut(t *testing.T) {
	const xdp = ebpf.XDP
	with := func(change func(h *datapath.Hook)) datapath.Hook {
		h := hook(datapath.Pre, "a", program(xdp, 0, -1))
		change(&h)
		return h
	}
	ext := datapath.Options{Features: datapath.Features{Freplace: true}}
	two := program(xdp, 0, 2)
	two.Programs["\n"] = two.Programs["entry"]
	for _, tc := range []struct {
		name        string
		spec        *ebpf.CollectionSpec
		hook        datapath.Hook
		options     datapath.Options
		reason, fix string
	}{
		{"no name", nil, with(func(h *datapath.Hook) { h.Name = "" }), ext, "lacks an owner or a name", "set Owner and Name"},
		{"slash", nil, with(func(h *datapath.Hook) { h.Owner = "a/b" }), ext, "owner with a slash", "Owner"},
		{
			"no entrypoint", nil, with(func(h *datapath.Hook) { h.Entrypoint = "x" }), ext,
			"that the collection does not have", "set Entrypoint to entry",
		},
		{
			"no entrypoint of several", two, with(func(h *datapath.Hook) { h.Entrypoint = "x" }), ext,
			"that the collection does not have", "set Entrypoint to one of \"\\n\", entry",
		},
		{"no kind", nil, with(func(h *datapath.Hook) { h.Kind = 0 }), ext, "has no kind", "set Kind"},
		{"unknown composition", nil, with(func(h *datapath.Hook) { h.Composition = 9 }), ext, "unknown composition", "Auto"},
		{
			"constraint", nil, with(func(h *datapath.Hook) { h.After = []string{"x/"} }), ext,
			`has the constraint "x/", which names no hook`, "owner/name",
		},
		{
			"no code to paste", nil, with(func(h *datapath.Hook) { h.Collection, h.Composition = nil, datapath.Pasted }), ext,
			"no collection", "Slot",
		},
		{
			"observer with a mask", nil, with(func(h *datapath.Hook) { h.Kind, h.Proceed = datapath.Observer, []int32{1} }), ext,
			"is an observer", "make it a Post hook",
		},
		{
			"pre hook after the end", nil, with(func(h *datapath.Hook) { h.AfterTermination = true }), ext,
			"AfterTermination", "remove it",
		},
		{"no program", nil, with(func(h *datapath.Hook) { h.Program = "x" }), ext, `without the program "x"`, "entry"},
		{
			"no program at all", nil, with(func(h *datapath.Hook) { h.Collection = &ebpf.CollectionSpec{} }), ext,
			`without the program "entry"`, "the collection has none",
		},
		{
			"nil map", nil, with(func(h *datapath.Hook) { h.Collection.Maps = map[string]*ebpf.MapSpec{"m": nil} }), ext,
			`collection whose map "m" is nil`, "delete it",
		},
		{"egress of a device map", nil, with(func(h *datapath.Hook) {
			h.Collection = program(xdp, ebpf.AttachXDPDevMap, -1)
		}), ext, "attach type XDPDevMap, and the entrypoint is for None", "entrypoint's attach type"},
		{
			"post hook's code as a pre hook", nil, with(func(h *datapath.Hook) { describe(h, "xdp_md", "unsigned int") }), ext,
			"takes 2 arguments, but pre hooks get 1", "or make it a Post hook",
		},
		{"too many arguments", nil, with(func(h *datapath.Hook) {
			h.Kind = datapath.Post
			describe(h, "xdp_md", "int", "int")
		}), ext, "takes 3 arguments, but post hooks get 2", "extra arguments"},
		{
			"context of an Extension", nil, with(func(h *datapath.Hook) { describe(h, "__sk_buff") }), ext,
			"takes a __sk_buff, and the entrypoint's context is a xdp_md", "for the entrypoint's type",
		},
		{
			"interface of the hook", nil, with(func(h *datapath.Hook) { h.Collection.Programs["entry"].Ifindex = 7 }), ext,
			"interface 7, but the entrypoint is for interface 0", "unset Ifindex",
		},
		{
			"type of the entrypoint", program(ebpf.Kprobe, 0, 0), with(func(*datapath.Hook) {}), ext,
			"is for a program of type Kprobe", "hook an XDP",
		},
		{
			"type of the hook", nil, with(func(h *datapath.Hook) { h.Collection = program(ebpf.SchedCLS, 0, -1) }), ext,
			"type SchedCLS, and the entrypoint is of type XDP", "as an Extension",
		},
		{
			"attach type of the hook", program(ebpf.CGroupSockAddr, ebpf.AttachCGroupInet4Connect, 1),
			with(func(h *datapath.Hook) {
				h.Collection = program(ebpf.CGroupSockAddr, ebpf.AttachCGroupInet6Connect, 1)
			}), ext, "attach type CGroupInet6Connect", "entrypoint's attach type",
		},
		{
			"no extensions", nil, with(func(h *datapath.Hook) { h.Collection = nil }), datapath.Options{},
			"freplace", "set Features.Freplace if it does, or set Hook.Collection",
		},
		{
			"no extensions for a forced slot", nil, with(func(h *datapath.Hook) { h.Composition = datapath.Slot }),
			datapath.Options{}, "freplace", "set Features.Freplace if it does, or leave Composition at Auto",
		},
		{
			"a verdict that no extension returns", program(ebpf.CGroupSKB, ebpf.AttachCGroupInetIngress, 1),
			with(func(h *datapath.Hook) { h.Collection, h.Proceed = nil, []int32{-1} }), ext,
			"PROCEED(-1) in Proceed", "from Proceed",
		},
		{
			"much stack in a function, before 6.9", nil,
			with(func(h *datapath.Hook) { h.Composition, h.Collection = datapath.Called, program(xdp, 0, -1, using(496)) }), ext,
			"uses 496 bytes of stack, which with its callers' frames count as 544 of 512 (rounded up to multiples of 32, " +
				"as before Linux 6.9)",
			"use 32 fewer bytes, or keep the data in a map; or, if the kernel is 6.9 or newer, " +
				"set Options.Features from KernelFeatures",
		},
		{
			"much stack above a function, before 6.9", nil,
			with(func(h *datapath.Hook) { h.Composition, h.Collection = datapath.Pasted, program(xdp, 0, -1, using(496)) }),
			datapath.Options{CallOriginal: true},
			"uses 496 bytes of stack, which with its callees' frames count as 544 of 512 (rounded up to multiples of 32, " +
				"as before Linux 6.9)",
			"from KernelFeatures",
		},
		{
			"an empty slot that cannot deny", nil, with(func(h *datapath.Hook) { h.Collection, h.Proceed = nil, []int32{1} }),
			ext, "XDP_DROP(1) in Proceed", "SlotsFailOpen",
		},
		{"pasted tail call", nil, with(func(h *datapath.Hook) {
			h.Collection, h.Composition = tailCall(xdp, 0, -1), datapath.Pasted
		}), ext, "Pasted", "Called"},
		{
			"pasted frame above a tail call", tailCall(xdp, 0, 2),
			with(func(h *datapath.Hook) {
				h.Kind, h.Composition, h.Collection = datapath.Post, datapath.Pasted, program(xdp, 0, -1, using(300))
			}), ext, "its callers use", "Called",
		},
		{
			"pasted frame above a tail call, before 6.9", tailCall(xdp, 0, 2),
			with(func(h *datapath.Hook) {
				h.Kind, h.Composition, h.Collection = datapath.Post, datapath.Pasted, program(xdp, 0, -1, using(240))
			}), ext, "256 bytes of stack",
			"Called; or, if the kernel is 6.9 or newer, set Options.Features from KernelFeatures",
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			spec := tc.spec
			if spec == nil {
				spec = program(xdp, 0, 2)
			}
			_, err := datapath.NewPlan(spec, []datapath.Hook{tc.hook}, tc.options)
			var e *datapath.HookError
			require.ErrorAs(t, err, &e)
			assert.Equal(t, tc.hook.Entrypoint, e.Entrypoint)
			assert.Contains(t, e.Reason, tc.reason)
			assert.Contains(t, e.Fix, tc.fix)
		})
	}
}

// The error names the part that uses the most stack, with its own bytes and the rounded sum.
// It recommends a newer kernel only if that helps.
func TestTooMuchStack(t *testing.T) {
	code := func(bytes int16) *ebpf.CollectionSpec { return program(ebpf.XDP, 0, -1, using(bytes)) }
	forced := func(name string, composition datapath.Composition, bytes int16) datapath.Hook {
		h := hook(datapath.Pre, name, code(bytes))
		h.Composition = composition
		return h
	}
	for _, tc := range []struct {
		hooks []datapath.Hook
		small bool
		want  string
	}{
		{
			[]datapath.Hook{forced("a", datapath.Pasted, 16), forced("b", datapath.Called, 512)}, false,
			`hook "acme/b" at entrypoint "entry": uses 512 bytes of stack, ` +
				"which with its callers' frames count as 544 of 512 (rounded up to multiples of 32, as before Linux 6.9): " +
				"use 32 fewer bytes, or keep the data in a map",
		},
		{
			[]datapath.Hook{forced("a", datapath.Pasted, 16), forced("b", datapath.Called, 512)}, true,
			`hook "acme/b" at entrypoint "entry": uses 512 bytes of stack, ` +
				"which with its callers' frames count as 528 of 512 (rounded up to multiples of 16): use 16 fewer bytes, " +
				"or keep the data in a map",
		},
		{
			[]datapath.Hook{forced("a", datapath.Called, 40), forced("b", datapath.Pasted, 480)}, true,
			`hook "acme/b" at entrypoint "entry": uses 480 bytes of stack, ` +
				"which with its callees' frames count as 528 of 512 (rounded up to multiples of 16): use 16 fewer bytes, " +
				"or keep the data in a map",
		},
		{
			[]datapath.Hook{forced("a", datapath.Pasted, 520)}, true,
			`hook "acme/a" at entrypoint "entry": uses 520 bytes of stack, ` +
				"which count as 528 of 512 (rounded up to multiples of 16): use 16 fewer bytes, or keep the data in a map",
		},
	} {
		_, err := datapath.NewPlan(program(ebpf.XDP, 0, 2), tc.hooks,
			datapath.Options{Features: datapath.Features{SmallFrames: tc.small}})
		require.EqualError(t, err, "plan hooks: "+tc.want)
	}
	features, err := datapath.KernelFeatures("6.18.44")
	require.NoError(t, err)
	hooks := []datapath.Hook{forced("a", datapath.Called, 496)}
	_, err = datapath.NewPlan(program(ebpf.XDP, 0, 2), hooks, datapath.Options{})
	require.ErrorContains(t, err, "if the kernel is 6.9 or newer, set Options.Features from KernelFeatures")
	_, err = datapath.NewPlan(program(ebpf.XDP, 0, 2), hooks, datapath.Options{Features: features})
	require.NoError(t, err, "the fix")
}

// If a type cannot deny, an empty slot proceeds: the original and the other hooks run.
func TestNoCollection(t *testing.T) {
	_, err := datapath.NewPlan(nil, nil, datapath.Options{})
	require.ErrorContains(t, err, "plan hooks: no collection")
	for what, spec := range map[string]*ebpf.CollectionSpec{
		`program "x"`:  {Programs: map[string]*ebpf.ProgramSpec{"x": nil}},
		`map "x"`:      {Maps: map[string]*ebpf.MapSpec{"x": nil}},
		`variable "x"`: {Variables: map[string]*ebpf.VariableSpec{"x": nil}},
	} {
		_, err := datapath.NewPlan(spec, nil, datapath.Options{})
		require.ErrorContains(t, err, what+" of the collection is nil")
	}
}

// NewPlan reports all faults at once.
func TestErrorsAreJoined(t *testing.T) {
	bad := hook(datapath.Pre, "a", program(ebpf.XDP, 0, -1))
	bad.Program = "x"
	worse := hook(datapath.Pre, "b", nil)
	_, err := datapath.NewPlan(program(ebpf.XDP, 0, 2), []datapath.Hook{bad, worse, hook(0, "c", nil)}, datapath.Options{})
	for _, name := range []string{`"acme/a"`, `"acme/b"`, `"acme/c"`} {
		require.ErrorContains(t, err, name)
	}
	twice := hook(datapath.Pre, "a", program(ebpf.XDP, 0, -1))
	_, err = datapath.NewPlan(program(ebpf.XDP, 0, 2), []datapath.Hook{twice, twice}, datapath.Options{})
	var e *datapath.HookError
	require.ErrorAs(t, err, &e)
	assert.Equal(t, "has the owner and name of another hook", e.Reason)
	assert.False(t, errors.As(err, new(*datapath.CycleError)))
}

func TestAnInstrumentedEntrypointIsRefused(t *testing.T) {
	plan := mustPlan(t, program(ebpf.XDP, 0, 2), []datapath.Hook{{
		Owner: "acme", Name: "a", Entrypoint: "entry", Kind: datapath.Pre, Collection: program(ebpf.XDP, 0, -1),
		Program: "entry", Composition: datapath.Called,
	}}, datapath.Options{})
	built := plan.Build()
	_, err := datapath.NewPlan(built,
		[]datapath.Hook{hook(datapath.Pre, "b", program(ebpf.XDP, 0, -1))}, datapath.Options{})
	require.ErrorContains(t, err, `has the function "dp_pre_0", whose name is reserved`)
}
