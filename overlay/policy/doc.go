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
// The guides to [NetworkPolicy] and [ClusterNetworkPolicy] show how to use policies, and the [design] covers semantics
// and limits.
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
// [ClusterNetworkPolicy]: https://github.com/cnikit/cnikit/blob/main/docs/run/cluster-network-policy.md
// [design]: https://github.com/cnikit/cnikit/blob/main/docs/design/policy.md
package policy
