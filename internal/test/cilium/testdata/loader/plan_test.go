package loader

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cilium/cilium/pkg/bpf"
	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
)

// Cilium's loader analyses and prunes a collection before it loads it. CNIKIT_OBJECTS names a directory with its
// compiled objects.
func TestPlans(t *testing.T) {
	loadWithHooks(t, returning(ebpf.SchedCLS, nil, 0))
	dir := os.Getenv("CNIKIT_OBJECTS")
	if dir == "" {
		return
	}
	objects, _ := filepath.Glob(dir + "/*.o")
	require.NotEmpty(t, objects)
	for _, object := range objects {
		t.Run(filepath.Base(object), func(t *testing.T) {
			spec, err := ebpf.LoadCollectionSpec(object)
			require.NoError(t, err)
			for _, m := range spec.Maps {
				m.Pinning, m.MaxEntries = ebpf.PinNone, min(m.MaxEntries, 4096)
			}
			alone, _, err := bpf.LoadCollection(slog.Default(), spec, nil)
			require.NoError(t, err, "the object does not load without hooks; remove it from CNIKIT_OBJECTS")
			alone.Close()
			loadWithHooks(t, spec)
		})
	}
}

func returning(kind ebpf.ProgramType, first asm.Instructions, verdict int32) *ebpf.CollectionSpec {
	code := append(first, asm.Mov.Imm(asm.R0, verdict), asm.Return())
	code[0] = code[0].WithSymbol("cil_entry")
	return &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"cil_entry": {
		Name: "cil_entry", Type: kind, License: "GPL", Instructions: code,
	}}}
}

func loadWithHooks(t *testing.T, spec *ebpf.CollectionSpec) {
	trace := datapathtest.NewTrace(t)
	var hooks []datapath.Hook
	for name, p := range spec.Programs {
		for i := int32(0); i < 10 && strings.HasPrefix(name, "cil_"); i++ {
			hooks = append(hooks, datapath.Hook{
				Owner: "acme", Name: fmt.Sprint(i), Entrypoint: name, Kind: []datapath.Kind{datapath.Pre, datapath.Post}[i/5],
				Collection: returning(p.Type, trace.Record(i), -1), Program: "cil_entry",
			})
		}
	}
	require.NotEmpty(t, hooks)
	plan, err := datapath.NewPlan(spec, hooks, datapath.Options{})
	require.NoError(t, err)
	loaded, _, err := bpf.LoadCollection(slog.Default(), plan.Build(), nil)
	require.NoError(t, err)
	defer loaded.Close()
	for name, p := range loaded.Programs {
		if strings.HasPrefix(name, "cil_") && (p.Type() == ebpf.SchedCLS || p.Type() == ebpf.XDP) {
			datapathtest.Run(t, p, make([]byte, 64))
			require.Equal(t, []int32{0, 1, 2, 3, 4, 5, 6, 7, 8, 9}, trace.Take(t), name)
		}
	}
	t.Logf("%d entrypoints", len(hooks)/10)
}
