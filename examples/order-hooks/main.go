// Command order-hooks adds hooks of two teams to an XDP program. It prints the order and composition of the hooks,
// and runs the program on packets of two lengths. It does not attach the program. It needs root to load it.
package main

import (
	"fmt"
	"io"
	"os"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath"
)

func main() {
	if err := run(os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "order-hooks:", err)
		os.Exit(1)
	}
}

func run(out io.Writer) error {
	release, err := os.ReadFile("/proc/sys/kernel/osrelease") // the version in the format of uname -r
	if err != nil {
		return err
	}

	// More hooks fit on newer kernels. Without Features, the plan suits Linux 6.1 and newer.
	features, err := datapath.KernelFeatures(string(release))
	if err != nil {
		return err
	}

	// A hook returns -1 to proceed, or a verdict such as 3 (XDP_TX). An observer cannot change the verdict.
	plan, err := datapath.NewPlan(returns(2), []datapath.Hook{ // the original returns XDP_PASS
		{
			Owner: "firewall", Name: "jumbo", Entrypoint: "xdp", Kind: datapath.Pre, Collection: dropLong(),
			Program: "xdp", After: []string{"meter"},
		},
		{Owner: "meter", Name: "admit", Entrypoint: "xdp", Kind: datapath.Pre, Collection: returns(-1), Program: "xdp"},
		{Owner: "firewall", Name: "reflect", Entrypoint: "xdp", Kind: datapath.Post, Collection: returns(3), Program: "xdp"},
		{Owner: "meter", Name: "account", Entrypoint: "xdp", Kind: datapath.Observer, Collection: returns(0), Program: "xdp"},
	}, datapath.Options{Features: features})
	if err != nil {
		return err
	}
	fmt.Fprint(out, plan)

	collection, err := ebpf.NewCollection(plan.Build())
	if err != nil {
		return fmt.Errorf("load dispatcher: %w", err)
	}
	defer collection.Close()

	for _, length := range []int{64, 1500} {
		verdict, _, err := collection.Programs["xdp"].Test(make([]byte, length))
		if err != nil {
			return fmt.Errorf("run dispatcher: %w", err)
		}
		fmt.Fprintf(out, "%d bytes: verdict %d\n", length, verdict)
	}
	return nil
}

// returns makes a program that only returns a verdict.
func returns(verdict int32) *ebpf.CollectionSpec {
	return program(asm.Mov.Imm(asm.R0, verdict), asm.Return())
}

// dropLong makes a hook that drops packets of at least 1000 bytes and proceeds with shorter packets.
func dropLong() *ebpf.CollectionSpec {
	return program(
		asm.LoadMem(asm.R2, asm.R1, 0, asm.Word), // start of the packet
		asm.LoadMem(asm.R3, asm.R1, 4, asm.Word), // end of the packet
		asm.Mov.Imm(asm.R0, -1),                  // proceed
		asm.Add.Imm(asm.R2, 1000),
		asm.JGT.Reg(asm.R2, asm.R3, "out"),
		asm.Mov.Imm(asm.R0, 1), // XDP_DROP
		asm.Return().WithSymbol("out"),
	)
}

func program(code ...asm.Instruction) *ebpf.CollectionSpec {
	return &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"xdp": {
		Name: "xdp", Type: ebpf.XDP, License: "MIT", Instructions: code,
	}}}
}
