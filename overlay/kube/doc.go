// Package kube is a source of nodes for package overlay: the Nodes of a Kubernetes cluster.
//
//	config, err := kube.Config("") // the ServiceAccount of the pod
//	…
//	source, err := kube.New(config, kube.Options{Log: log})
//	…
//	err = source.Run(ctx, tracker)
//
// It reads the fields of [overlay.Node] from a Node: name, UID, creation time, spec.podCIDRs, and the addresses,
// which come from an annotation or else from the InternalIPs. All Nodes count, even if they are not ready, cordoned or
// tainted, because their pods may still run. Prefixes and addresses are not checked here; [overlay.Plan] checks them,
// and reports an invalid value under the name of its Node. [Source.Run] describes changes and outages.
//
// A Node behind NAT is known by its ExternalIP ([Options].AddressTypes) or by [PublicAddressAnnotation], and sends from
// its InternalIP. Nodes with the same [SiteLabel] use their InternalIPs between each other.
//
// The parameters of a Node's tunnel come from [TunnelAnnotation], and its data from the annotations with
// [DataAnnotationPrefix]. The source writes to the API only after [Source.Advertise], [Source.SetCondition] or
// [Source.Record], which name the RBAC permissions that they need.
//
// The program needs the verbs get, list and watch on nodes, which only a ClusterRole can grant:
//
//	apiVersion: rbac.authorization.k8s.io/v1
//	kind: ClusterRole
//	metadata: {name: cnikit}
//	rules:
//	- {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
//
// # Informers
//
// A program that has an informer for Nodes passes it in [Options].Informer. The source then does not list or watch, and
// works as before, including its writes. [Convert] serves a program that handles the events itself.
//
// # Cost
//
// Of client-go the package links only one REST client, with a scheme for Nodes, and the reflector.
// It requests protobuf, and stores a few hundred bytes of each Node. It drops images and other unused fields as soon as
// a Node is decoded, and reads a list Node by Node.
//
// Streamed lists save memory in the API server. client-go before v0.35 requests them only with
// KUBE_FEATURE_WatchListClient=true in the environment.
//
// # Logs
//
// client-go logs through klog, which prints to standard error in a format of its own. Listing and watching take their
// logger from the context, so their messages go to Options.Log at debug level instead, and so do the API server's
// warnings. Only failures to renew credentials (the token of a ServiceAccount, a client certificate in a file, the
// output of a credential plugin) still go to klog alone. They also appear as errors of requests when the credentials
// are needed. To redirect klog, too, call klog.SetSlogLogger.
package kube
