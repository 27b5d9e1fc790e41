// Command count-and-drop puts the hooks of two teams before a TC program: one counts datagrams, and the other drops
// those for TFTP. The meter runs first, so it counts dropped datagrams, too.
//
//	go run -exec sudo ./examples/count-and-drop   # in a clone; as root, omit "-exec sudo"
//
// It works on veth pairs between temporary network namespaces, and needs Linux 6.6.
package main

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/examples/internal/wire"
)

func main() {
	if err := run(context.Background(), os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "count-and-drop:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, out io.Writer) error {
	w, err := wire.New(ctx)
	if err != nil {
		return err
	}
	defer w.Close()

	points := attach.Points{attach.TCX{NetNS: w.NetNS, Interface: w.Server, Egress: true}: "to_pod"}
	entrypoints, err := attach.PassAll(points)
	if err != nil {
		return err
	}

	plan, err := datapath.NewPlan(entrypoints, []datapath.Hook{
		{
			Owner: "firewall", Name: "tftp", Entrypoint: "to_pod", Kind: datapath.Pre,
			Collection: wire.DropPort(wire.TFTP), Program: "hook",
		},
		{
			Owner: "meter", Name: "udp", Entrypoint: "to_pod", Kind: datapath.Pre, Collection: count(), Program: "hook",
			Before: []string{"firewall"},
		},
	}, datapath.Options{})
	if err != nil {
		return err
	}

	a, err := attach.OpenTemporary() // with attach.Open, the programs outlive the process
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()

	g, err := a.Apply(plan, points)
	if err != nil {
		return err
	}

	if err := w.Send(out, wire.DNS, wire.TFTP, wire.DNS); err != nil {
		return err
	}

	var datagrams uint64
	counter := g.Collection.Maps[plan.Maps("to_pod", "meter", "udp")["datagrams"]]
	if err := counter.Lookup(uint32(0), &datagrams); err != nil {
		return err
	}
	fmt.Fprintf(out, "the meter counted %d datagrams\n", datagrams)
	return nil
}

// count returns a hook that counts in its map "datagrams".
func count() *ebpf.CollectionSpec {
	hook := wire.OnUDP(
		asm.LoadMapValue(asm.R1, 0, 0).WithReference("datagrams"),
		asm.Mov.Imm(asm.R2, 1),
		asm.AddAtomic.Mem(asm.R1, asm.R2, asm.DWord, 0),
	)
	hook.Maps["datagrams"] = &ebpf.MapSpec{Name: "datagrams", Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: 1}
	return hook
}
