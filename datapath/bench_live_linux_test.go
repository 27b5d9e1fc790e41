package datapath_test

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	ebpflink "github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// cpuTime returns the processor time of this process during f.
func cpuTime(b *testing.B, f func()) time.Duration {
	var start, end unix.Timespec
	require.NoError(b, unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &start))
	f()
	require.NoError(b, unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &end))
	return time.Duration(end.Nano() - start.Nano())
}

// lane is a veth device with programs in its TCX ingress list.
type lane struct {
	name        string
	index, peer int
	programs    []*ebpf.Program
	counts      []*ebpf.Map // of the hooks
}

// lanes returns the ways to run hooks that count before a program that drops.
func lanes(b *testing.B, hooks int) []lane {
	k := tcKind()
	drop := tcProgram(b, returning(tcDrop))
	list := lane{name: "list", index: 200}
	for range hooks {
		loaded := datapathtest.Load(b, k.counting())
		list.programs, list.counts =
			append(list.programs, loaded.Programs["entry"]), append(list.counts, loaded.Maps["count"])
	}
	list.programs = append(list.programs, drop)
	built := func(name string, index int, composition datapath.Composition, o datapath.Options) lane {
		plan, loaded := planAndLoad(b, k.spec(returning(tcDrop)), k.countingHooks(hooks, composition), o)
		l := lane{name: name, index: index, programs: []*ebpf.Program{loaded.Programs["entry"]}}
		for i := range hooks {
			l.counts = append(l.counts, loaded.Maps[plan.Maps("entry", "bench", strconv.Itoa(i))["count"]])
		}
		if o.ExitHandlers != "" {
			l.programs = append(l.programs, loaded.Programs[exitProgram])
		}
		if o.Shared != "" {
			require.NoError(b, masksOf(b, plan, loaded).Set(index, "bench"))
		}
		return l
	}
	return []lane{
		{name: "bare", index: 100, programs: []*ebpf.Program{drop}}, list,
		built("pasted", 300, datapath.Auto, datapath.Options{}),
		built("called", 400, datapath.Called, datapath.Options{}),
		built("exit", 500, datapath.Auto, datapath.Options{ExitHandlers: "entry"}),
		built("shared", 600, datapath.Auto, datapath.Options{Shared: "entry"}),
		built("shared-high", 1<<20, datapath.Auto, datapath.Options{Shared: "entry"}),
	}
}

// BenchmarkLivePath compares dispatchers with a TCX list of the same hooks, on frames that cross a veth pair.
// The time of a frame includes the sender's system call. The lanes take turns, and the shortest time of each counts.
func BenchmarkLivePath(b *testing.B) {
	const frames, laps = 200, 1000
	for _, hooks := range []int{10, 32} {
		b.Run(strconv.Itoa(hooks), func(b *testing.B) {
			inQuietNamespace(b, func(conn *nl.Conn) {
				sender := socket(b, unix.AF_PACKET, unix.SOCK_RAW)
				all, least := lanes(b, hooks), map[string]float64{}
				for i, l := range all {
					least[l.name] = math.Inf(1)
					all[i].peer = vethAt(b, conn, l.index)
					for _, p := range l.programs {
						defer onIngress(b, l.index, p).Close()
					}
				}
				for b.Loop() {
					for _, l := range slices.Repeat(all, laps) {
						least[l.name] = min(least[l.name], l.receive(b, sender, frames))
					}
				}
				for _, l := range all {
					for _, m := range l.counts {
						require.GreaterOrEqual(b, counted(b, m), uint64(frames*laps), "frames in a hook of %s", l.name)
					}
					b.ReportMetric(least[l.name], l.name+"-ns")
				}
				b.ReportMetric(least["list"]/least["pasted"], "list/pasted")
				b.ReportMetric((least["list"]-least["bare"])/(least["pasted"]-least["bare"]), "list/pasted-over-bare")
				b.ReportMetric(0, "ns/op")
			})
		})
	}
}

// receive sends frames to the device, and returns the nanoseconds for one. The kernel runs the list before the
// system call returns.
func (l lane) receive(b *testing.B, sender, frames int) float64 {
	frame, to := somePacket(), &unix.SockaddrLinklayer{Ifindex: l.peer}
	return float64(timed(func() {
		for range frames {
			if err := unix.Sendto(sender, frame, 0, to); err != nil {
				b.Fatal(err)
			}
		}
	})) / float64(frames)
}

const endpoints, endpointHooks = 1000, 8

// BenchmarkEndpoints measures the processor time and kernel memory for the programs of 1,000 endpoints with 8 hooks, up
// to attaching, which is the same for all ways. The endpoints share the maps of the hooks. Run it with -benchtime 1x:
// everything stays loaded, because the kernel frees memory late.
func BenchmarkEndpoints(b *testing.B) {
	testenv.BPF(b)
	measure := func(way string, load func(*testing.B)) {
		runtime.GC()
		before := kernelMemory(b)
		took := cpuTime(b, func() { load(b) })
		b.ReportMetric(took.Seconds()*1000, way+"-ms")
		b.ReportMetric(float64(kernelMemory(b)-before)/1024, way+"-MiB")
	}
	sharedEndpoints(b) // the loader probes the kernel once
	for b.Loop() {
		measure("shared", sharedEndpoints)
		measure("dedicated", dedicatedEndpoints)
		if os.Getenv("CNIKIT_GUEST") != "" {
			measure("freplace", extendedEndpoints)
		}
	}
	b.ReportMetric(0, "ns/op")
}

// BenchmarkEndpointsInGuest runs BenchmarkEndpoints on a kernel with program extensions. The machine is emulated:
// only ratios of times count.
func BenchmarkEndpointsInGuest(b *testing.B) {
	testenv.Guest(b)
	for b.Loop() {
		result, err := guest.Run(b, guest.Options{
			Kernel: "6.12", Program: testenv.BuildTest(b), Memory: 1024, Timeout: time.Hour,
			Args: []string{"-test.run=^$", "-test.bench=^BenchmarkEndpoints$", "-test.benchtime=1x"},
		})
		require.NoError(b, err)
		require.Zero(b, result.Status, "%s", result.Output)
		b.Logf("%s", result.Output)
	}
}

func sharedEndpoints(b *testing.B) {
	k := tcKind()
	plan, loaded := planAndLoad(b, k.spec(returning(0)), k.countingHooks(endpointHooks, datapath.Auto),
		datapath.Options{Shared: "entry"})
	masks := masksOf(b, plan, loaded)
	for i := range endpoints {
		require.NoError(b, masks.Set(1+i, "bench"))
	}
}

func dedicatedEndpoints(b *testing.B) {
	spec, hooks := tcKind().spec(returning(0)), tcKind().countingHooks(endpointHooks, datapath.Auto)
	_, first := planAndLoad(b, spec, hooks, datapath.Options{})
	for range endpoints - 1 {
		plan := mustPlan(b, spec, hooks, datapath.Options{})
		loaded, err := ebpf.NewCollectionWithOptions(plan.Build(), ebpf.CollectionOptions{MapReplacements: first.Maps})
		require.NoError(b, err)
		program := loaded.DetachProgram("entry")
		b.Cleanup(func() { _ = program.Close() })
		loaded.Close()
	}
}

// extendedEndpoints is the cheapest way with slots: each hook is loaded once, and fills a slot of every dispatcher.
func extendedEndpoints(b *testing.B) {
	require.NoError(b, unix.Setrlimit(unix.RLIMIT_NOFILE, &unix.Rlimit{Cur: 1 << 16, Max: 1 << 16}))
	spec, hooks := tcKind().spec(returning(0)), tcKind().countingHooks(endpointHooks, datapath.Slot)
	var extensions [endpointHooks]*ebpf.Program
	for range endpoints {
		plan, loaded := planAndLoad(b, spec, hooks, datapath.Options{Features: datapath.Features{Freplace: true}})
		for i, s := range plan.Slots() {
			if extensions[i] == nil {
				code := tcKind().counting()
				code.Programs["entry"] = extension(loaded.Programs["entry"], s, code.Programs["entry"].Instructions)
				extensions[i] = datapathtest.Load(b, code).Programs["entry"]
			}
			l, err := ebpflink.AttachFreplace(loaded.Programs["entry"], s.Function, extensions[i])
			require.NoError(b, err)
			b.Cleanup(func() { _ = l.Close() })
		}
	}
}

// kernelMemory returns the KiB that the kernel has allocated for its objects, for all processes.
func kernelMemory(b *testing.B) (sum int) {
	info, err := os.ReadFile("/proc/meminfo")
	require.NoError(b, err)
	for line := range strings.Lines(string(info)) {
		var name string
		var size int
		if _, err := fmt.Sscan(line, &name, &size); err == nil &&
			slices.Contains([]string{"SUnreclaim:", "VmallocUsed:", "Percpu:"}, name) {
			sum += size
		}
	}
	return sum
}

// BenchmarkObjects compares planning, building and loading Cilium's objects, with ten hooks at each program,
// with loading them alone. CNIKIT_OBJECTS names a directory with other objects.
func BenchmarkObjects(b *testing.B) {
	testenv.BPF(b)
	objects := cilium
	if dir := os.Getenv("CNIKIT_OBJECTS"); dir != "" {
		objects = func(t testing.TB) []string { return objectsIn(t, dir) }
	}
	for _, object := range objects(b) {
		if spec := loadable(object); spec != nil && len(spec.Programs) >= 8 {
			b.Run(filepath.Base(object), func(b *testing.B) { benchmarkObject(b, spec) })
		}
	}
}

func benchmarkObject(b *testing.B, spec *ebpf.CollectionSpec) {
	hooks, o := tenHooksEach(spec), datapath.Options{Features: hostFeatures(b)}
	least := func(ms *float64, f func()) {
		runtime.GC()
		*ms = min(*ms, cpuTime(b, f).Seconds()*1000)
	}
	alone, planning, hooked := math.Inf(1), math.Inf(1), math.Inf(1)
	for b.Loop() {
		var built *ebpf.CollectionSpec
		least(&alone, func() { load(b, spec) })
		least(&planning, func() {
			plan := mustPlan(b, spec, hooks, o)
			built = plan.Build()
		})
		least(&hooked, func() { load(b, built) })
	}
	b.ReportMetric(float64(len(spec.Programs)), "programs")
	b.ReportMetric(alone, "alone-ms")
	b.ReportMetric(planning, "plan-ms")
	b.ReportMetric(hooked, "load-ms")
	b.ReportMetric((planning+hooked)/alone, "plan+load/alone")
	b.ReportMetric(0, "ns/op")
}
