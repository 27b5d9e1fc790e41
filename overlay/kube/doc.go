// Package kube reads the nodes of an overlay from the Kubernetes API. [New] returns an [overlay.Source]:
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
// The keys of these annotations contain "cnikit.io". Give your network its own [Options].AnnotationPrefix, or it shares
// them with every other network of the cluster that has none.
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
// If you already have an informer for all Nodes, pass it in [Options].Informer, and the source won't list or watch; see
// [your informers]. To handle the events yourself, use [Convert].
//
// Start the informer before or after Run. A factory that is already running needs another Start for a new informer. The
// rest.Config is still used for writes and to detect outages. Tests may pass nil, and must give their Nodes a UID, a
// pod CIDR and an InternalIP.
//
//   - The first Replace comes when the source's handler has seen every Node. OnError is called if that takes more than
//     30 seconds. Resyncs deliver nothing.
//   - If a later list lacks Nodes, the source collects events until they pause for half a second, for at most five
//     seconds, and delivers one Replace, which the tracker can doubt.
//   - If the informer is silent for 30 seconds, the source requests /version, and calls OnError after two failures. The
//     error ends when the informer receives something, or a minute after the API server is back.
//   - A transform must keep resourceVersion and the fields that Convert names. If a written annotation or condition
//     never arrives, the source reports the transform to OnAdvertiseError or OnConditionError.
//   - If the informer stops or has another type than *corev1.Node, Run returns an error, and the delivered nodes stay.
//
// Run removes its handler when it returns. It never changes the informer's objects, transform or error handler.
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
//
// [your informers]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/build-a-node-agent.md#your-informers
package kube
