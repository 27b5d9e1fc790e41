// Package overlay models a network of nodes that reach each other's pods: the nodes, the usable nodes among them,
// and the data that each node needs about its peers.
//
// A [Source] delivers [Node] values with unparsed strings. [Plan] turns them into a [Topology]: the usable peers,
// and a [Problem] for each unusable value. A [Backend] writes a topology to the data path as targets of one
// [reconcile.Engine]. A [Tracker] connects the three, and [Run] is a complete node agent:
//
//	tracker := overlay.TrackerOptions{Local: overlay.Local{NodeName: "node-a"}}
//	err := overlay.Run(ctx, source, backend, overlay.RunOptions{Tracker: tracker})
//
// A [Policy] chooses the addresses of nodes, in either family, and the paths between them.
// A node behind NAT sends from a private address, see [Node].Private and Site.
// Nodes may advertise the [Parameters] of their tunnel. With [CacheOptions] an agent starts without its source.
// An [IncrementalBackend] receives only the changed peers.
//
// A node may publish values for the backends of all nodes, such as a public key, as [Node].Data. A backend says what it
// is in a [Description]. Sources, sinks and backends may be wrapped: [Amend], [Flush], [Describe] and [Contradicted]
// work with any implementation.
//
// The package uses neither the kernel nor Kubernetes. Backends and sources are in packages of their own.
package overlay
