// Package ipam allocates IP addresses to containers, for IPAM plugins and node agents. Start with [NewPool] over
// [NewMemory], as in the example. [github.com/cnikit/cnikit/ipam/plugin] turns an allocator into a CNI plugin, and
// [github.com/cnikit/cnikit/ipam/ipamtest] tests allocators and stores.
//
// The main types are:
//
//   - [Allocator] is the interface for plugins and agents. Owners are attachments (container ID, interface name); an
//     owner that asks twice gets the same leases twice, and releasing an unknown owner is not an error.
//   - [Pool] is the Allocator of this package: it takes one address from each of its range sets, round robin, over a
//     [Store]. [PoolOptions] can quarantine released addresses (the store must keep release times for that long), and
//     refuse an owner that asks twice; [Pool.Usage] returns the counts.
//   - [RangeSet] and [Range] are the addresses of a pool. [Range.Normalize] sets the defaults of the host-local plugin
//     and returns a [RangeError] with key, value, reason and fix for an unusable range.
//   - [Store] keeps the reservations. [Memory] keeps them in the process; [github.com/cnikit/cnikit/ipam/hostlocal]
//     keeps them on disk, in the directory format of host-local.
//   - [Blocks] divides a range into prefixes for nodes.
//
// A cluster can use one range in two ways. All nodes share one Store, and each names itself in [PoolOptions].Node, so
// that its garbage collection keeps the leases of the others. Or each node gets blocks, and has a Store of its own for
// the addresses in them, see [Range.Within]. The [reference] compares the two.
//
// Ranges may change at any time. A lease belongs to its owner, not to a range: outside of the new ranges it stays until
// its owner is released, and Usage reports it. A failed call frees only its own reservations.
//
// The package does not change interfaces, routes or the kernel. It uses only the standard library, and net/netip
// throughout. IPv4 addresses mapped into IPv6 are treated as IPv4; addresses with a zone are refused.
//
// [reference]: https://github.com/cnikit/cnikit/blob/main/docs/reference/plugins.md#one-range-for-a-cluster
package ipam
