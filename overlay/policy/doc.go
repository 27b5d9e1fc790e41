// Package policy enforces Kubernetes NetworkPolicies for the pods of one node, in its own nftables tables.
// It works with any network whose nodes route or bridge pod traffic.
//
// An [Enforcer] receives pods, namespaces and policies from a source such as
// [github.com/cnikit/cnikit/overlay/policy/kube], and runs in your engine.
// [github.com/cnikit/cnikit/overlay/agent/policies] does this wiring for an agent:
//
//	enforcer, err := policy.New(policy.Config{Node: "node1", Bridge: "cni0"})
//	…
//	engine, err := reconcile.New(reconcile.Options{Targets: enforcer.Targets()})
//	…
//	go source.Run(ctx, enforcer.Sink())
//	go enforcer.Watch(ctx, engine.Trigger)
//	err = engine.Run(ctx)
//
// If you write your own source, call Replace on every non-nil field of the [Sink], even if its list is empty.
// Until then the engine reports a target without a desired state.
//
// Each update of the verdicts is one transaction, and also applies to open connections. The rules stay when
// the program exits, and the next enforcer does not change them until its source has delivered all objects.
// Use [Enforcer.Attach] and [Enforcer.Wait] to enforce a pod's policies from its first packet. If plugins can start
// pods without you, also call [Enforcer.SetCatchUp], or a pod that reuses an IP may inherit its last owner's access.
//
// With [Config].ClusterPolicies, each [ClusterPolicy] is evaluated before or after the NetworkPolicies.
//
// [Enforcer.Denials] returns the number of denied packets. [Config].LogGroup logs them, and [Audit] lets them pass.
//
// [Compile] is the pure part. It needs neither kernel nor Kubernetes, and returns [Rules] that can be
// printed and queried. [Explain] returns the verdict for one connection, with the rule that decides it.
//
// The package identifies pods by IP, and relies on [github.com/cnikit/cnikit/overlay/policy/guard] to stop spoofing.
// Pods that can send to a tunnel's port can still forge packets, so use [github.com/cnikit/cnikit/overlay/filter] too.
// The guides to [NetworkPolicy] and [ClusterNetworkPolicy] show how to use policies, and the [design] covers semantics
// and the main limits.
//
// # Limits
//
// Broadcast, multicast and link-local addresses identify no pod, so a table of the bridge family filters them by port.
// Pods that are not isolated still get such packets, with three exceptions. Without the module nft_meta_bridge, they
// are dropped for all pods. So is multicast that the node routes to the bridge. And if an isolated address is not
// behind a veth or netkit pair, they are dropped for all other types of ports, such as taps.
//
// A packet that is in the hook at the instant its pod's rules change may be dropped. A new Node causes such a change,
// because it renames the sets of ranges and the chains that use them. Its routes can precede its ranges by one update.
//
// A long Admin tier with many Accept rules and a named egress port, or one that is too large to precompute, needs a
// copy of each base chain, such as ingress_again. The packets of all local pods are then evaluated twice, and audit
// mode counts them twice. The transaction that removes these copies may let a denied packet pass, if it also changes
// that peer's labels.
//
// A revoked UDP flow loses its NAT with its conntrack entry, so the server's packets no longer come from the Service IP
// or host port. If the client is allowed again meanwhile, the server sees it with another source port.
//
// When a node's last isolation ends, the kernel drops the packets that wait in other programs' NFQUEUEs.
//
// The selector by which a policy chooses its own pods is outside the node's budget, because these pods must be isolated
// in any case.
//
// On older kernels, adding or removing a local pod takes time proportional to the local pods times the rules of their
// cluster policies. In a user namespace, net.core.wmem_max limits the size of a transaction.
//
// # Files
//
// The prefix of a file names its job, for tests too:
//
//   - objects*.go has the input: pods, namespaces, policies and their validation.
//   - compile*.go turns objects into [Rules], without I/O. compile.go begins with an overview.
//   - enforce*.go has the [Enforcer]. It lays the rules out as nftables tables, writes them and repairs them.
//   - explain*.go evaluates one connection, and finds the reasons for its verdict.
//   - denials*.go counts and logs denied packets, and has audit mode.
//
// [NetworkPolicy]: https://github.com/cnikit/cnikit/blob/main/docs/run/network-policy.md
// [ClusterNetworkPolicy]: https://github.com/cnikit/cnikit/blob/main/docs/run/network-policy.md#set-cluster-wide-rules
// [design]: https://github.com/cnikit/cnikit/blob/main/docs/design/policy.md
package policy
