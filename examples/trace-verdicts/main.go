// Command trace-verdicts prints the datagrams that filters drop. Its observer gets the final verdict of each packet,
// whether a pre hook, the original or a post hook made it.
//
//	go run -exec sudo ./examples/trace-verdicts
//
// It works on veth pairs between temporary network namespaces, and needs Linux 6.6.
package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"os"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/ringbuf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/examples/internal/wire"
)

func main() {
	if err := run(context.Background(), os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "trace-verdicts:", err)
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
			Owner: "firewall", Name: "snmp", Entrypoint: "to_pod", Kind: datapath.Post,
			Collection: wire.DropPort(wire.SNMP), Program: "hook",
		},
		{Owner: "tracer", Name: "drops", Entrypoint: "to_pod", Kind: datapath.Observer, Collection: trace(), Program: "hook"},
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

	if err := w.Send(out, wire.TFTP, wire.DNS, wire.SNMP); err != nil {
		return err
	}

	events := g.Collection.Maps[plan.Maps("to_pod", "tracer", "drops")["events"]]
	return printDrops(out, events)
}

// trace returns an observer that writes the port and length of dropped datagrams into its ring buffer "events".
func trace() *ebpf.CollectionSpec {
	hook := wire.OnUDP(
		asm.JNE.Imm32(asm.R2, wire.Drop, "next"), // the second argument is the verdict

		// Build the event on the stack: the port, then the length.
		asm.LoadMem(asm.R3, asm.R1, 0, asm.Word), // skb->len
		asm.StoreMem(asm.RFP, -8, asm.R6, asm.Word), asm.StoreMem(asm.RFP, -4, asm.R3, asm.Word),

		// bpf_ringbuf_output(&events, &event, 8, 0)
		asm.LoadMapPtr(asm.R1, 0).WithReference("events"),
		asm.Mov.Reg(asm.R2, asm.RFP), asm.Add.Imm(asm.R2, -8), asm.Mov.Imm(asm.R3, 8), asm.Mov.Imm(asm.R4, 0),
		asm.FnRingbufOutput.Call(),
	)
	hook.Maps["events"] = &ebpf.MapSpec{Name: "events", Type: ebpf.RingBuf, MaxEntries: 64 << 10}
	return hook
}

// printDrops prints the events so far.
func printDrops(out io.Writer, events *ebpf.Map) error {
	reader, err := ringbuf.NewReader(events)
	if err != nil {
		return err
	}
	defer func() { _ = reader.Close() }()

	for reader.AvailableBytes() > 0 {
		event, err := reader.Read()
		if err != nil {
			return err
		}
		port := binary.NativeEndian.Uint32(event.RawSample)
		length := binary.NativeEndian.Uint32(event.RawSample[4:])
		fmt.Fprintf(out, "trace: dropped %d bytes for port %d\n", length, port)
	}
	return nil
}
