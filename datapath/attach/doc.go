// Package attach loads a plan of package datapath, attaches its programs beside the programs of other tools, replaces
// them without a gap, and recovers after a crash.
//
//	a, err := attach.Open(ctx, "/sys/fs/bpf/acme", "eth0")
//	…
//	defer a.Close() // the programs stay
//	g, err := a.Apply(plan, attach.Points{
//		attach.TCX{Interface: device.Index, Before: "cil_from_netdev"}: "from_netdev",
//		attach.TCX{Interface: device.Index, Egress: true}:              "to_netdev",
//	})
//
// The same calls serve the first start, a change of hooks and a restart.
//
// # Hook points
//
//   - [TCX]: the list of TC programs of an interface (Linux 6.6).
//   - [Netkit]: the same for a netkit device.
//   - [Clsact]: TC programs on older kernels.
//   - [XDP]: the single XDP program of an interface.
//   - [Cgroup]: the socket programs of a cgroup.
//   - [TailCall]: an entry of a PROG_ARRAY that other collections use.
//
// Programs of other tools do not change. In a list, your program runs before or after them. If a place for a single
// program is taken, the error matches [ErrTaken], unless the field Takeover names that program.
//
// # Generations
//
// An [Attachment] is a set of hook points that change together, with a directory in bpffs. Each plan that it loads is a
// [Generation]. [Attachment.Apply] has these steps, which you can also take one by one:
//
//  1. [Attachment.Load] loads the plan with the maps of the active generation, by your own loader if you have one.
//  2. [Generation.Fill] fills a slot. Apply omits this step.
//  3. [Generation.Activate] switches all hook points, or none if one fails. [Attachment.Rollback] switches them back.
//  4. [Retire] waits until packets have left the old generation, and removes it.
//
// The process may be killed at any time. The programs keep running, and the next [Open] finishes the interrupted step.
// [List] returns the [Status] of attachments to any process of the same user.
//
// # Limits
//
// The kernel switches one hook point at a time: during Activate, a packet may meet the old generation at one point and
// the new one at the next.
//
// The package needs CAP_BPF and CAP_NET_ADMIN. Other network namespaces, names of foreign programs, Takeover, slots and
// [OpenTemporary] also need CAP_SYS_ADMIN. docs/sdk/attach-a-program.md has all rules.
package attach
