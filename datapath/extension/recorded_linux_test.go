package extension_test

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// recordedRuns is the value of the variable "runs" in the recordings. No test sends that many packets.
const recordedRuns = uint64(1_000_000)

// The key of a cached answer depends on whether the kernel has freplace. The recorded host computes these two.
const (
	recordedShape  = "3dabeeed0af811c13ae458cfc74b4c7e"
	shapeWithSlots = "3b66a59dfabdc9540ce7ec02d8b82783"
)

// A recording describes what a commit has left in a bpffs; see testdata/README.md. Its IDs only relate its parts.
type recording struct {
	Programs map[ebpf.ProgramID]string // their names
	Maps     map[ebpf.MapID]recordedMap
	Pins     []recordedPin
}

type recordedMap struct {
	Name                                  string
	Type                                  ebpf.MapType
	KeySize, ValueSize, MaxEntries, Flags uint32

	BTF                []byte
	KeyType, ValueType btf.TypeID

	Entries map[string]string         // in hex
	Calls   map[uint32]ebpf.ProgramID // of a PROG_ARRAY
}

// A recordedPin has a path and one other field, unless it is a directory.
type recordedPin struct {
	Path, Symlink, Blob string
	Map                 ebpf.MapID
	Program             ebpf.ProgramID
	Link                ebpf.ProgramID // a TCX link at the loopback interface
}

// restorePins recreates a recording in dir. The kernel cannot return a program in a form that loads, so each is
// replaced by one that drops all packets. namespaces has the namespace for the points below each top directory.
func restorePins(t *testing.T, file, dir string, namespaces map[string]*netns.NS) {
	var r recording
	require.NoError(t, json.Unmarshal(must(os.ReadFile("testdata/"+file))(t), &r))

	renamed := []string{"/sys/fs/bpf", dir}
	if must(attach.Probe())(t).Features.Freplace {
		renamed = append(renamed, recordedShape, shapeWithSlots)
	}

	programs := map[ebpf.ProgramID]*ebpf.Program{}
	for id, name := range r.Programs {
		spec := constantProgram(drop)
		spec.Name = name
		programs[id] = must(ebpf.NewProgram(spec))(t)
		defer programs[id].Close()
		renamed = append(renamed, fmt.Sprint(`"ID":`, id), fmt.Sprint(`"ID":`, programID(t, programs[id])))
	}

	maps := map[ebpf.MapID]*ebpf.Map{}
	for id, m := range r.Maps {
		maps[id] = m.create(t, programs)
		defer maps[id].Close()
		renamed = append(renamed, fmt.Sprint(`"ID":`, id), fmt.Sprint(`"ID":`, idOfMap(t, maps[id])))
	}

	for _, pin := range r.Pins {
		path := filepath.Join(dir, pin.Path)
		ns := namespaces[strings.Split(pin.Path, "/")[0]]
		if ns != nil {
			path = regexp.MustCompile(`-ns\d+-`).ReplaceAllString(path, fmt.Sprint("-ns", cookieOf(t, ns), "-"))
		}

		switch {
		case pin.Symlink != "":
			target := regexp.MustCompile(`/run/netns/\w+`).ReplaceAllString(pin.Symlink, ns.Path())
			require.NoError(t, os.Symlink(target, path))
		case pin.Blob != "":
			blob := must(bpf.NewBlob("recorded", []byte(strings.NewReplacer(renamed...).Replace(pin.Blob))))(t)
			require.NoError(t, blob.Pin(path))
			require.NoError(t, blob.Close())
		case pin.Map != 0:
			require.NoError(t, bpf.Pin(maps[pin.Map], path))
		case pin.Program != 0:
			require.NoError(t, bpf.Pin(programs[pin.Program], path))
		case pin.Link != 0:
			pinLink(t, ns, programs[pin.Link], path)
		default:
			require.NoError(t, os.MkdirAll(path, 0o700))
		}
	}
}

func (r recordedMap) create(t *testing.T, programs map[ebpf.ProgramID]*ebpf.Program) *ebpf.Map {
	spec := &ebpf.MapSpec{
		Name: r.Name, Type: r.Type, KeySize: r.KeySize, ValueSize: r.ValueSize, MaxEntries: r.MaxEntries, Flags: r.Flags,
	}
	if r.BTF != nil {
		types := must(btf.LoadSpecFromReader(bytes.NewReader(r.BTF)))(t)
		spec.Key, spec.Value = must(types.TypeByID(r.KeyType))(t), must(types.TypeByID(r.ValueType))(t)
	}

	for key, value := range r.Entries {
		entry := ebpf.MapKV{Key: must(hex.DecodeString(key))(t), Value: must(hex.DecodeString(value))(t)}
		spec.Contents = append(spec.Contents, entry)
	}
	for key, id := range r.Calls {
		spec.Contents = append(spec.Contents, ebpf.MapKV{Key: key, Value: programs[id]})
	}
	return must(ebpf.NewMap(spec))(t) // it freezes .rodata
}

func pinLink(t *testing.T, ns *netns.NS, p *ebpf.Program, path string) {
	require.NoError(t, ns.Do(func() error {
		l, err := link.AttachTCX(link.TCXOptions{Interface: loopback, Program: p, Attach: ebpf.AttachTCXIngress})
		if err != nil {
			return err
		}
		defer l.Close()
		return l.Pin(path)
	}))
}

func cookieOf(t *testing.T, ns *netns.NS) (cookie uint64) {
	require.NoError(t, ns.Do(func() error {
		socket, err := unix.Socket(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer unix.Close(socket)

		cookie, err = unix.GetsockoptUint64(socket, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE)
		return err
	}))
	return cookie
}

func constantProgram(verdict int32) *ebpf.ProgramSpec {
	return &ebpf.ProgramSpec{
		Type: ebpf.SchedCLS, License: "GPL", Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, verdict), asm.Return()},
	}
}

func programID(t *testing.T, p *ebpf.Program) ebpf.ProgramID {
	id, _ := must(p.Info())(t).ID()
	return id
}

func idOfMap(t *testing.T, m *ebpf.Map) ebpf.MapID {
	id, _ := must(m.Info())(t).ID()
	return id
}

// newRecordedRig returns a stopped host with the pins of a commit, and the namespace of its attachment "a". Beside
// its root is an attachment of package attach. When the test ends, no packet must have passed either, and both must
// still have their links.
func newRecordedRig(t *testing.T, commit string) (*rig, *netns.NS) {
	testenv.BPF(t)
	testenv.Since(t, 6, 6, "TCX")
	t.Parallel()

	r, hosted, own := newRig(t, extension.Options{}), newNamespace(t), newNamespace(t)
	r.stop()
	require.NoError(t, os.RemoveAll(r.options.Root))
	restorePins(t, "host-"+commit+".json", filepath.Dir(r.options.Root),
		map[string]*netns.NS{"host": hosted, "host-own": own})
	r.register(extension.Extension{Name: "meter", Policy: extension.Always})

	streams, links := []*traffic{startTraffic(t, hosted), startTraffic(t, own)}, r.links()
	for _, s := range streams {
		r.eventually(func() bool { return s.sent.Load() > 0 })
	}
	t.Cleanup(func() {
		require.Equal(t, links, r.links())
		for _, s := range streams {
			require.Zero(t, s.received.Load())
		}
	})
	return r, hosted
}

func TestRecordedHostsAreTakenOver(t *testing.T) {
	for _, commit := range []string{"515930f15a", "ab251a6772"} {
		t.Run(commit, func(t *testing.T) { testRecordedHost(t, commit) })
	}
}

func testRecordedHost(t *testing.T, commit string) {
	r, hosted := newRecordedRig(t, commit)

	refused := r.run("meter", release{Variant: swapped, Entries: 8})
	r.start()
	require.NoError(t, r.Attach(t.Context(), guarded(hosted.Path())))
	require.ErrorContains(t, r.outcome(refused), "values have changed")
	r.stop()

	p := r.run("meter", release{Variant: more, Entries: 16, Drop: true})
	r.start()
	require.NoError(t, r.Attach(t.Context(), guarded(hosted.Path())))
	require.NoError(t, r.outcome(p))
	require.Equal(t, [2]uint64{0, 1}, p.flow(t, 1))
	require.GreaterOrEqual(t, p.runs(t), recordedRuns)
}

// The recorded host's programs had no section names.
func TestRecordedAnswerServesWhileTheExtensionIsDown(t *testing.T) {
	r, _ := newRecordedRig(t, "515930f15a")
	r.start()

	late := pod("late")
	late.Spec.Programs[entry] = constantProgram(pass)
	late.Spec.Programs[entry].SectionName = "tc/entry"
	require.NoError(t, r.Attach(t.Context(), late))
	require.Equal(t, extension.Cached, r.status("late").Extensions[0].State)
	require.Equal(t, drop, r.verdict("late"))
}

func runsIn(t *testing.T, c *ebpf.Collection, plan *datapath.Plan) (n uint64) {
	variable := c.Variables[plan.Variables(entry, "acme.io", "count")["runs"]]
	require.NotNil(t, variable)
	require.NoError(t, variable.Get(&n))
	return n
}

// The recorded manifest has no variables, definitions of maps, or initial entries.
func TestRecordedAttachmentKeepsItsData(t *testing.T) {
	r, _ := newRecordedRig(t, "515930f15a")
	a := must(attach.Open(t.Context(), r.options.Root+"-own", "a"))(t)
	defer a.Close()

	call := func(c *ebpf.Collection, key uint32) (id ebpf.ProgramID) {
		require.NoError(t, c.Maps["calls"].Lookup(key, &id))
		return id
	}
	require.Equal(t, recordedRuns, runsIn(t, a.Active().Collection, ownPlan(t, release{}, "count")))
	foreign := call(a.Active().Collection, 1)

	// The recorded version began with the program "first" in its array.
	spec := pod("").Spec
	spec.Programs["first"], spec.Programs["second"] = constantProgram(pass), constantProgram(pass)
	spec.Maps = map[string]*ebpf.MapSpec{"calls": {
		Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 2,
		Contents: []ebpf.MapKV{{Key: uint32(0), Value: "second"}},
	}}

	_, err := a.Apply(planWith(t, spec, release{Variant: swapped}, "count"), nil)
	require.ErrorIs(t, err, ebpf.ErrMapIncompatible, "the layout comes from the kernel")

	plan := planWith(t, spec, release{Variant: more, Entries: 16}, "added", "count")
	c := must(a.Apply(plan, nil))(t).Collection

	var flow [2]uint64
	require.NoError(t, c.Maps[plan.Maps(entry, "acme.io", "count")["flows"]].Lookup(uint32(1), &flow))
	require.Equal(t, [2]uint64{0, 1}, flow)
	require.GreaterOrEqual(t, runsIn(t, c, plan), recordedRuns)
	require.Equal(t, programID(t, c.Programs["second"]), call(c, 0))
	require.Equal(t, foreign, call(c, 1))
}

// The recorded manifest has only a digest of all initial values, so it cannot tell which of them has changed.
func TestRecordedVariablesYieldToNewInitialValues(t *testing.T) {
	r, _ := newRecordedRig(t, "515930f15a")
	a := must(attach.Open(t.Context(), r.options.Root+"-own", "a"))(t)
	defer a.Close()

	code := must(ebpf.LoadCollectionSpecFromReader(bytes.NewReader(compile(t, "state.c"))))(t)
	require.NoError(t, code.Variables["verdict"].Set(int32(drop)))
	require.NoError(t, code.Variables["runs"].Set(2*recordedRuns))
	hook := datapath.Hook{
		Owner: "acme.io", Name: "count", Entrypoint: entry, Kind: datapath.Pre, Collection: code, Program: "count",
	}
	plan := must(datapath.NewPlan(pod("").Spec, []datapath.Hook{hook}, datapath.Options{}))(t)

	require.GreaterOrEqual(t, runsIn(t, must(a.Apply(plan, nil))(t).Collection, plan), 2*recordedRuns)
}

// This manifest has the variables, and the definitions of the maps.
func TestRecordedManifestDescribesItsData(t *testing.T) {
	r, _ := newRecordedRig(t, "ab251a6772")
	a := must(attach.Open(t.Context(), r.options.Root+"-own", "a"))(t)
	defer a.Close()

	_, err := a.Apply(ownPlan(t, release{Variant: swapped}, "count"), nil)
	require.ErrorIs(t, err, ebpf.ErrMapIncompatible)

	plan := ownPlan(t, release{Variant: more, Entries: 16}, "added", "count")
	c := must(a.Apply(plan, nil))(t).Collection

	var flow [2]uint64
	require.NoError(t, c.Maps[plan.Maps(entry, "acme.io", "count")["flows"]].Lookup(uint32(1), &flow))
	require.Equal(t, [2]uint64{0, 1}, flow)
	require.GreaterOrEqual(t, runsIn(t, c, plan), recordedRuns)
}

// sharedPlan returns a plan whose entrypoint has masks, and a hook for each "owner/name".
func sharedPlan(t *testing.T, ids ...string) *datapath.Plan {
	code := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"hook": constantProgram(drop)}}
	var hooks []datapath.Hook
	for _, id := range ids {
		owner, name, _ := strings.Cut(id, "/")
		hooks = append(hooks, datapath.Hook{
			Owner: owner, Name: name, Entrypoint: entry, Kind: datapath.Pre, Collection: code, Program: "hook",
		})
	}
	return must(datapath.NewPlan(pod("").Spec, hooks, datapath.Options{Shared: entry}))(t)
}

// The recorded mask of interface 5 selects the owner acme.io, and that of interface 6 only its hook "count".
func TestRecordedMasksOutlastAChangeOfHooks(t *testing.T) {
	r, _ := newRecordedRig(t, "ab251a6772")
	a := must(attach.Open(t.Context(), r.options.Root+"-own", "shared"))(t)
	defer a.Close()

	plan := sharedPlan(t, "acme.io/added", "acme.io/count", "other.io/count")
	masks := must(plan.Masks(entry, must(a.Apply(plan, nil))(t).Collection.Maps))(t)

	require.Equal(t, []string{"acme.io/added", "acme.io/count"}, must(masks.Hooks(5))(t))
	require.Equal(t, []string{"acme.io/count"}, must(masks.Hooks(6))(t))
}

// The first of these directories has no record, so its pins are known only by their digests and the kernel's names.
func TestRecordedPinDirsKeepTheirEntries(t *testing.T) {
	testenv.BPF(t)
	t.Parallel()

	for _, file := range []string{"pindir-515930f15a.json", "pindir-7395ffa00e.json"} {
		for _, entries := range []uint32{8, 16} {
			dir := extensiontest.BPFFS(t)
			restorePins(t, file, dir, nil)

			spec := must(ebpf.LoadCollectionSpecFromReader(bytes.NewReader(compile(t, "state.c"))))(t)
			spec.Maps["flows"].MaxEntries = entries
			s := server(nil, "count")
			s.Socket, s.Spec, s.HostMaps, s.PinDir = "unused", spec, nil, dir+"/meter"
			c := ebpf.Collection{Maps: must(extension.OwnMaps(s))(t)}
			t.Cleanup(c.Close)

			var flow [2]uint64
			require.NoError(t, c.Maps["flows"].Lookup(uint32(1), &flow), "%s with %d entries", file, entries)
			require.Equal(t, [2]uint64{0, 1}, flow)
		}
	}
}
