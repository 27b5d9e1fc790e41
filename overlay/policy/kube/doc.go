// Package kube is a source for package overlay/policy: the Pods, Namespaces and NetworkPolicies of a Kubernetes cluster.
//
//	source, err := kube.New(config, kube.Options{Log: log})
//	…
//	err = source.Run(ctx, enforcer.Sink())
//
// Config of package overlay/kube returns a configuration. The program needs a ClusterRole with these rules:
//
//	rules:
//	- {apiGroups: [""], resources: [pods, namespaces], verbs: [list, watch]}
//	- {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
//
// The source does not store objects. It requests protobuf, and converts each page of a list before it requests the next one; the
// reflector of client-go would hold all Pods of a plain list in full.
package kube
