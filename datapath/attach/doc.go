// Package attach loads a [datapath.Plan], attaches its programs alongside those of other tools, replaces them without a
// gap, and recovers after a crash. Start with [Open] and the [guide].
//
//	a, err := attach.Open(ctx, "/sys/fs/bpf/acme", "eth0")
//	…
//	defer a.Close() // the programs stay
//	g, err := a.Apply(plan, attach.Points{
//		attach.TCX{Interface: device.Index, Before: "cil_from_netdev"}: "from_netdev",
//		attach.TCX{Interface: device.Index, Egress: true}:              "to_netdev",
//	})
//
// The same calls serve the first start, a change of hooks and a restart. For maps that are pinned by name or shared
// with other programs, use [Attachment.ApplyWith].
//
// # Hook points
//
//   - [TCX]: an interface's list of TC programs (Linux 6.6).
//   - [Netkit]: the same for a netkit device.
//   - [Clsact]: TC programs on older kernels.
//   - [XDP]: the single XDP program of an interface.
//   - [Cgroup]: the socket programs of a cgroup.
//   - [TailCall]: an entry of a PROG_ARRAY that other collections use.
//
// Other tools' programs are left alone. In a list, your program runs before or after them. If a point that holds only
// one program is taken, the error matches [ErrTaken], unless the Takeover field names that program.
//
// In a TCX or netkit list, Before and After name a neighbor by its name in the kernel. A replacement keeps its
// position, and a rollback returns to it. If the neighbor has moved to the wrong side, the next activation that names
// the point restores the order, but fails rather than fall behind a third tool's program, which could end the run.
// Before "*" moves to the front again, but After "*" keeps its position. An exit handler never moves forward.
//
// The kernel checks that a replacement replaces the expected program, except for Clsact and TailCall, where the package
// reads before it writes. If another tool replaces your program, [Status] reports it, and that program is neither
// replaced nor detached.
//
// An XDP link keeps the attach type of its first program, and SEC("xdp") means none before cilium/ebpf 0.21 and XDP
// since. A new generation therefore gets the type of the active one. If a foreign link refuses a takeover, Apply loads
// the plan again with the other type; after a refused Activate, the next Load does. A PROG_ARRAY keeps its first
// program's type too, so with a pinned or shared one, ApplyWith finds the old program's type before it loads. If that
// program is gone and the array is not, set the AttachType in your spec, or remove the array's pin.
//
// For the same reason, your own loader with cilium/ebpf before 0.21 may be unable to update an XDP link that an
// attachment has created. It then has to unpin the link and attach again.
//
// An interface is identified by its index and the cookie of its network namespace, which an attachment doesn't keep
// alive. If a point disappears, its interface moves to another namespace, or another tool detaches the program, Status
// has [ErrGone]. Remove forgets such a point, and Activate(nil) omits it. An activation that names it attaches again if
// it exists, and fails otherwise.
//
// # Generations
//
// An [Attachment] is a set of hook points that change together, with a directory in bpffs. Each plan that it loads is a
// [Generation]. [Attachment.Apply] has these steps, which you can also take one by one:
//
//  1. [Attachment.Load] loads the plan with the maps of the active generation, by your own loader if you have one.
//  2. [Generation.Fill] fills a slot. Apply omits this step.
//  3. [Generation.Activate] switches all hook points, or none if one fails. [Attachment.Rollback] switches them back.
//  4. [Retire] waits until packets have left the old generation, and removes it. The wait is needed because the
//     kernel empties slots and PROG_ARRAYs even while packets are running.
//
// Programs can outlive the attachment's pins. Apply finds them at its points and loads the plan with their maps. Load
// doesn't know the points, so Activate and Add copy the data into the new maps instead, by the same rules. An entry or
// variable that you have written stays, and so does a map that you have filled and that could not be copied. For any
// other such map, Activate fails, and the next Load starts with the old maps, even in another process.
//
// Generations without points make no difference, except that Add needs one that this process has loaded. The data is
// copied once, when the attachment gets its first points, or by an Add within a minute of that. Later it could bring
// back deleted entries, so a program with other data is only replaced if Takeover names it, which discards that data.
// Nor is it copied into a map that is pinned by name, if other programs use that map and it has been filled.
//
// Activate switches exit handlers first, then array entries, then the other points. Last, it detaches the points that
// the new generation lacks, in reverse order. It refuses an empty slot that would deny, and an entrypoint whose exit
// handler isn't later in the same list.
//
// The process may be killed at any time. The programs keep running, and the next [Open] finishes the interrupted step.
// [List] returns the [Status] of attachments to any process of the same user.
//
// One process at a time has an attachment open; another Open waits.
//
// # Maps
//
// A map is identified by its owner, its object (the hook's Collection) and its name there, so hooks can come, go and
// move. A new object inherits from the old one that had one of its hooks, or else a hook with the same owner and name,
// or else from the only object that its owner has lost. In the instrumented collection, a map also keeps its identity
// if its key changes between "name" and "owner/name". In a new generation:
//
//   - A map with the same definition is kept.
//   - A map with a different MaxEntries is copied. It is refused if the entries don't fit, and for queues, ring
//     buffers, socket maps, and values with timers or kptrs.
//   - A map with a different type, flags or layout is refused.
//   - A map with different initial contents is recreated, or refused if it was written at run time.
//   - Global variables are kept by name, and refused if their type changes. One that still has its initial value gets
//     the new initial value.
//   - A PROG_ARRAY without programs of the generation is kept. Other PROG_ARRAYs, and maps of maps with a new initial
//     map, are new and inherit the entries set at run time; a program of the generation gives way to its successor,
//     and is refused if it has none.
//   - The same goes for a DEVMAP or CPUMAP with programs of the generation. It is refused if it is an inner map from
//     run time, and a DEVMAP also if an XDP point has NetNS, because its interfaces may be there.
//   - A map with a bpf_timer, bpf_wq or bpf_task_work, at any depth, goes on calling the old program. So it is refused
//     if any callback of its object has other code or constants, or uses a map or data section that is not kept.
//   - Hook counters are kept if the hooks and their order are the same.
//   - Masks keep selecting the same owners and hooks. A new hook runs on the interfaces without a mask, and on those
//     that have selected its owner. A mask has room for 64 names: the hooks, then their owners, then former ones.
//   - .rodata, .kconfig and the maps in [LoadOptions].Fresh are new.
//   - Maps pinned by name or given in MapReplacements are up to the loader, and their pins outlive the attachment. Load
//     refuses such a PROG_ARRAY with initial programs, which would run before the activation; fill it through
//     [TailCall] points. The rule for layouts applies to these maps too, and the rule for timers to pinned ones. If
//     the active generation doesn't have the map, only fields with equal names are compared.
//   - If a map's pin by name was lost along with the attachment's pins, or the map had none before, it is inherited by
//     the rules above, and pinned. If only its own pin is missing, it is pinned again, unless it is in Fresh or would
//     be refused; then it is new.
//
// Layouts are compared by BTF: the names, offsets, sizes and signs of fields count, but the names of types don't.
// Without BTF, only sizes count. LoadOptions.Migrate converts or discards a refused map, once, in Load.
// FreshIfIncompatible discards all such maps. The timers of a new map are not started, so also reset any variable in
// which the program has noted that they are.
//
// The old programs write to a copied map until the switch, so Activate copies their changes before and after it. If
// both versions have changed an entry, the new one's value stays. Rollback copies the changes back.
//
// # Limits
//
// The kernel switches one hook point at a time: during Activate, a packet may meet the old generation at one point and
// the new one at the next. When a program changes its position or moves from clsact to TCX, a packet may meet both.
//
// While an entrypoint and its exit handler are added or removed, the handler runs alone for some milliseconds and may
// drop packets. Replacing both in place loses none.
//
// Programs that you attach yourself, for example to a SOCKMAP, or put into a map that is up to the loader, are not
// replaced.
//
// Clsact, TailCall and takeovers of programs without a link are reached by path, and a path that is gone counts as a
// point that is gone. Use paths that last, and without NetNS, call from the same namespace each time. The clsact qdisc
// stays after the last filter, because another tool may add one at any time. An open Attachment doesn't restore lost
// pins.
//
// In a container with a private cgroup namespace, mount the node's cgroup2 at another path to hook the whole node.
//
// The package needs CAP_BPF and CAP_NET_ADMIN. Other network namespaces, names of foreign programs, Takeover, slots and
// [OpenTemporary] also need CAP_SYS_ADMIN. So do recovering from lost pins, checking the layout of a map that the
// active generation doesn't have, and copying foreign programs or maps into a new PROG_ARRAY or map of maps.
//
// [guide]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/add-an-ebpf-hook.md#attach-the-plan
package attach
