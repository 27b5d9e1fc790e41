package datapath_test

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Programs of other projects return the same with ten hooks each as alone. The repository does not contain their code:
// the objects of cilium/ebpf are in its module. With a scale above 1, the test unpacks Debian's xdp-tools and compiles
// Cilium's programs with all features. CNIKIT_OBJECTS names a directory with more objects.
func TestProgramsOfOthers(t *testing.T) {
	testenv.BPF(t)
	compare := func(project string, least int, objects func(testing.TB) []string) {
		t.Run(project, func(t *testing.T) {
			compared := 0
			for _, object := range objects(t) {
				if spec := loadable(object); spec != nil {
					t.Run(filepath.Base(filepath.Dir(object))+"/"+filepath.Base(object), func(t *testing.T) {
						compared += compareWithHooks(t, spec)
						loadWithAllOptions(t, spec)
					})
				}
			}
			t.Logf("%d programs ran with the same results", compared)
			assert.GreaterOrEqual(t, compared, least)
		})
	}
	compare("ebpf", 11, func(t testing.TB) []string { return objectsIn(t, download(t, "github.com/cilium/ebpf", "")) })
	if testenv.Scale(t, 1) > 1 {
		compare("xdp-tools", 10, xdpTools)
		compare("cilium", 90, cilium)
	}
	if dir := os.Getenv("CNIKIT_OBJECTS"); dir != "" {
		compare("given", 1, func(t testing.TB) []string { return objectsIn(t, dir) })
	}
}

// loadable returns the programs of an object that can be entrypoints and that this kernel loads without hooks,
// or nil if there are none. The maps are small and not pinned.
func loadable(object string) *ebpf.CollectionSpec {
	spec, err := ebpf.LoadCollectionSpec(object)
	if err != nil {
		return nil // only for tests of the loader
	}
	for _, m := range spec.Maps {
		m.Pinning, m.MaxEntries = ebpf.PinNone, min(m.MaxEntries, 4096)
		if m.InnerMap != nil {
			m.InnerMap.MaxEntries = min(m.InnerMap.MaxEntries, 4096)
		}
		if m.InnerMap != nil || m.Type == ebpf.ProgramArray {
			m.Contents = nil
		}
	}
	kept := &ebpf.CollectionSpec{
		Programs: map[string]*ebpf.ProgramSpec{}, Maps: map[string]*ebpf.MapSpec{},
		Types: spec.Types, ByteOrder: spec.ByteOrder,
	}
	for name, p := range spec.Programs {
		if _, ok := programTypes()[p.Type]; !ok {
			continue
		}
		if one := only(spec, name); loads(one) == nil {
			kept.Programs[name] = p
			maps.Copy(kept.Maps, one.Maps)
		}
	}
	if len(kept.Programs) == 0 {
		return nil
	}
	addTailCalls(kept)
	return kept
}

// addTailCalls puts Cilium's programs into its PROG_ARRAY, at the indexes in their tags.
func addTailCalls(spec *ebpf.CollectionSpec) {
	calls := spec.Maps["cilium_calls"]
	if calls == nil {
		return
	}
	for name, p := range spec.Programs {
		for _, tag := range btf.FuncMetadata(&p.Instructions[0]).Tags {
			var index uint32
			if _, err := fmt.Sscanf(tag, "tail:cilium_calls/%d", &index); err == nil {
				calls.Contents = append(calls.Contents, ebpf.MapKV{Key: index, Value: name})
			}
		}
	}
}

// tenHooksEach returns hooks of all kinds for each program. Each hook counts its runs in its own map.
func tenHooksEach(spec *ebpf.CollectionSpec) (hooks []datapath.Hook) {
	for name, p := range spec.Programs {
		k := kind{program: p.Type, attach: p.AttachType, proceed: []int32{-1}}
		for i := range 10 {
			h := hook(datapath.Kind(1+i%3), fmt.Sprint(i), k.counting())
			h.Entrypoint, h.Collection.Programs["entry"].Flags = name, p.Flags
			hooks = append(hooks, h)
		}
	}
	return hooks
}

// compareWithHooks returns the number of programs whose results it compared. Programs without test runs
// are only loaded.
func compareWithHooks(t *testing.T, spec *ebpf.CollectionSpec) int {
	t.Helper()
	hooks := tenHooksEach(spec)
	plan, hooked := planAndLoad(t, spec, hooks, datapath.Options{Features: hostFeatures(t)})
	alone, again := datapathtest.Load(t, spec), datapathtest.Load(t, spec)
	compared := map[string]uint64{}
	for _, name := range slices.Sorted(maps.Keys(spec.Programs)) {
		for i, packet := range fieldPackets() {
			want, got := outcomeOf(alone.Programs[name], packet), outcomeOf(hooked.Programs[name], packet)
			if want == outcomeOf(again.Programs[name], packet) && want != "" { // other results depend on time or chance
				require.Equal(t, want, got, "%s, packet %d", name, i)
				compared[name]++
			}
		}
	}
	for _, h := range hooks {
		runs := counted(t, hooked.Maps[plan.Maps(h.Entrypoint, h.Owner, h.Name)["count"]])
		assert.GreaterOrEqual(t, runs, compared[h.Entrypoint], "runs of %s at %s", h.ID(), h.Entrypoint)
	}
	return len(compared)
}

// loadWithAllOptions loads the programs with counters, masks and exit handlers, from a plan for any kernel.
func loadWithAllOptions(t *testing.T, spec *ebpf.CollectionSpec) {
	t.Helper()
	o := datapath.Options{Counters: true}
	for name, p := range spec.Programs {
		if p.Type == ebpf.SchedCLS || p.Type == ebpf.XDP {
			o.Shared += " " + name
		}
		if p.Type == ebpf.SchedCLS && !strings.HasSuffix(p.SectionName, "/tail") {
			o.ExitHandlers += " " + name
		}
	}
	planAndLoad(t, spec, tenHooksEach(spec), o)
}

// counted returns the number in the map of a hook that counts.
func counted(t testing.TB, m *ebpf.Map) (sum uint64) {
	t.Helper()
	var perCPU []uint64
	require.NoError(t, m.Lookup(uint32(0), &perCPU))
	for _, n := range perCPU {
		sum += n
	}
	return sum
}

// outcomeOf returns the verdict and the packet after a run, or the empty string if the kernel refuses the run.
func outcomeOf(p *ebpf.Program, packet []byte) string {
	verdict, out, err := p.Test(packet)
	if err != nil {
		return ""
	}
	return fmt.Sprintf("%d %x", int32(verdict), out)
}

func fieldPackets() [][]byte {
	text := datapathtest.Payload("a text of some length")
	tcp, udp := datapathtest.TCP{Src: 1000, Dst: 80}, datapathtest.UDP{Src: 1000, Dst: 53}
	return [][]byte{
		make([]byte, 14), make([]byte, 60), somePacket(),
		datapathtest.Packet(datapathtest.Ethernet{}, datapathtest.IPv4{}, tcp, text),
		datapathtest.Packet(datapathtest.Ethernet{}, datapathtest.IPv6{}, tcp, text),
		datapathtest.Packet(datapathtest.Ethernet{}, datapathtest.IPv6{}, udp, text),
	}
}

// download returns the directory of a module. The default version comes from go.mod.
func download(t testing.TB, module, version string) string {
	t.Helper()
	args := []string{"list", "-m", "-json", module}
	if version != "" {
		args = []string{"mod", "download", "-json", module + "@" + version}
	}
	out, err := exec.CommandContext(t.Context(), testenv.Tool(t, "go"), args...).Output()
	require.NoError(t, err, "%s", out)
	var found struct{ Dir string }
	require.NoError(t, json.Unmarshal(out, &found))
	return found.Dir
}

// objectsIn returns the object files below a directory, except files for the other byte order.
func objectsIn(t testing.TB, dir string) (objects []string) {
	t.Helper()
	require.NoError(t, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		name := strings.TrimSuffix(strings.TrimSuffix(path, ".o"), ".elf")
		if name != path && !strings.HasSuffix(name, "eb") {
			objects = append(objects, path)
		}
		return err
	}))
	return objects
}

func xdpTools(t testing.TB) []string {
	dir := t.TempDir()
	unpack := exec.CommandContext(t.Context(), "sh", "-c",
		"apt-get download xdp-tools libxdp1 && for p in *.deb; do dpkg-deb -x $p .; done")
	unpack.Dir = dir
	if out, err := unpack.CombinedOutput(); err != nil {
		testenv.Need(t, "Debian's package xdp-tools", fmt.Errorf("%w: %s", err, out))
	}
	return objectsIn(t, dir)
}

func cilium(t testing.TB) (objects []string) {
	source := filepath.Join(download(t, "github.com/cilium/cilium", "v1.20.2"), "bpf")
	makefile := exec.CommandContext(t.Context(), "make", "--no-print-directory", "-f", "-", "options")
	makefile.Dir, makefile.Stdin = source, strings.NewReader("include Makefile\noptions: ; @echo $(MAX_BASE_OPTIONS)\n")
	options, err := makefile.Output()
	require.NoError(t, err)
	dir := t.TempDir()
	for _, name := range []string{"host", "lxc", "overlay", "sock", "wireguard", "xdp"} {
		objects = append(objects, filepath.Join(dir, name+".o"))
		args := append(strings.Fields(string(options)), "-I.", "-Iinclude", "-O2", "-g", "--target=bpf", "-std=gnu99",
			"-nostdinc", "-mcpu=v3", "-Wno-everything",
			"-ftrap-function=__undefined_trap", "-c", "bpf_"+name+".c", "-o", objects[len(objects)-1])
		clang := exec.CommandContext(t.Context(), testenv.Tool(t, "clang"), args...)
		clang.Dir = source
		out, err := clang.CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	return objects
}
