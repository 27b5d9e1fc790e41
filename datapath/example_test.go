package datapath_test

import (
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath"
)

// The original passes all packets. It gets three hooks, and one of them must run after another.
func Example() {
	returns := func(verdict int32) *ebpf.CollectionSpec {
		return &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"xdp": {
			Name: "xdp", Type: ebpf.XDP, License: "MIT",
			Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, verdict), asm.Return()},
		}}}
	}
	plan, err := datapath.NewPlan(returns(2), []datapath.Hook{
		{
			Owner: "acme", Name: "filter", Entrypoint: "xdp", Kind: datapath.Pre, Collection: returns(1),
			Program: "xdp", After: []string{"zeta"},
		},
		{Owner: "zeta", Name: "count", Entrypoint: "xdp", Kind: datapath.Pre, Collection: returns(-1), Program: "xdp"},
		{Owner: "zeta", Name: "trace", Entrypoint: "xdp", Kind: datapath.Observer, Collection: returns(0), Program: "xdp"},
	}, datapath.Options{})
	if err != nil {
		fmt.Println(err)
		return
	}
	fmt.Print(plan)
	// Output:
	// xdp (XDP)
	//   pre       zeta/count   pasted  small enough to inline (2 of 512 instructions)   PROCEED(-1) continues, others end the run
	//   pre       acme/filter  pasted  small enough to inline (2 of 512 instructions)   PROCEED(-1) continues, others end the run
	//   original  xdp          pasted  small enough to inline (2 of 4096 instructions)
	//   observer  zeta/trace   pasted  small enough to inline (2 of 512 instructions)   runs always; its verdict is ignored
}

// The error lists only the hooks that contradict each other.
func ExampleCycleError() {
	code := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"xdp": {
		Name: "xdp", Type: ebpf.XDP, License: "MIT",
		Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, -1), asm.Return()},
	}}}
	hook := func(owner string, after ...string) datapath.Hook {
		return datapath.Hook{
			Owner: owner, Name: "a", Entrypoint: "xdp", Kind: datapath.Pre, Collection: code, Program: "xdp", After: after,
		}
	}
	_, err := datapath.NewPlan(code,
		[]datapath.Hook{hook("acme", "zeta"), hook("mid", "acme"), hook("zeta", "acme")}, datapath.Options{})
	var cycle *datapath.CycleError
	if errors.As(err, &cycle) {
		fmt.Println(cycle.Hooks, cycle.Constraints)
	}
	// Output: [acme/a zeta/a] [acme/a after zeta zeta/a after acme]
}

// The observer moves to a second program. Programs of other tools can run between the two.
func ExampleExitHandler() {
	code := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"to_pod": {
		Name: "to_pod", Type: ebpf.SchedCLS, License: "MIT",
		Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, 0), asm.Return()},
	}}}
	plan, err := datapath.NewPlan(code, []datapath.Hook{
		{Owner: "acme", Name: "trace", Entrypoint: "to_pod", Kind: datapath.Observer, Collection: code, Program: "to_pod"},
	}, datapath.Options{ExitHandlers: "to_pod"})
	if err != nil {
		fmt.Println(err)
		return
	}
	fmt.Printf("%+v\n%s", plan.ExitHandlers(), plan)
	// Output:
	// [{Entrypoint:to_pod Program:dp_exit_to_pod Map:dp_exit_to_pod__verdicts}]
	// to_pod (TC)
	//   original  to_pod  pasted  small enough to inline (2 of 4096 instructions)
	//   stack: 16 bytes
	//   stores its verdict in dp_exit_to_pod__verdicts and returns TC_ACT_UNSPEC(-1)
	//
	// dp_exit_to_pod (TC)
	//   observer  acme/trace  pasted  small enough to inline (2 of 512 instructions)  runs always; its verdict is ignored
	//   stack: 8 bytes
	//   exit handler: begins with the verdict of to_pod
}
