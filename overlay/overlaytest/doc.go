// Package overlaytest is the conformance suite for an [overlay.Backend] or [overlay.Source] of your own. Call [Backend]
// or [Source] from one test, and you get a subtest for each rule. The package imports no assertion library. A case that
// waits for its subject fails after 30 seconds.
//
// To test a whole agent with its plugins on several nodes, start with [Nodes]. Package overlaytest/kube adds
// Kubernetes and your manifest.
//
// # Agents
//
// [Node.Start] fails the test within seconds if the agent exits, or cannot get past a fault. To test such a failure,
// call [Node.TryStart], which returns the reason.
//
// [Node.AddPod] attaches a pod to the node's pod network, and [Pod.TryAttach] to a further one, as Multus does. If your
// agent is secondary, the node has no pod network, so begin with [Node.NewPod]. [Pod.Check] and [Node.GC] send the
// other commands of a runtime.
//
// Each node has a bpffs of its own at /sys/fs/bpf, which its agents and plugins share until the test ends. The test
// opens a pinned map at node.Path("/sys/fs/bpf/..."), and serves an extension by passing
// node.Path("/run/cnikit/extensions/NAME/plugin.sock") to Start of package extensiontest. A user namespace has no
// bpffs, so begin such a test with cnitest.Need(t, "bpf"), which skips it there.
//
// # Backends
//
// Each case builds nodes with one pod each from network namespaces on one link, and runs a backend and an engine on
// each node. As an agent does, it passes the values of [overlay.Description].Advertise to the other nodes. The nodes
// forward packets, as they do after a plugin has attached a pod. Interface names and Pod CIDR sizes vary.
//
// The kit doesn't repair what an agent would leave broken until its next resync, a minute later. It never repeats
// SetTopology, and runs one resync only on a node whose kernel state it has changed. At the end of each case the plan
// of each engine must be empty, and Watch must not have failed. The groups of cases are:
//
//   - packets: pods reach each other on IPv4, IPv6 and dual-stack nodes.
//   - mtu: a packet of the pod MTU passes without fragmentation, and grows by exactly Overhead.
//   - peer: a node joins, leaves, changes its address, UID or data, takes over a Pod CIDR, or does not advertise.
//   - changes: ChangePeers of an [overlay.IncrementalBackend] has the same result as SetTopology.
//   - self: a topology without the local node removes nothing, even after a restart.
//   - drift, watch: the kit deletes and changes the links, addresses, routes, neighbors and forwarding entries that
//     the backend has added, and flushes nftables. The engine repairs the node, after Watch or after a resync.
//   - restart: a new process does not write to a healthy node, and removes peers that have left.
//   - plan: SetTopology and Observe do not change the node.
//   - errors: when the kernel refuses a write, the store or Cleanup returns an error. Deleting what is absent
//     is no error.
//   - foreign state, cleanup: the backend removes all its state, and only that. Sysctls may stay.
//   - description: the [overlay.Description] agrees with the targets, the kernel and the packets on the underlay.
//
// The cases need Linux, and root or a user namespace: "unshare -rn go test". Otherwise they are skipped, and with
// CI=true in the environment they fail. The kit observes the objects of [cnitest.State]. It sees other state, such as
// the peers of a WireGuard device or eBPF maps, only by its effect on packets and in the plan of the engine.
//
// # The namespace of a backend
//
// The kit calls a backend on threads in the namespace of its node. A backend that uses the namespace of the calling
// thread, as plain calls of github.com/vishvananda/netlink do, therefore does not need a change.
//
// A goroutine that the backend starts is not in that namespace, and would change the network of the machine. Open its
// sockets before you start it, or pass [Host].NetNS to the backend. "unshare -rn" protects the machine in any case.
//
// # Sources
//
// The cases for sources need no privileges. The groups are:
//
//   - first: the first call to the sink is Replace with all nodes, even if the list is empty.
//   - fields: each field of [overlay.Node] arrives, and so does each change of a field.
//   - node: nodes are added, changed and deleted, one by one and many at once. An invalid node does not hide others.
//   - sink: the source works with a plain [overlay.Sink], a [overlay.Tracker] and a wrapper, one call at a time.
//   - end: Run returns nil when its context ends, and does not call the sink afterwards.
//
// The kit does not test outages of the file or server that a source reads, so write your own tests for those.
package overlaytest
