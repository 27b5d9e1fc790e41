// Package kube feeds a [policy.Enforcer] with the Pods, Namespaces, NetworkPolicies and ClusterNetworkPolicies of a
// Kubernetes cluster.
//
//	source, err := kube.New(config, kube.Options{Node: node, Log: log})
//	…
//	err = source.Run(ctx, enforcer.Sink())
//
// [github.com/cnikit/cnikit/overlay/kube.Config] returns a client configuration. Your program needs a ClusterRole with
// these RBAC rules:
//
//	rules:
//	- {apiGroups: [""], resources: [pods, namespaces], verbs: [list, watch]}
//	- {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
//
// An enforcer with [policy.Config].ClusterPolicies also needs these:
//
//	rules:
//	- {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
//	- {apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [list, watch]}
//	- {apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list, watch]}
//
// With [Options.Node], the source watches only those Pods of other nodes that the policies of this node's pods need: by
// namespace or by label. If that would take more than 32 watches, it watches all Pods until it needs 24 or fewer. A
// cluster-wide watch by label counts as four, because API Priority and Fairness charges every Pod write for it. Many
// small watches save the API server bandwidth and CPU, but cost it memory.
//
// A change that waits for a list in one namespace does not delay other namespaces. Three kinds of changes wait for all
// namespaces, and everything later queues behind them: any change of a cluster policy, new labels on a Namespace that
// affect policies or waiting pods, and a new list of policies or Namespaces. An Accept of networks that follows a Deny
// or Pass in the same policy waits without a time limit until the earlier rule's peers are listed.
//
// In a filtered watch, a Pod whose sandbox has ended has no IP, because that IP's next owner may be in no watch. The
// node's own Pods keep theirs, unless they are terminating or the IP is outside the node's Pod CIDRs.
//
// A [Publisher] announces the addresses of starting pods before the kubelet does.
//
// If you already have informers, pass them in [Options.Informers], and the source won't list or watch those resources;
// see [your informers]. To handle the events yourself, use [Convert], [ConvertClusterPolicy], [ConvertPod],
// [ConvertNamespace] and [ConvertNode].
//
// The source does not store whole objects. It requests protobuf, and converts each object as soon as it is decoded,
// also within a list. Streamed lists save memory in the API server. client-go before v0.35 requests them only with
// KUBE_FEATURE_WatchListClient=true in the environment. A streamed list must finish within its watch, which lasts five
// to ten minutes, so give the program more CPU if it warns that one does not.
//
// [your informers]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/build-a-node-agent.md#your-informers
package kube
