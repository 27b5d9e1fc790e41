package datapath_test

import (
	"fmt"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
)

func TestKernelFeatures(t *testing.T) {
	for version, small := range map[string]bool{
		"6.1.0-44-amd64": false, "6.8.12": false, "6.9.0-rc1": true, "6.12.117+deb12-amd64": true, "6.18": true,
		"7.0.1": true, "5.15.0": false,
	} {
		features, err := datapath.KernelFeatures(version)
		require.NoError(t, err, version)
		assert.Equal(t, datapath.Features{SmallFrames: small}, features, version)
	}
	for _, version := range []string{"", "6", "six.one", "6.", "6.x"} {
		_, err := datapath.KernelFeatures(version)
		require.ErrorContains(t, err, "parse kernel version", version)
	}
}

// counting returns a collection with a map and a global variable.
func counting() *ebpf.CollectionSpec {
	spec := program(ebpf.XDP, 0, -1, asm.LoadMapPtr(asm.R1, 0).WithReference("counts"),
		asm.LoadMapValue(asm.R1, 0, 0).WithReference(".data"))
	spec.Maps = map[string]*ebpf.MapSpec{
		"counts": {Name: "counts", Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: 1},
		".data":  {Name: ".data", Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1},
		"other":  {Name: "other", Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: 1},
	}
	spec.Variables = map[string]*ebpf.VariableSpec{
		"limit":  {Name: "limit", SectionName: ".data", Value: []byte{1, 0, 0, 0}},
		"beside": {Name: "beside", SectionName: ".bss", Value: []byte{0}},
	}
	return spec
}

// Hooks at two entrypoints have separate maps and variables, unless they have the same collection.
func TestNamesOfMapsAndVariables(t *testing.T) {
	shared := counting()
	for _, tc := range []struct {
		name   string
		second *ebpf.CollectionSpec
		shares bool
	}{
		{"the same collection", shared, true},
		{"another one", counting(), false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			spec := program(ebpf.XDP, 0, 2)
			spec.Programs["second"] = spec.Programs["entry"].Copy()
			first, second := hook(datapath.Pre, "a", shared), hook(datapath.Pre, "a", tc.second)
			second.Entrypoint = "second"
			plan := mustPlan(t, spec, []datapath.Hook{first, second}, datapath.Options{})
			built := plan.Build()

			maps, others := plan.Maps("entry", "acme", "a"), plan.Maps("second", "acme", "a")
			variables, otherVariables := plan.Variables("entry", "acme", "a"), plan.Variables("second", "acme", "a")
			if tc.shares {
				assert.Equal(t, maps, others)
				assert.Equal(t, variables, otherVariables)
				assert.Len(t, built.Maps, 2)
				assert.Len(t, built.Variables, 1)
			} else {
				assert.Len(t, built.Maps, 4)
				assert.Len(t, built.Variables, 2)
				assert.NotEqual(t, variables, otherVariables)
			}
			for _, names := range []map[string]string{maps, others} {
				assert.Len(t, names, 2, "the map that no program uses stays away")
				assert.Equal(t, uint32(8), built.Maps[names["counts"]].ValueSize)
			}
			for _, names := range []map[string]string{variables, otherVariables} {
				require.Len(t, names, 1, "the variable that no program uses stays away")
				assert.Contains(t, []string{maps[".data"], others[".data"]}, built.Variables[names["limit"]].SectionName)
			}
			assert.Nil(t, plan.Variables("entry", "acme", "b"))
		})
	}
}

// The names of a hook's maps do not depend on other hooks: otherwise a map that is kept by name could pass the data of
// one owner to another.
func TestNamesStayWhenHooksCome(t *testing.T) {
	ids := [][3]string{
		{"entry", "a", "b_c"}, {"entry", "a_b", "c"}, {"entry", "a", "b__c"}, {"entry", "a__b", "c"}, {"entry", "a-b", "c"},
		{"entry", "a.b", "c"}, {"entry", "_a", "b_"}, {"second", "a", "b_c"}, {"second", "é", "ü"}, {"second", "ü", "é"},
	}
	all := map[string][3]string{}
	names := map[[3]string]map[string]string{}
	for n := 1; n <= len(ids); n++ {
		spec := program(ebpf.XDP, 0, 2)
		spec.Programs["second"] = spec.Programs["entry"].Copy()
		var hooks []datapath.Hook
		for i, id := range ids[:n] {
			h := hook(datapath.Pre, id[2], counting())
			h.Entrypoint, h.Owner, h.Priority = id[0], id[1], -i // later ones run first
			hooks = append(hooks, h)
		}
		plan := mustPlan(t, spec, hooks, datapath.Options{})
		for _, id := range ids[:n] {
			got := plan.Maps(id[0], id[1], id[2])
			got["variable limit"] = plan.Variables(id[0], id[1], id[2])["limit"]
			got["in the kernel"] = plan.Build().Maps[got["counts"]].Name
			if names[id] == nil {
				names[id] = got
			}
			assert.Equal(t, names[id], got)
			for _, name := range got {
				if other, taken := all[name]; taken {
					assert.Equal(t, other, id, name)
				}
				all[name] = id
			}
		}
	}
}

// A hook reads the original's map if SharedMaps names it.
func TestSharedMaps(t *testing.T) {
	original, code := counting(), counting()
	original.Maps["counts"].MaxEntries = 100
	h := hook(datapath.Pre, "a", code)
	h.SharedMaps = []string{"counts"}
	plan := mustPlan(t, original, []datapath.Hook{h, hook(datapath.Pre, "b", counting())}, datapath.Options{})
	assert.Equal(t, "counts", plan.Maps("entry", "acme", "a")["counts"])
	assert.NotEqual(t, "counts", plan.Maps("entry", "acme", "b")["counts"])
	assert.Equal(t, uint32(100), plan.Build().Maps["counts"].MaxEntries)

	for reason, change := range map[string]func(){
		"the instrumented collection does not have": func() { delete(original.Maps, "other") },
		"whose type, keys or values differ":         func() { original.Maps["other"].ValueSize = 4 },
		"which holds programs":                      func() { code.Maps["other"].Type = ebpf.ProgramArray },
		"which its collection does not have":        func() { delete(code.Maps, "other") },
	} {
		original, code = counting(), counting()
		code.Programs["entry"].Instructions = append(asm.Instructions{asm.LoadMapPtr(asm.R1, 0).WithReference("other")},
			code.Programs["entry"].Instructions...)
		change()
		h.Collection, h.SharedMaps = code, []string{"other"}
		_, err := datapath.NewPlan(original, []datapath.Hook{h}, datapath.Options{})
		assert.ErrorContains(t, err, reason)
	}
}

// With WithoutRefused, a plan omits the hooks that it refuses, and lists them with the reasons.
func TestPlanWithoutRefusedHooks(t *testing.T) {
	good := func(name string) datapath.Hook { return hook(datapath.Pre, name, program(ebpf.XDP, 0, -1)) }
	kindless, lost, first, second := good("kindless"), good("lost"), good("first"), good("second")
	kindless.Kind, lost.Entrypoint = 0, "gone"
	first.Before, second.Before = []string{"acme/second"}, []string{"acme/first"}
	hooks := []datapath.Hook{good("a"), kindless, lost, first, second, good("b")}
	_, err := datapath.NewPlan(program(ebpf.XDP, 0, 2), hooks, datapath.Options{})
	require.Error(t, err)
	plan := mustPlan(t, program(ebpf.XDP, 0, 2), hooks, datapath.Options{WithoutRefused: true})
	var names []string
	for _, refused := range plan.Refused() {
		names = append(names, refused.Hook)
		assert.NotEmpty(t, refused.Reason)
		assert.NotEmpty(t, refused.Fix)
	}
	assert.ElementsMatch(t, []string{"kindless", "lost", "first", "second"}, names)
	assert.NotNil(t, plan.Maps("entry", "acme", "a"))
	assert.NotNil(t, plan.Maps("entry", "acme", "b"))

	var many []datapath.Hook
	for i := range 260 {
		many = append(many, good(fmt.Sprintf("%03d", i)))
		many[i].Composition = datapath.Called
	}
	plan = mustPlan(t, program(ebpf.XDP, 0, 2), many, datapath.Options{WithoutRefused: true})
	assert.Len(t, plan.Refused(), 5, "the kernel takes 256 functions")
	assert.Equal(t, "259", plan.Refused()[0].Hook)
	_, err = datapath.NewPlan(nil, many, datapath.Options{WithoutRefused: true})
	require.Error(t, err)
}
