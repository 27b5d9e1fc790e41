package attach_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// kind is a kind of hook point. Its entrypoint has the kind's name and a guard: a pre hook that drops the packets whose
// length is the kind's number of hundreds. So one guard cannot hide the absence of another.
type kind int32

const (
	allowed kind = iota + 2 // the packets that all guards pass
	tcx
	clsact
	xdp
	genericXDP
	cgroup
	tailCall
	netkit
)

var hostKinds = []kind{tcx, clsact, xdp, genericXDP, cgroup, tailCall}

func (k kind) String() string {
	return [...]string{"allowed", "tcx", "clsact", "xdp", "generic_xdp", "cgroup", "tail_call", "netkit"}[k-allowed]
}

// someKinds returns all kinds, or by hand one with a link and one without.
func someKinds(t *testing.T) []kind {
	if testenv.Everything(t) {
		return hostKinds
	}
	return hostKinds[:2]
}

func eachKind(t *testing.T, kinds []kind, test func(t *testing.T, w *wire, k kind)) {
	for _, k := range kinds {
		t.Run(k.String(), func(t *testing.T) { test(t, newWire(t, k), k) })
	}
}

func (p paths) point(k kind) attach.Point { return p.takeover(k, 0) }

func (p paths) takeover(k kind, id ebpf.ProgramID) attach.Point {
	return map[kind]attach.Point{
		tcx:        attach.TCX{Interface: p.Index, NetNS: p.NetNS, Takeover: id},
		clsact:     attach.Clsact{Interface: p.Index, NetNS: p.NetNS, Takeover: id},
		xdp:        attach.XDP{Interface: p.Index, NetNS: p.NetNS, Takeover: id},
		genericXDP: attach.XDP{Interface: p.Index, NetNS: p.NetNS, Generic: true, Takeover: id},
		cgroup:     attach.Cgroup{Path: p.Cgroup, Type: ebpf.AttachCGroupInetEgress, Takeover: id},
		tailCall:   attach.TailCall{Array: p.Array, Takeover: id},
		netkit:     attach.Netkit{Interface: p.Index, NetNS: p.NetNS, Peer: true, Takeover: id},
	}[k]
}

func (p paths) points(kinds ...kind) attach.Points {
	points := attach.Points{}
	for _, k := range kinds {
		points[p.point(k)] = k.String()
	}
	return points
}

// failing adds a point that is switched last and fails.
func (p paths) failing(points attach.Points) attach.Points {
	points[attach.TCX{Interface: p.Index, NetNS: p.NetNS, Egress: true, Before: "absent"}] = "extra"
	return points
}

type verdicts struct {
	typ                 ebpf.ProgramType
	pass, drop, proceed int32
}

func (k kind) verdicts() verdicts {
	switch k {
	case xdp, genericXDP:
		return verdicts{ebpf.XDP, 2, 1, -1}
	case cgroup:
		return verdicts{ebpf.CGroupSKB, 1, 0, 1}
	}
	return verdicts{ebpf.SchedCLS, -1, 2, -1}
}

// guard returns code that drops the packets of the kind, and returns a verdict for other packets.
func (k kind) guard(otherwise int32) asm.Instructions {
	length := asm.LoadMem(asm.R0, asm.R1, 0, asm.Word)
	if k.verdicts().typ == ebpf.XDP {
		length = asm.FnXdpGetBuffLen.Call()
	}
	return asm.Instructions{
		length, asm.Div.Imm(asm.R0, 100), asm.JEq.Imm(asm.R0, int32(k), "drop"),
		asm.Mov.Imm(asm.R0, otherwise), asm.Return(),
		asm.Mov.Imm(asm.R0, k.verdicts().drop).WithSymbol("drop"), asm.Return(),
	}
}

func exit(verdict int32) asm.Instructions {
	return asm.Instructions{asm.Mov.Imm(asm.R0, verdict), asm.Return()}
}

func jump(array string) asm.Instructions {
	return asm.Instructions{asm.LoadMapPtr(asm.R2, 0).WithReference(array), asm.Mov.Imm(asm.R3, 0), asm.FnTailCall.Call()}
}

func program(typ ebpf.ProgramType, name string, code asm.Instructions) *ebpf.ProgramSpec {
	p := &ebpf.ProgramSpec{Name: name, Type: typ, License: "Dual MIT/GPL", Instructions: code}
	if typ == ebpf.CGroupSKB {
		p.AttachType = ebpf.AttachCGroupInetEgress
	}
	return p
}

func single(typ ebpf.ProgramType, name string, code asm.Instructions) *ebpf.CollectionSpec {
	return &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{name: program(typ, name, code)}}
}

func arrayOf(program string) *ebpf.MapSpec {
	return &ebpf.MapSpec{
		Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1,
		Contents: []ebpf.MapKV{{Key: uint32(0), Value: program}},
	}
}

// bare returns a plan without hooks.
func bare(t testing.TB, spec *ebpf.CollectionSpec) *datapath.Plan {
	t.Helper()
	return must(datapath.NewPlan(spec, nil, datapath.Options{}))(t)
}

// design describes a collection with an entrypoint for each kind, and the TC program "extra".
type design struct {
	Kinds     []kind
	Hooks     int  // of each entrypoint; the last one is the guard; default: 1
	Slots     bool // the hooks are slots
	TailCalls bool // an original drops all packets if its PROG_ARRAY is empty
	Options   datapath.Options
}

func guarded(t testing.TB, kinds ...kind) *datapath.Plan {
	t.Helper()
	return must(design{Kinds: kinds}.plan())(t)
}

func (d design) plan() (*datapath.Plan, error) {
	spec := single(ebpf.SchedCLS, "extra", exit(-1))
	spec.Maps = map[string]*ebpf.MapSpec{}
	var hooks []datapath.Hook
	for _, k := range d.Kinds {
		name, v := k.String(), k.verdicts()
		spec.Programs[name] = program(v.typ, name, exit(v.pass))
		if d.TailCalls {
			spec.Programs[name].Instructions = append(jump(name+"_calls"), exit(v.drop)...)
			spec.Programs[name+"_end"], spec.Maps[name+"_calls"] = program(v.typ, "end", exit(v.pass)), arrayOf(name+"_end")
		}
		for i := range max(d.Hooks, 1) {
			h := datapath.Hook{Owner: "acme.io", Name: fmt.Sprint("idle", i), Entrypoint: name, Kind: datapath.Pre, Priority: -i}
			if i == 0 {
				h.Name = "guard"
			}
			if !d.Slots {
				h.Collection, h.Program = single(v.typ, "hook", d.code(h)), "hook"
			}
			hooks = append(hooks, h)
		}
	}
	d.Options.Counters, d.Options.Features.Freplace = true, d.Slots
	return datapath.NewPlan(spec, hooks, d.Options)
}

func (d design) code(h datapath.Hook) asm.Instructions {
	k := d.Kinds[slices.IndexFunc(d.Kinds, func(k kind) bool { return k.String() == h.Entrypoint })]
	if h.Name == "guard" {
		return k.guard(k.verdicts().proceed)
	}
	return exit(k.verdicts().proceed)
}

func extension(g *attach.Generation, s datapath.SlotInfo, code asm.Instructions) *ebpf.CollectionSpec {
	code[0] = btf.WithFuncMetadata(code[0].WithSymbol("hook"),
		&btf.Func{Name: "hook", Linkage: btf.GlobalFunc, Type: s.Proto})
	spec := single(ebpf.Extension, "hook", code)
	spec.Programs["hook"].AttachTarget, spec.Programs["hook"].AttachTo = g.Collection.Programs[s.Entrypoint], s.Function
	return spec
}

// loader loads generations of a design. It loads each extension once.
type loader struct {
	design
	plan       *datapath.Plan
	extensions ebpf.Collection
}

func (d design) loader() (*loader, error) {
	plan, err := d.plan()
	return &loader{d, plan, ebpf.Collection{Programs: map[string]*ebpf.Program{}}}, err
}

func (l *loader) fill(g *attach.Generation) (err error) {
	for _, s := range l.plan.Slots() {
		loaded, key := l.extensions.Programs, s.Entrypoint+s.Function
		if loaded[key] == nil {
			if loaded[key], err = ebpf.NewProgram(extension(g, s, l.code(s.Hook)).Programs["hook"]); err != nil {
				return err
			}
		}
		if err := g.Fill(s, loaded[key]); err != nil {
			return err
		}
	}
	return nil
}

func (l *loader) activate(a *attach.Attachment, points attach.Points) error {
	g, err := a.Load(l.plan, attach.LoadOptions{})
	if err != nil {
		return err
	}
	if err := l.fill(g); err != nil {
		return err
	}
	return g.Activate(points)
}
