// Package kube is a source for package overlay/policy: the Pods, Namespaces, NetworkPolicies and
// ClusterNetworkPolicies of a Kubernetes cluster.
//
//	source, err := kube.New(config, kube.Options{Node: node, Log: log})
//	…
//	err = source.Run(ctx, enforcer.Sink())
//
// Config of package overlay/kube returns a configuration. The program needs a ClusterRole with these rules:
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
// With [Options.Node], the source watches the Pods of other nodes only while a policy needs them.
// A [Publisher] announces the addresses of starting pods before the kubelet does.
//
// A program that has informers passes them in [Options.Informers], and the source does not list or watch these
// resources. [Convert], [ConvertClusterPolicy], [ConvertPod], [ConvertNamespace] and [ConvertNode] serve a program that
// handles the events itself.
//
// The source does not store whole objects. It requests protobuf, and converts each object as soon as it is decoded,
// also within a list. Streamed lists save memory in the API server. client-go before v0.35 requests them only with
// KUBE_FEATURE_WatchListClient=true in the environment.
package kube
