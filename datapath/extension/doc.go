// Package extension lets a separate process add eBPF hooks to a running agent. It implements both sides of Cilium
// 1.20's datapath plugin protocol, so one extension serves Cilium and agents built with this package. Start with
// [Serve] and the [guide].
//
// # Extensions
//
// An extension calls [Serve] with a compiled object, and with a function that chooses the hooks for each collection:
//
//	err := extension.Serve(ctx, extension.Server{
//		Socket: "/var/run/cilium/plugins/meter/plugin.sock",
//		Object: object,
//		Prepare: func(_ context.Context, r *extension.Request) (extension.Answer, error) {
//			if r.Context.Kind != extension.Pod {
//				return extension.Answer{}, nil
//			}
//			hook := extension.Hook{Entrypoint: "cil_to_container", Kind: datapath.Pre, Program: "count"}
//			return extension.Answer{Hooks: []extension.Hook{hook}}, nil
//		},
//	})
//
// The collection that ConfigureCollection receives has no programs, PROG_ARRAYs, maps of maps with initial contents, or
// HostMaps. If your object has such maps, assign to a struct without them. [Server].Spec without Object works only with
// slots. To use your own loader, set Instrument instead of Object, and keep your maps yourself.
//
// To fill slots, the process needs CAP_BPF, CAP_NET_ADMIN and CAP_PERFMON. Under Cilium, or if its code uses kfuncs,
// __ksym or __kconfig, it also needs CAP_SYS_ADMIN. Only linked hooks work in the programs of a PROG_ARRAY.
//
// During an upgrade, pods switch to a copied map one after another. Changes that the old hooks make meanwhile are
// copied once the last pod has switched, except for entries that have also changed in the new map. Under Cilium, and
// for a migration, the map is copied only once. A replaced process keeps its maps open until its context ends, because
// its hooks keep running if the new version is refused. Counters in a copied map may miss packets.
//
// # Under Cilium
//
// Besides what [Request].Plain describes, Cilium 1.20 differs from this package's host in these ways:
//
//   - An extension's name has only letters and digits, and its policy is Always or BestEffort.
//   - Hooks without constraints run in random order, and a constraint on a missing hook fails as a cycle.
//   - There is no cache, so every load fails while a required extension is down. With BestEffort, whatever Cilium loads
//     meanwhile runs without the hooks until the next reload, and Serve logs each pod that loses them.
//   - If the registration precedes the process by minutes, as with a slow image pull, Cilium is still backing off when
//     it reloads its programs.
//   - Its requests list programs that it cannot hook: tail calls, cil_lxc_policy, cil_lxc_policy_egress and
//     cil_host_policy.
//   - For a packet to a local pod, a post hook sees TC_ACT_REDIRECT, not TC_ACT_OK.
//   - Its watchdog logs "unexpected endpoint BPF program removal" for hooked pods, because it doesn't recognize its own
//     dispatcher.
//
// Cilium's protocol can't declare XDP frags, so a plain Cilium plugin can't hook an entrypoint that uses them.
//
// # Hosts
//
// An agent runs a [Host], and passes its collections to [Host.Attach] instead of loading them.
// The host finds extensions through a [Source], and replaces the programs without a gap whenever the hooks change.
// A load has two phases:
//
//  1. Prepare: each extension gets a description of the collection, and answers with its hooks.
//  2. Instrument: each extension loads its programs for the slots of the loaded collection, and pins them. If the host
//     links the extension's object instead, the extension gets the maps of the object.
//
// The extension then gets a [Report] with the outcome. Its maps keep their data through restarts and upgrades:
// a version that would misread or lose data is refused, unless it has [Server.Migrate].
//
// An extension that is down or fails keeps its earlier hooks. If it does not have any, its [Policy] applies.
// Either process may be killed at any time.
//
// If hooks form a cycle or exceed a limit only together, one extension has to fail. The host prefers to refuse an
// optional extension rather than a required one, and then a new one rather than a running one. Among equals, it refuses
// the last by name.
//
// For the policy Always, a cached answer must have seen all programs of the collection, and while Attach fails, changes
// to other extensions wait. Cached programs for slots must cover all entrypoints that the Loader keeps. After a restart
// or a changed registration, the host asks the extension again and reloads only the collections whose answers differ. A
// plain Cilium plugin doesn't identify its code, so all collections with its hooks are reloaded.
//
// [Attachment].Aliases gives programs a second name, such as Cilium's. The host asks with the aliases first, and with
// the real names if the extension fails or wants no hooks.
//
// # Sources
//
// [Static] is a fixed list, and [github.com/cnikit/cnikit/datapath/extension/kube] watches a custom resource.
// [Directory] registers an extension while its subdirectory exists, and for 15 seconds after that, because systemd
// removes it during a restart.
//
// Until every source has delivered its first list, attachments wait and running hooks stay. A source that fails later
// keeps its last list. /run is empty after a reboot, so a Directory with the policy Always waits until its path exists;
// to require particular extensions, name them in another source. After its start, a host keeps the maps of unregistered
// extensions for a minute.
//
// # Repairs
//
// The host checks its directory every 500 ms, and each attachment's pins and hook points every two seconds. Each repair
// is an event and a warning in the log. It can't repair a deleted or moved interface, a foreign program in its place, a
// missing bpffs, or a directory that another host has locked. The attachment is then degraded, and Lost has the reason.
// A new interface is recognized by name, never by index alone. The points of a recovered attachment aren't watched
// before Attach.
//
// # Guards
//
// [Options] has the deadlines of calls, and [Limits] the sizes of an answer and its object. An answer also has at most
// 65,536 fields, and a linked object may neither pin maps by name nor refer to file descriptors. Hooks get only those
// maps of the host that their registration names. Each side of the socket accepts only root, its own user and one
// configured user. The host checks the type, owner, loading user and target of each pinned program, and it retries a
// failed extension at intervals that double up to a minute.
//
// # Limits
//
// The checks of a host protect it from faulty extensions. They are not a sandbox: a hook can read, change and drop
// every packet, and linked code is loaded with the host's capabilities.
//
// The kernel reports a program's target only until its first attachment. After that, and for the further slots of a
// program that fills several, only the kernel's check of type and signature applies. A registration can't require a
// name or a tag: these are compared only with the receipt that the same extension sends, and plain Cilium plugins send
// none. A linked object's BTF is limited only by its size, and a crafted one can need much more memory to parse.
//
// Limits apply to each answer, so different Constants for each pod make the host keep a copy of a linked object for
// each. The maps of a linked object count as the host's memory, and with slots as the extension's. The host verifies a
// refused object again at every retry of every attachment, and follows each restart of an extension without delay.
//
// [github.com/cnikit/cnikit/datapath/extension/extensiontest] has a scripted host and a scripted extension.
//
// [guide]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/write-an-extension.md
package extension
