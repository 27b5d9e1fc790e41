package kube

import (
	"errors"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/internal/kubewatch"
)

// Informers are your program's own informers, each for all namespaces. You start them, before or after
// [Source.Run]. The source lists and watches a resource itself only if its informer is nil.
//
// An informer must not filter by labels or namespaces, because a missing Pod or policy leaves pods unprotected. It may
// omit finished Pods. A transform must keep the type and these fields:
//
//   - of all objects: name, namespace, resourceVersion and labels;
//   - of a NetworkPolicy: spec;
//   - of a Node: status.addresses;
//   - of a Pod: uid, both timestamps, the annotation kubernetes.io/config.mirror, nodeName, hostNetwork, the ports of
//     containers and init containers, the restartPolicy of init containers, phase, podIPs and conditions.
//
// Run rejects other types, and Pods without nodeName. It cannot detect that other fields are missing.
type Informers struct {
	Pods cache.SharedInformer // of all nodes
	// NodePods has at least the Pods of [Options.Node]. Without Pods, the source watches the Pods of other nodes itself
	// while a policy needs them.
	NodePods        cache.SharedInformer
	Namespaces      cache.SharedInformer
	NetworkPolicies cache.SharedInformer
	// Nodes serves cluster policies. The source always watches these policies itself, because an informer would not
	// sync while their CRD is absent.
	Nodes cache.SharedInformer
}

// complete reports whether the informers suffice, so that the source needs no client of its own.
func (i Informers) complete() bool {
	return i.Pods != nil && i.Namespaces != nil && i.NetworkPolicies != nil
}

// addMonitor adds one monitor that detects API server outages for all informers.
func (r *run) addMonitor() error {
	if r.config == nil || r.opts.Informers == (Informers{}) {
		return nil
	}

	watcher, err := newWatcher(r.Source, namespaceResource(), namespaceOf) // only for its client
	if err != nil {
		return err
	}

	r.monitor = watcher.Monitor()
	r.loops = append(r.loops, r.monitor.Run)
	return nil
}

// newFeed returns the feed of an informer, or of a new watcher if the informer is nil.
func newFeed[O any, P kubewatch.Pointer[O], T any](r *run, resource kubewatch.Resource, informer cache.SharedInformer,
	convert func(P) (T, bool),
) (kubewatch.Feed[T], error) {
	if informer != nil {
		return kubewatch.Informed[P, T]{
			Informer: informer, Name: resource.Name, Convert: convert, Validate: validatePods, Monitor: r.monitor,
		}.Run, nil
	}

	watcher, err := newWatcher(r.Source, resource, convert)
	if err != nil {
		return nil, err
	}
	return watcher.Feed, nil
}

// validatePods refuses a list in which Pods have addresses but no Pod has a node. None of them would count, so the list
// would end the isolation of all running pods.
func validatePods(objects []any) (err error) {
	for _, object := range objects {
		switch p, ok := object.(*corev1.Pod); {
		case !ok || p.Spec.NodeName != "":
			return nil
		case len(p.Status.PodIPs) > 0 || p.Status.PodIP != "":
			err = errors.New("has Pods with addresses, but without a node; let its transform keep spec.nodeName")
		}
	}
	return err
}
