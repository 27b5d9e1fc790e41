// Command firewall is an agent with a datapath of its own, which drops and counts the packets of some pods.
package main

import (
	"flag"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strconv"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

func main() {
	backend, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}
	var release string
	spec := new(ebpf.CollectionSpec)
	options, name := extensions.Options{Programs: spec}, "denied"
	if slices.Contains(os.Args, "-hooks") {
		options, name = asHooks(spec), "example.com/denied"
	}
	options.Source, options.Each = "directory", extension.Extension{Link: true}
	hooks := extensions.New(options)
	own := agent.Feature{
		Flags: func(f *flag.FlagSet) {
			f.StringVar(&release, "release", "first", "")
			f.Bool("hooks", false, "run the filter as a hook")
		},
		Configure: func(*agent.Config) error {
			*spec = programs(release)
			return nil
		},
		Start: func(*agent.Node) (agent.Hooks, error) {
			return agent.Hooks{Pages: map[string]http.Handler{"GET /denied/{link}": denied(hooks, name)}}, nil
		},
	}
	agent.Main(agent.Config{Program: "cnikit-agent", Backend: backend, Features: []agent.Feature{hooks.Feature(), own}})
}

// denied prints the counter of a link, and creates or deletes it for the parameter "add" or "delete".
func denied(hooks *extensions.Host, name string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		m, err := hooks.Map(r.Context(), name)
		if err != nil {
			fmt.Fprint(w, err)
			return
		}
		defer m.Close()
		link, _ := strconv.Atoi(r.PathValue("link"))
		var drops uint64
		if r.URL.Query().Has("add") {
			_ = m.Update(uint32(link), drops, ebpf.UpdateNoExist)
		}
		if r.URL.Query().Has("delete") {
			_ = m.Delete(uint32(link))
		}
		err = m.Lookup(uint32(link), &drops)
		fmt.Fprintf(w, "error=%v first=%t second=%t", err, drops&(second-1) > 0, drops >= second)
	}
}

// second is the amount by which releases after the first count a packet.
const second = 1 << 24

// asHooks returns the options for -hooks. Features cannot change them, so they depend on the raw arguments.
func asHooks(spec *ebpf.CollectionSpec) extensions.Options {
	hook := func(name, entrypoint, program string) datapath.Hook {
		return datapath.Hook{
			Owner: "example.com", Name: name, Entrypoint: entrypoint, Kind: datapath.Pre, Collection: spec, Program: program,
		}
	}
	o := extensions.Options{Hooks: []datapath.Hook{hook("deny", "from_pod", "filter")}}
	if slices.Contains(os.Args, "-release=second") { // a plan would name the map after this hook
		o.Hooks = append(o.Hooks, hook("audit", "from_device", "to_device"))
	}
	if slices.Contains(os.Args, "-release=migrated") {
		o.Migrate = map[string]func(from, to *ebpf.Map) error{"example.com/denied": widen}
	}
	return o
}

func widen(from, to *ebpf.Map) error {
	var link uint32
	var drops uint64
	entries := from.Iterate()
	for entries.Next(&link, &drops) {
		if err := to.Put(link, [2]uint64{drops}); err != nil {
			return err
		}
	}
	return entries.Err()
}

func programs(release string) ebpf.CollectionSpec {
	const ifindex, next, shot = 40, -1, 2
	counters := &ebpf.MapSpec{Type: ebpf.Hash, KeySize: 4, ValueSize: 8, MaxEntries: 16, Pinning: ebpf.PinByName}
	amount, check := int32(1), asm.JEq.Imm(asm.R0, 0, "pass")
	switch release {
	case "second":
		amount, counters.MaxEntries = second, 32
	case "unsafe":
		check = asm.JEq.Imm(asm.R6, 0, "pass")
	case "incompatible", "migrated":
		counters.ValueSize = 16
	}
	program := func(code ...asm.Instruction) *ebpf.ProgramSpec {
		return &ebpf.ProgramSpec{Name: "any", Type: ebpf.SchedCLS, License: "GPL", Instructions: code}
	}
	filter := func(link int16, drop, pass int32) *ebpf.ProgramSpec {
		return program(
			asm.LoadMem(asm.R6, asm.R1, link, asm.Word), asm.StoreMem(asm.RFP, -4, asm.R6, asm.Word),
			asm.LoadMapPtr(asm.R1, 0).WithReference("denied"), asm.Mov.Reg(asm.R2, asm.RFP), asm.Add.Imm(asm.R2, -4),
			asm.FnMapLookupElem.Call(), check,
			asm.Mov.Imm(asm.R1, amount), asm.StoreXAdd(asm.R0, asm.R1, asm.DWord),
			asm.Mov.Imm(asm.R0, drop), asm.Return(),
			asm.Mov.Imm(asm.R0, pass).WithSymbol("pass"), asm.Return(),
		)
	}
	spec := ebpf.CollectionSpec{
		Maps: map[string]*ebpf.MapSpec{"denied": counters, "calls": {
			Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1,
			Contents: []ebpf.MapKV{{Key: uint32(0), Value: "filter"}},
		}},
		Programs: map[string]*ebpf.ProgramSpec{
			"to_device": program(asm.Mov.Imm(asm.R0, next), asm.Return()),
			"from_pod": program(
				asm.LoadMapPtr(asm.R2, 0).WithReference("calls"), asm.Mov.Imm(asm.R3, 0), asm.FnTailCall.Call(),
				asm.Mov.Imm(asm.R0, shot), asm.Return(),
			),
			"filter": filter(ifindex, shot, next),
		},
	}
	spec.Maps["table"] = &ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1}
	spec.Maps["tables"] = &ebpf.MapSpec{
		Type: ebpf.HashOfMaps, KeySize: 4, ValueSize: 4, MaxEntries: 1, InnerMap: spec.Maps["table"].Copy(),
		Contents: []ebpf.MapKV{{Key: uint32(0), Value: "table"}},
	}
	if release == "underlay" {
		const ingressIfindex, drop, pass = 12, 1, 2
		xdp := filter(ingressIfindex, drop, pass)
		xdp.Type = ebpf.XDP
		spec.Programs["xdp"], spec.Programs["from_overlay"] = xdp, filter(ifindex, shot, next)
	}
	return spec
}
