package extensions

import (
	"context"
	"maps"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

func collection(kind ebpf.ProgramType, names ...string) *ebpf.CollectionSpec {
	spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{}}
	for _, name := range names {
		spec.Programs[name] = &ebpf.ProgramSpec{
			Type: kind, License: "own", Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, 0), asm.Return()},
		}
	}
	return spec
}

func TestProgramsThatWouldNotRunAreRefused(t *testing.T) {
	tunnel, err := vxlan.New(vxlan.Config{})
	require.NoError(t, err)
	incomplete := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"xdp": nil}}
	built, err := datapath.NewPlan(collection(ebpf.SchedCLS, "from_pod"),
		[]datapath.Hook{hook("acme", "deny", collection(ebpf.SchedCLS, "deny"))}, datapath.Options{})
	require.NoError(t, err)
	for want, c := range map[string]struct {
		spec    *ebpf.CollectionSpec
		backend overlay.Backend
	}{
		"Options.Programs: the collection is a built plan": {built.Build(), tunnel},
		"has no entrypoint":                     {collection(ebpf.SchedCLS), tunnel},
		"is nil":                                {incomplete, tunnel},
		`"to_pods" is neither an entrypoint`:    {collection(ebpf.SchedCLS, "from_pod", "to_pods"), tunnel},
		`"from_pod" has the type XDP`:           {collection(ebpf.XDP, "from_pod"), tunnel},
		`connect6 needs a cgroup`:               {collection(ebpf.CGroupSockAddr, "connect4"), tunnel},
		"backend vxlan; add from_overlay or to": {collection(ebpf.SchedCLS, "from_wireguard"), tunnel},
		"the backend routes has no device":      {collection(ebpf.SchedCLS, "to_overlay"), namedBackend{name: "routes"}},
	} {
		x := New(Options{Programs: c.spec})
		x.config.Backend = c.backend
		require.ErrorContains(t, x.prepareCode(), want)
	}
}

func TestAPlaceGetsOnlyItsOwnPrograms(t *testing.T) {
	x := New(Options{Programs: collection(ebpf.SchedCLS, "from_pod", "to_device")})
	require.NoError(t, x.prepareCode())
	programs := x.entrypoints(extension.Pod, netif.Link{}).Spec.Programs
	require.Equal(t, []string{"from_pod", "to_pod"}, slices.Sorted(maps.Keys(programs)))
	require.Equal(t, "own", programs["from_pod"].License)
	require.NotEqual(t, "own", programs["to_pod"].License)
}

func TestFlagsDoNotRemoveThePlacesOfPrograms(t *testing.T) {
	o := Options{Programs: collection(ebpf.XDP, "xdp"), Points: []extension.Kind{extension.Pod}, Cgroup: "/cgroup"}
	require.Equal(t, []extension.Kind{extension.XDP}, New(o).places())
	o.Source = "directory"
	require.Equal(t, []extension.Kind{extension.Pod, extension.XDP, extension.Socket}, New(o).places())
}

func TestMapWithoutALoadedCollection(t *testing.T) {
	_, err := New(Options{}).Map(t.Context(), "denied")
	require.ErrorContains(t, err, "neither Hooks nor Programs")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	x := New(Options{Programs: collection(ebpf.XDP, "xdp")})
	_, err = x.Map(ctx, "denied")
	require.ErrorContains(t, err, "add Host.Feature")
	x.Feature()
	_, err = x.Map(ctx, "denied")
	require.ErrorIs(t, err, context.Canceled)
}

func TestMapPath(t *testing.T) {
	require.Equal(t, "/sys/fs/bpf/cnikit-a:b/programs/maps/example:com/quotas", MapPath("a.b", "example.com/quotas"))
	require.Equal(t, "/sys/fs/bpf/cnikit-net/programs/maps/::/denied%3Dnext", MapPath("net", "../denied=next"))
}
