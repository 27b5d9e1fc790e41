package extensions

import (
	"maps"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension"
)

// hook returns a pre hook at from_pod that runs the program of the same name.
func hook(owner, name string, code *ebpf.CollectionSpec) datapath.Hook {
	return datapath.Hook{
		Owner: owner, Name: name, Entrypoint: "from_pod", Kind: datapath.Pre, Collection: code, Program: name,
	}
}

// withMaps adds arrays that all programs of a collection use.
func withMaps(spec *ebpf.CollectionSpec, names ...string) *ebpf.CollectionSpec {
	spec.Maps = map[string]*ebpf.MapSpec{}
	for _, name := range names {
		spec.Maps[name] = &ebpf.MapSpec{
			Name: name, Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1, Pinning: ebpf.PinByName,
		}
		for _, p := range spec.Programs {
			p.Instructions = slices.Insert(p.Instructions, 0, asm.LoadMapPtr(asm.R1, 0).WithReference(name))
		}
	}
	return spec
}

func TestHooksThatCannotWorkAreRefused(t *testing.T) {
	code := func() *ebpf.CollectionSpec { return withMaps(collection(ebpf.SchedCLS, "a", "b"), "state") }
	one := code()
	at := func(entrypoint string, h datapath.Hook) []datapath.Hook {
		h.Entrypoint = entrypoint
		return []datapath.Hook{h}
	}
	programs := withMaps(collection(ebpf.SchedCLS, "from_pod"), "acme")

	for want, o := range map[string]Options{
		`Options.Hooks: the hook "acme/a" is a slot`: {Hooks: []datapath.Hook{hook("acme", "a", nil)}},
		`unknown Entrypoint "from_pods"`:             {Hooks: at("from_pods", hook("acme", "a", one))},
		`without the program "c"`:                    {Hooks: []datapath.Hook{hook("acme", "c", one)}},
		"give them one Owner": {
			Hooks: []datapath.Hook{hook("acme", "a", one), hook("other", "b", one)},
		},
		`two collections of the Owner "acme" have a map "state"`: {
			Hooks: []datapath.Hook{hook("acme", "a", one), hook("acme", "b", code())},
		},
		"has Options.Programs as its Collection": {
			Programs: programs, Hooks: []datapath.Hook{hook("other", "from_pod", programs)},
		},
		`the Owner "acme" is also a map`: {Programs: programs, Hooks: []datapath.Hook{hook("acme", "a", one)}},
		"needs a cgroup": {
			Hooks: at("connect4", hook("acme", "a", collection(ebpf.UnspecifiedProgram, "a"))),
		},
		`Options.Migrate: no hook or program has the shared map "state"; use one of ["acme/state"]`: {
			Hooks:   []datapath.Hook{hook("acme", "a", one)},
			Migrate: map[string]func(from, to *ebpf.Map) error{"state": nil},
		},
	} {
		require.ErrorContains(t, New(o).prepareCode(), want)
	}
}

func TestMapsOfHooksAreNamedByOwner(t *testing.T) {
	acme := withMaps(collection(ebpf.SchedCLS, "a", "b"), "state", "common", "inner")
	acme.Maps["outer"] = &ebpf.MapSpec{
		Type: ebpf.ArrayOfMaps, KeySize: 4, ValueSize: 4, MaxEntries: 1, InnerMap: acme.Maps["inner"],
		Contents: []ebpf.MapKV{{Key: uint32(0), Value: "inner"}},
	}
	original := acme.Copy()
	other := withMaps(collection(ebpf.SchedCLS, "a"), "state")
	hooks := []datapath.Hook{hook("acme", "a", acme), hook("acme", "b", acme), hook("other", "a", other)}
	hooks[1].Entrypoint, hooks[1].SharedMaps = "to_device", []string{"common"}

	x := New(Options{Hooks: hooks, Programs: withMaps(collection(ebpf.SchedCLS, "to_pod"), "common")})
	require.NoError(t, x.prepareCode())
	require.Equal(t, []string{"acme/inner", "acme/outer", "acme/state", "common", "other/state"}, x.own.mapNames())
	require.Equal(t, ebpf.PinNone, x.own.spec.Maps["acme/state"].Pinning, "the agent pins it elsewhere")
	require.Equal(t, "acme/inner", x.own.spec.Maps["acme/outer"].Contents[0].Value)
	require.Equal(t, []extension.Kind{extension.Pod, extension.Device}, x.places())
	require.Equal(t, original.Programs["a"].Instructions, acme.Programs["a"].Instructions, "the caller's code")
	require.Equal(t, "inner", acme.Maps["outer"].Contents[0].Value, "the caller's map")

	pod := x.entrypoints(extension.Pod, netif.Link{})
	plan, err := datapath.NewPlan(pod.Spec, pod.Hooks, datapath.Options{})
	require.NoError(t, err)
	require.Len(t, plan.Hooks(), 2, "the hook for the device is elsewhere")
	used := func(owner string) []string { return slices.Sorted(maps.Values(plan.Maps("from_pod", owner, "a"))) }
	require.Equal(t, []string{"acme/inner", "acme/state", "common"}, used("acme"))
	require.Equal(t, []string{"other/state"}, used("other"))
}
