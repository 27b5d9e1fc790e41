// Package datapath adds hooks to the programs of an eBPF collection. It returns a new collection, in which each
// hooked program (an entrypoint) runs pre hooks, the original program, post hooks and observers, in a fixed order.
//
//	plan, err := datapath.NewPlan(spec, []datapath.Hook{
//		{Owner: "acme", Name: "count", Entrypoint: "to_pod", Kind: datapath.Pre, Collection: counter, Program: "count"},
//	}, datapath.Options{})
//	…
//	fmt.Print(plan) // the order, how each hook is composed, the effect of its verdicts, and the reasons
//	collection, err := ebpf.NewCollection(plan.Build())
//
// # Kinds of hooks
//
// A pre hook is a function that takes the entrypoint's context and returns a verdict of the entrypoint's type. If
// the verdict is one of the hook's Proceed values, the next pre hook runs, and after the last one the original.
// Any other verdict ends the run, and the entrypoint returns it.
//
// A post hook takes the context and, as a second argument, the verdict so far. If it returns one of its Proceed
// values, the verdict stays. Any other value becomes the verdict, and later post hooks do not run. If a pre hook
// ended the run, only post hooks with AfterTermination run.
//
// An observer takes the same arguments as a post hook. It always runs, after all other hooks, and its return
// value is ignored.
//
// # Composition
//
// A hook with a collection is linked into the entrypoint's program: its code is either pasted, which costs almost
// nothing, or called as a function. Both ways work on kernels that refuse program extensions (freplace), and both
// replace the hook and the entrypoint in one step. A hook of another process is a [Slot]: a function that does
// nothing until a program extension replaces it. [NewPlan] chooses the cheapest way that the kernel's rules allow.
// [Hook.Composition] forces one.
//
// # Maps, variables and counters
//
// The maps and global variables of a hook become part of the built collection. [Plan.Maps] and [Plan.Variables]
// return their names there. [Options.Counters] counts the verdicts of each hook, and [Plan.ReadCounters] reads them
// from the loaded map [CountersMap].
//
// [Plan.Slots] lists the slots. To fill one, load an Extension whose AttachTarget is the loaded entrypoint and whose
// AttachTo is the slot's function (link.AttachFreplace). A plan does not change: when hooks change, make a new one.
//
// # Programs of other tools, and many interfaces
//
// An [ExitHandler] lets the TC programs of other tools run after an entrypoint, and read and change its verdict. With
// [Masks], one loaded program serves many interfaces and runs different hooks on each.
//
// # Limits
//
// The package turns specs into specs. It does not load, attach or compile programs, open files or query the kernel:
// the features of the kernel are an argument, [Features]. Programs that return no verdict about a packet or a socket
// (tracing, LSM) cannot be entrypoints.
//
// docs/sdk/add-an-ebpf-hook.md has the limits, the reasons for the design, and the kernels that were tried.
package datapath
