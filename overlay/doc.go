// Package overlay is the core of a pod network: it turns a list of nodes into the peers that each node must reach, and
// keeps a datapath in step with them. Use it to write your own backend or source of nodes. Start with [Run] and the
// [guide].
//
// A [Source] delivers [Node] values with unparsed strings. [Plan] turns them into a [Topology]: the usable peers,
// and a [Problem] for each unusable value. A [Backend] writes a topology to the datapath as targets of one
// [reconcile.Engine]. A [Tracker] connects the three, and [Run] keeps them running:
//
//	tracker := overlay.TrackerOptions{Local: overlay.Local{NodeName: "node-a"}}
//	err := overlay.Run(ctx, source, backend, overlay.RunOptions{Tracker: tracker})
//
// Run installs no CNI plugins and no tunnel filter. Most programs want the complete node agent in
// [github.com/cnikit/cnikit/overlay/agent].
//
// A [Policy] chooses the addresses of nodes, in either family, and the paths between them.
// A node behind NAT sends from a private address, see [Node].Private and Site.
// Nodes may advertise the [Parameters] of their tunnel. With [CacheOptions] an agent starts without its source.
// An [IncrementalBackend] receives only the changed peers.
//
// A node may publish values for the backends of all nodes, such as a public key, as [Node].Data. A backend says what it
// is in a [Description]. Sources, sinks and backends may be wrapped; [Amend] and [Flush] work with any sink.
//
// The package uses neither the kernel nor Kubernetes. [github.com/cnikit/cnikit/overlay/vxlan] and
// [github.com/cnikit/cnikit/overlay/wireguard] are ready-made backends, [github.com/cnikit/cnikit/overlay/file] and
// [github.com/cnikit/cnikit/overlay/kube] are sources, and [github.com/cnikit/cnikit/overlay/agent] is a complete
// daemon around them. The [design] explains what the networks guarantee, and what happens when a source fails.
//
// # Problems
//
// One faulty node never affects the valid ones. A node with many invalid or conflicting pod CIDRs gets a [Problem] for
// the first three, and the last of those counts the rest. [Agent.Problems] returns the problems of both planner and
// backend; [Topology].Problems and [TrackerOptions].OnProblems have only the planner's.
//
// # Large networks
//
// Prefer [TrackerOptions].OnChange and [Tracker.Summary], because OnTopology and [Tracker.Topology] copy all peers.
// After an error from the backend, the tracker sends whole topologies until one succeeds. Changes that arrive together
// share a round, and the stored topology is synced at most five times a second.
//
// [guide]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/write-a-backend.md
// [design]: https://github.com/cnikit/cnikit/blob/main/docs/design/overlay.md
package overlay
