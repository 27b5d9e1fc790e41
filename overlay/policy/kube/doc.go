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
// namespace or by label, or all Pods if that would take more than 32 watches.
// A [Publisher] announces the addresses of starting pods before the kubelet does.
//
// If you already have informers, pass them in [Options.Informers], and the source won't list or watch those resources;
// see [your informers]. To handle the events yourself, use [Convert], [ConvertClusterPolicy], [ConvertPod],
// [ConvertNamespace] and [ConvertNode].
//
// The source does not store whole objects. It requests protobuf, and converts each object as soon as it is decoded,
// also within a list. Streamed lists save memory in the API server. client-go before v0.35 requests them only with
// KUBE_FEATURE_WatchListClient=true in the environment.
//
// [your informers]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/build-a-node-agent.md#your-informers
package kube
