// Package orphan finds leaked leases: those that are safe to free although the runtime never sent a DEL. Start with
// [Judge].
//
// A runtime's list or cache does not prove that a container has ended: the cache may be lost, and a host may have a
// second runtime. So [Judge] calls an attachment an orphan only if all of this holds:
//
//   - no runtime lists it;
//   - it is known to be older than [Network].Grace, ten minutes by default, because runtimes list a container only
//     after its ADD;
//   - the host has no interface with its alias ([github.com/cnikit/cnikit/cni/netif.Owner]), and its namespace, if
//     known, lacks its interface;
//   - no network namespace has an address of its container. Judge reads the namespaces that have a process, an open
//     file or a mount, and those at the other end of the host's veth and netkit pairs;
//   - no such pair leads to a namespace that the caller cannot see, which would show that it may miss others, too.
//     For the bridge and ptp plugins, it is enough that the kernel reports the peer's addresses. This includes
//     NAME-bridge and NAME-ptp, if the alias of one of the host's pairs names the network;
//   - the caller may enter its namespace, if that still exists, which needs CAP_SYS_ADMIN. For other plugins than those
//     above, the caller must be able to enter every namespace that it finds.
//
// Judge changes nothing, and reads neither leases nor caches. Read the leases first and the runtime's list after them,
// in the order of an ADD; then free an orphan by a DEL, or with Release of an [ipam.Tx]. Run it as root in the host's
// network namespace, if possible with the host's processes. It cannot see a virtual machine that has taken the address
// from its pod's interface, nor a container without a pair, such as one of macvlan, whose processes and mounts are
// hidden.
//
// The [inspect-leases] example and "cnikit-agent gc" use this package.
//
// [inspect-leases]: https://github.com/cnikit/cnikit/tree/main/examples/inspect-leases
package orphan
