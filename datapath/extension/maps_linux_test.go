package extension_test

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The variants of testdata/state.c.
const (
	plain   = ""
	more    = "-DMORE"
	swapped = "-DFIELDS=bytes,packets"
)

var errKnowsPin = errors.New("the handle knows a pin, which the extension's Pin would move and its Unpin remove")

// release is a version of testdata/state.c.
type release struct {
	Variant, Program string
	Entries          uint32
	Hooks            []extension.Hook // default: one before the entrypoint
	Drop             bool
	Single           bool // the answer is not uniform
	NoPinDir         bool
	GRPC             []grpc.ServerOption
	Migrate          map[string]func(ctx context.Context, from, to *ebpf.Map) error
}

// process runs a release. Its objects are those of bpf2go.
type process struct {
	stop   func()
	report atomic.Pointer[extension.Report]

	mu      sync.Mutex
	gone    []extension.Place
	objects struct {
		Flows   *ebpf.Map      `ebpf:"flows"`
		Runs    *ebpf.Variable `ebpf:"runs"`
		Verdict *ebpf.Variable `ebpf:"verdict"`
	}
}

func (r *rig) run(name string, v release) *process {
	p, object := &process{}, compile(r.t, "state.c", strings.Fields(v.Variant)...)
	spec := must(ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object)))(r.t)
	spec.Maps["flows"].MaxEntries = max(v.Entries, 2)
	if v.Drop {
		require.NoError(r.t, spec.Variables["verdict"].Set(int32(drop)))
	}
	v.Hooks = slices.Clone(v.Hooks)
	if v.Hooks == nil {
		v.Hooks = []extension.Hook{{Entrypoint: entry, Kind: datapath.Pre}}
	}
	for i := range v.Hooks {
		v.Hooks[i].Program = cmp.Or(v.Program, "count")
	}
	pinDir := r.options.Root + "-" + name
	if v.NoPinDir {
		pinDir = ""
	}
	p.stop = r.serveOwn(name, extension.Server{
		Object: object, Spec: spec, Migrate: v.Migrate, PinDir: pinDir, GRPC: v.GRPC,
		Prepare: func(context.Context, *extension.Request) (extension.Answer, error) {
			return extension.Answer{Uniform: !v.Single, Hooks: v.Hooks}, nil
		},
		ConfigureCollection: func(_ context.Context, c *ebpf.Collection) error {
			p.mu.Lock()
			defer p.mu.Unlock()
			return c.Assign(&p.objects)
		},
		OnReport: func(_ context.Context, report extension.Report) {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.gone = append(p.gone, report.Gone...)
			p.report.Store(&report)
		},
	})
	return p
}

// outcome waits until no place is pending.
func (r *rig) outcome(p *process) error {
	r.t.Helper()
	r.eventually(func() bool {
		report := p.report.Load()
		return report != nil && len(report.Places) > 0 &&
			!slices.ContainsFunc(report.Places, func(p extension.Place) bool { return p.State == extension.Pending })
	})
	return p.report.Load().Err()
}

func (p *process) flows() *ebpf.Map {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.objects.Flows
}

func (p *process) flow(t testing.TB, key uint32) (value [2]uint64) {
	t.Helper()
	require.NoError(t, p.flows().Lookup(key, &value))
	return value
}

func (p *process) runs(t testing.TB) (n uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	require.NoError(t, p.objects.Runs.Get(&n))
	return n
}

// counting returns a rig whose extension has counted 7 packets and 7,000 bytes, in one run.
func counting(t *testing.T) (*rig, *process) {
	r := newRig(t, extension.Options{})
	p := r.run("meter", release{})
	r.register(extension.Extension{Name: "meter", Policy: extension.Always})
	require.NoError(t, r.attach("a"))
	require.NoError(t, p.flows().Put(uint32(0), [2]uint64{6, 7000}))
	r.verdict("a")
	require.Equal(t, [2]uint64{7, 7000}, p.flow(t, 0), "Assign leaves the maps with the hooks")
	require.False(t, p.flows().IsPinned(), errKnowsPin)
	require.NoError(t, r.outcome(p))
	return r, p
}

func TestBothChangedMaps(t *testing.T) {
	t.Parallel()
	r, _ := counting(t)
	larger := r.run("meter", release{Variant: more, Entries: 4})
	require.NoError(t, r.outcome(larger))
	r.verdict("a")
	require.Equal(t, []any{[2]uint64{8, 7000}, uint64(2), uint32(4)},
		[]any{larger.flow(t, 0), larger.runs(t), larger.flows().MaxEntries()})

	for key := range uint32(2) {
		require.NoError(t, larger.flows().Put(key+1, [2]uint64{}))
	}
	for reason, v := range map[string]release{
		"values have changed from {u64 packets at 0, u64 bytes at 8} to {u64 bytes at 0": {Variant: swapped, Entries: 4},
		"max_entries of 2":      {},
		"invalid access to pac": {Entries: 64, Program: "unsafe"},
	} {
		refused := r.run("meter", v)
		require.ErrorContains(t, r.outcome(refused), reason)
		require.Equal(t, extension.Cached, refused.report.Load().Places[0].State)
		require.Nil(t, refused.flows(), "a refused version does not get maps")
	}
	r.verdict("a")
	require.Equal(t, [2]uint64{9, 7000}, larger.flow(t, 0), "the replaced process still has the map of its hooks")

	v := release{Variant: swapped, Migrate: map[string]func(context.Context, *ebpf.Map, *ebpf.Map) error{
		"flows": func(_ context.Context, from, to *ebpf.Map) error {
			if from.IsPinned() || to.IsPinned() {
				return errKnowsPin
			}

			var old [2]uint64
			if err := from.Lookup(uint32(0), &old); err != nil {
				return err
			}
			return to.Put(uint32(0), [2]uint64{old[1], old[0]})
		},
	}}
	migrated := r.run("meter", v)
	require.NoError(t, r.outcome(migrated))
	r.verdict("a")
	require.Equal(t, []any{[2]uint64{7000, 10}, uint64(4)}, []any{migrated.flow(t, 0), migrated.runs(t)})

	v.Variant, v.Migrate = plain, map[string]func(context.Context, *ebpf.Map, *ebpf.Map) error{"flows": nil}
	discarded := r.run("meter", v)
	require.NoError(t, r.outcome(discarded))
	require.ErrorIs(t, discarded.flows().Lookup(uint32(0), new([2]uint64)), ebpf.ErrKeyNotExist)
	require.EqualValues(t, 4, discarded.runs(t))
}

// With slots the refusal comes from the extension's process, so its cause has to cross gRPC.
func TestBothRefusedMapsNeedAMigration(t *testing.T) {
	t.Parallel()
	r, _ := counting(t)
	require.Error(t, r.outcome(r.run("meter", release{Variant: swapped})))
	require.ErrorIs(t, r.status("a").Extensions[0].Err, advice.MigrateMap)

	s := server(object(t), "tc_pre")
	s.Prepare = func(context.Context, *extension.Request) (extension.Answer, error) {
		return extension.Answer{}, advice.MigrateMap
	}
	r.serveOwn("remote", s)
	r.register(extension.Extension{Name: "remote", Policy: extension.Always})
	require.ErrorIs(t, r.attach("b"), advice.MigrateMap)
	require.ErrorIs(t, r.health("remote").LastError, advice.MigrateMap)
}

// The timers in an extension's maps would go on running the callbacks of the previous version.
func TestUpgradeWithTimers(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	version := func(flags ...string) extension.Server {
		s := server(compile(t, "../../attach/testdata/timers.c", flags...), "limit")
		s.HostMaps = nil
		return s
	}
	upgrade := func(s extension.Server) error {
		p := &process{}
		s.OnReport = func(_ context.Context, report extension.Report) { p.report.Store(&report) }
		r.serveOwn("limiter", s)
		return r.outcome(p)
	}
	refills := func() {
		for range 10 {
			r.eventually(func() bool { return !slices.Contains([]int{drop, 7}, r.verdict("a")) })
		}
	}
	r.serveOwn("limiter", version())
	r.register(extension.Extension{Name: "limiter", Policy: extension.Always})
	require.NoError(t, r.attach("a"))
	refills()
	require.ErrorContains(t, upgrade(version("-DMORE")), `previous version of ".bss"`)
	require.ErrorContains(t, upgrade(version("-DSTEP=2")), "previous code")
	refills()
	require.NoError(t, upgrade(version("-DDENIAL=7")))
	require.NoError(t, r.attach("b"))
	refills()
}

func TestBothPodComesAndGoes(t *testing.T) {
	t.Parallel()
	r, p := counting(t)
	b := pod("b")
	b.Points = attach.Points{attach.XDP{Interface: loopback, NetNS: newNamespace(t).Path()}: "xdp"}
	b.Spec.Programs["xdp"] = extensiontest.Datapath(extension.XDP).Spec.Programs["cil_xdp_entry"]
	require.NoError(t, r.Attach(t.Context(), b))
	want := extension.Place{Name: "b", Context: b.Context, Index: loopback, State: extension.Attached}
	r.eventually(func() bool { return slices.Contains(p.report.Load().Places, want) })

	p.stop()
	r.eventually(func() bool { return r.health("meter").Err != nil })
	require.NoError(t, r.Detach(t.Context(), "b"))
	p = r.run("meter", release{})
	require.NoError(t, r.outcome(p))
	require.Len(t, p.report.Load().Places, 1)
	p.mu.Lock()
	defer p.mu.Unlock()
	require.Equal(t, []extension.Place{want}, p.gone, "the pod went while the extension was down")
}

func TestBothMapsOutliveTheLastPod(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{Interval: 10 * time.Millisecond})
	p := r.run("meter", release{Single: true})
	r.register(extension.Extension{Name: "meter", Policy: extension.Always})
	require.NoError(t, r.attach("a"))
	require.NoError(t, p.flows().Put(uint32(1), [2]uint64{1, 2}))
	require.NoError(t, r.Detach(t.Context(), "a"))
	r.eventually(func() bool { return p.report.Load() != nil && len(p.report.Load().Places) == 0 })
	p.stop()
	r.stop()
	r.start()
	p = r.run("meter", release{Single: true})
	require.NoError(t, r.attach("b"))
	require.Equal(t, [2]uint64{1, 2}, p.flow(t, 1))
}

func TestGuestPinDirIsRestored(t *testing.T) {
	testenv.InGuest(t)
	r, p := counting(t)
	dir := r.options.Root + "-meter"
	require.NoError(t, os.RemoveAll(dir))
	r.eventually(func() bool { _, err := os.Stat(dir + "/cnikit-record"); return err == nil })
	p.stop()
	p = r.run("meter", release{})
	require.NoError(t, r.outcome(p))
	require.Equal(t, [2]uint64{7, 7000}, p.flow(t, 0))
}

func TestBothSpecAndKconfig(t *testing.T) {
	t.Parallel()
	r, object := newRig(t, extension.Options{}), compile(t, "state.c")
	s := server(object, "count")
	s.HostMaps, s.Spec = nil, must(ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object)))(t)
	require.NoError(t, s.Spec.Variables["verdict"].Set(int32(7)))
	r.serveOwn("e", s)
	r.register(extension.Extension{Name: "e", Policy: extension.Always})
	require.NoError(t, r.attach("a"))
	require.Equal(t, 7, r.verdict("a"))

	s.Object = nil
	r.serveOwn("e", s)
	if !inGuest() {
		require.NoError(t, r.attach("a"))
		if support := must(attach.Probe())(t); support.Freplace != nil {
			require.ErrorContains(t, r.status("a").Extensions[0].Err, "set Object")
		}
	}
	s.Socket, s.Object, s.Spec.Maps["flows"].KeySize = r.socket("e"), object, 8
	require.ErrorContains(t, extension.Serve(t.Context(), s), `map "flows" of Spec differs from Object`)

	r.run("e", release{Variant: more, Program: "version"})
	require.NoError(t, r.attach("a"))
	require.Equal(t, "ready, e attached", r.summary("a"))
	require.GreaterOrEqual(t, r.verdict("a"), 6)
}

func TestPartialReportUnderCiliumsProtocol(t *testing.T) {
	t.Parallel()
	s, reports := server(object(t), "missing"), make(chan extension.Report, 1)
	s.Socket = filepath.Join(t.TempDir(), "socket")
	s.OnReport = func(_ context.Context, r extension.Report) { reports <- r }
	extensiontest.Start(t, s.Socket, func(ctx context.Context, _ string) error { return extension.Serve(ctx, s) })
	conn := must(grpc.NewClient("unix://"+s.Socket, grpc.WithTransportCredentials(insecure.NewCredentials())))(t)
	defer conn.Close()
	require.Error(t, conn.Invoke(t.Context(), wire.Prepare, &wire.PrepareRequest{}, &wire.PrepareResponse{}))
	r := <-reports
	require.True(t, r.Partial)
	require.ErrorContains(t, r.Err(), `no program "missing"`)
}

func TestDirectoryMayBeAbsentForAWhile(t *testing.T) {
	t.Parallel()
	for grace, stays := range map[time.Duration]bool{time.Hour: true, time.Millisecond: false} {
		dir, lists := t.TempDir()+"/all", []int{}
		require.NoError(t, os.MkdirAll(dir+"/meter", 0o700))
		ctx, cancel := context.WithCancel(t.Context())
		err := extension.Directory{Path: dir, Grace: grace}.Run(ctx, func(list []extension.Extension) {
			require.NoError(t, os.RemoveAll(dir))
			lists = append(lists, len(list))
			if len(lists) == 2 {
				cancel()
			}
		})
		cancel()
		require.NoError(t, err)
		require.Equal(t, stays, lists[1] == 1)
	}
}

func TestHostsTailCallsOutliveANewExtension(t *testing.T) {
	t.Parallel()
	r, a := newRig(t, extension.Options{}), pod("a")
	p := a.Spec.Programs[entry]
	policy := must(ebpf.NewProgram(&ebpf.ProgramSpec{
		Type: p.Type, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, 42), asm.Return()},
	}))(t)
	defer policy.Close()
	p.Instructions = asm.Instructions{
		asm.LoadMapPtr(asm.R2, 0).WithReference("calls"), asm.Mov.Imm(asm.R3, 0), asm.FnTailCall.Call(),
		asm.Mov.Imm(asm.R0, drop), asm.Return(),
	}
	a.Spec.Maps["calls"] = &ebpf.MapSpec{Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1}
	require.NoError(t, r.Attach(t.Context(), a))
	c := r.collection("a")
	defer c.Close()
	require.NoError(t, c.Maps["calls"].Put(uint32(0), policy))
	r.add("meter", extension.Always, &script{})
	r.await("a", "ready, meter attached")
	require.Equal(t, 42, r.verdict("a"))
	require.NoError(t, c.Maps["calls"].Delete(uint32(0)))
	require.Equal(t, drop, r.verdict("a"), "the handle from before the load still counts")
}

// sequence is a host with two pods, and the state that its extensions and its own maps must have.
type sequence struct {
	*rig
	rng    *rand.Rand
	meters map[string]*meter
	added  [2]int // the next extension in a place has another name, and so other maps
	marks  uint32 // in the host's maps
}

type meter struct {
	*process
	release
	marks map[uint32][2]uint64
	runs  uint64
}

var sequencePods = []string{"a", "b"}

// Random changes of hooks and extensions, and restarts of either side, leave the data of all maps intact.
func TestBothRandomSequencesKeepData(t *testing.T) {
	t.Parallel()
	steps := 25
	if inGuest() {
		steps = 10
	}
	for seed := range testenv.Scale(t, 1) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			s := &sequence{
				rig: newRig(t, extension.Options{Interval: 30 * time.Millisecond}), meters: map[string]*meter{},
				rng: rand.New(rand.NewPCG(uint64(seed), 33)),
			}
			s.attachAll()
			for step := range steps {
				t.Log(step, s.step())
				s.check()
			}
		})
	}
}

func (s *sequence) attachAll() {
	for _, name := range sequencePods {
		a := extensiontest.Datapath(extension.Pod)
		a.Name, a.Context.PodName, a.Spec.Maps = name, name, withShared("").Spec.Maps
		require.NoError(s.t, s.Attach(s.t.Context(), a))
	}
}

func (s *sequence) step() string {
	place := s.rng.IntN(len(s.added))
	name := fmt.Sprint("meter", place, "-", s.added[place])
	m, choice := s.meters[name], s.rng.IntN(9)
	switch {
	case m == nil:
		m = &meter{release: release{Entries: 64, Hooks: s.hooks()}, marks: map[uint32][2]uint64{}}
		s.meters[name], m.process = m, s.run(name, m.release)
		s.register(extension.Extension{Name: name, Policy: extension.Always})
		return "add " + name
	case choice == 0:
		s.unregister(name)
		m.stop()
		delete(s.meters, name)
		s.added[place]++
		return "remove " + name
	case choice == 1:
		s.stop()
		s.start()
		return "restart the host"
	case choice == 2:
		s.attachAll()                    // the host has retired the old generations
		_ = os.RemoveAll(s.options.Root) // the host may be faster
		s.eventually(func() bool { found, err := s.List(); return err == nil && len(found) == len(sequencePods) })
		return "remove the pins"
	case choice == 3:
		bad := m.release
		bad.Program, bad.Entries = "unsafe", bad.Entries+1
		require.Error(s.t, s.outcome(s.run(name, bad)))
	case choice == 4:
		m.stop()
	case choice < 7:
		m.Hooks, m.Single = s.hooks(), s.rng.IntN(2) == 0
	default:
		m.Variant, m.Entries = []string{plain, more}[s.rng.IntN(2)], 64<<s.rng.IntN(3)
	}
	m.process = s.run(name, m.release)
	return fmt.Sprintf("start %s after choice %d as %+v", name, choice, m.release)
}

// hooks returns up to three hooks at the two entrypoints, in a random order.
func (s *sequence) hooks() (hooks []extension.Hook) {
	for _, n := range s.rng.Perm(4)[:1+s.rng.IntN(3)] {
		hooks = append(hooks, extension.Hook{
			Entrypoint: []string{entry, "cil_from_container"}[n%2], Kind: datapath.Pre, Name: fmt.Sprint(n),
			Priority: s.rng.IntN(5),
		})
	}
	return hooks
}

// check runs all hooks, compares all data, and adds some.
func (s *sequence) check() {
	s.attachAll()
	for _, name := range sequencePods {
		require.Equal(s.t, extension.Ready, s.status(name).State, "%v", s.Status())
		c := s.collection(name)
		for _, program := range c.Programs {
			datapathtest.Run(s.t, program, make([]byte, 64))
		}
		var marks uint32
		require.NoError(s.t, c.Maps["shared"].Lookup(uint32(0), &marks))
		require.Equal(s.t, s.marks, marks)
		require.NoError(s.t, c.Maps["shared"].Put(uint32(0), marks+1))
		c.Close()
	}
	s.marks++
	for name, m := range s.meters {
		s.eventually(func() bool { return s.outcome(m.process) == nil })
		m.runs += uint64(len(sequencePods) * len(m.Hooks))
		require.Equal(s.t, m.runs, m.process.runs(s.t), name)
		for key, value := range m.marks {
			require.Equal(s.t, value, m.flow(s.t, key), name)
		}
		key := 1 + s.rng.Uint32N(60)
		m.marks[key] = [2]uint64{s.rng.Uint64(), s.rng.Uint64()}
		require.NoError(s.t, m.flows().Put(key, m.marks[key]))
	}
}
