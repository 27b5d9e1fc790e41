// Command redirect-packets adds a hook to an attached program and removes it again, each time without a gap. The hook
// sends the datagrams that a firewall denied to a honeypot.
//
//	go run -exec sudo ./examples/redirect-packets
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
		fmt.Fprintln(os.Stderr, "redirect-packets:", err)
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

	firewall := datapath.Hook{
		Owner: "firewall", Name: "tftp", Entrypoint: "to_pod", Kind: datapath.Pre,
		Collection: wire.DropPort(wire.TFTP), Program: "hook",
	}
	honeypot := datapath.Hook{
		Owner: "security", Name: "honeypot", Entrypoint: "to_pod", Kind: datapath.Post,
		Collection: redirectDrops(w.Honeypot), Program: "hook",
		AfterTermination: true, // run even if the firewall has returned a final verdict
	}

	a, err := attach.OpenTemporary() // with attach.Open, the programs outlive the process
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()

	// Start with the firewall, add the honeypot, and remove it again.
	for _, hooks := range [][]datapath.Hook{{firewall}, {firewall, honeypot}, {firewall}} {
		plan, err := datapath.NewPlan(entrypoints, hooks, datapath.Options{})
		if err != nil {
			return err
		}
		g, err := a.Apply(plan, points)
		if err != nil {
			return err
		}

		fmt.Fprintf(out, "generation %d\n", g.Number)
		if err := w.Send(out, wire.DNS, wire.TFTP); err != nil {
			return err
		}
	}
	return nil
}

// redirectDrops returns a post hook that replaces the verdict Drop by a redirection to an interface.
func redirectDrops(ifindex int) *ebpf.CollectionSpec {
	return wire.OnUDP(
		asm.JNE.Imm32(asm.R2, wire.Drop, "next"), // the second argument is the verdict so far
		asm.Mov.Imm(asm.R1, int32(ifindex)),
		asm.Mov.Imm(asm.R2, 0), // flags
		asm.FnRedirect.Call(),
		asm.Return(),
	)
}
