package kube

import (
	"context"
	"maps"
	"slices"
	"time"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/kubewatch"
)

// peerPods merges the watches of pods on other nodes, which may overlap and lag. A pod is kept while any watch has it,
// and never reverts to an older resourceVersion. Its methods need join.mu.
type peerPods struct {
	join   *join
	pods   map[key]*entry
	left   map[key]departure
	moving map[key]time.Time // the pods that are kept while between two watches, with their deadlines
}

// A departure says that a pod has left a watch, so that its earlier versions in other watches are outdated.
type departure struct {
	version uint64
	at      time.Time
}

// update picks the newest version of each named pod from all watches, and delivers the pods that have changed.
func (p *peerPods) update(names []key) {
	var changed []key
	for _, k := range names {
		var newest *entry
		for _, w := range p.join.watches {
			if e := w.pods[k]; e != nil && (newest == nil || e.version > newest.version) {
				newest = e
			}
		}

		_, moving := p.moving[k]
		switch {
		case newest == p.pods[k], newest == nil && moving:
			continue
		case newest == nil:
			delete(p.pods, k)
		case kubewatch.Older(newest.version, p.left[k].version):
			continue
		default:
			p.pods[k] = newest
			delete(p.moving, k)
		}
		changed = append(changed, k)
	}

	p.join.deliverPods(changed)
}

// forgetDepartures drops the departures that are at least age old.
func (p *peerPods) forgetDepartures(age time.Duration) {
	var names []key
	for k, d := range p.left {
		if time.Since(d.at) >= age {
			delete(p.left, k)
			names = append(names, k)
		}
	}
	p.update(names)
}

// awaitArrival keeps a pod that has left a watch if its new labels may bring it into another one, which may lag. The
// API server does not say whether it was relabeled or deleted.
func (p *peerPods) awaitArrival(e *entry, from *watch) {
	k := entryKey(e)
	if _, moving := p.moving[k]; moving || from.labels == "" || e.Terminating {
		return
	}

	for _, w := range p.join.watches {
		if w != from && w.labels != "" && (w.namespace == "" || w.namespace == e.Namespace) {
			p.moving[k] = p.join.wakeAfter(transit)
			return
		}
	}
}

// dropOverdue removes the pods that have not arrived in another watch.
func (p *peerPods) dropOverdue() {
	var names []key
	for k, deadline := range p.moving {
		if !time.Now().Before(deadline) {
			delete(p.moving, k)
			names = append(names, k)
		}
	}
	p.update(names)
}

// watchPods feeds the Pods in the watch's scope to the join until ctx ends.
func (w *watch) watchPods(ctx context.Context) error {
	r, resource := w.join.run, podResource()
	resource.Namespace, resource.Labels = w.namespace, w.labels
	resource.OptionalFields = "spec.hostNetwork!=true" // since Kubernetes 1.28
	resource.Few = w.isFiltered()
	feed, err := newFeed(r, resource, r.opts.Informers.Pods, w.peerPod)
	if err != nil {
		return err
	}

	q := &queue[*entry]{keyOf: entryKey}
	r.stopOnError(feed(ctx, q, func(failure kubewatch.Failure) {
		w.deliver(func() bool { return q.deliver(w) }, failure)
	}))
	return nil
}

// peerPod converts a Pod, and reports whether it counts as a pod on another node.
func (w *watch) peerPod(p *corev1.Pod) (*entry, bool) {
	e, wanted := w.join.run.entryOf(p)
	if e.sandboxEnded && w.isFiltered() { // the IPs' next owner may be in no watch, and must not inherit this pod's access
		e.Addresses = nil
	}
	return e, wanted && e.Node != w.join.run.opts.Node
}

// Replace takes a full list of the watch's pods, and updates the merged pods for both the listed and the vanished ones.
func (w *watch) Replace(all []*entry) {
	old := w.pods
	w.pods = make(map[key]*entry, len(all))
	for _, e := range all {
		w.pods[entryKey(e)] = e
		delete(old, entryKey(e))
	}

	for _, e := range old {
		w.join.peers.awaitArrival(e, w)
	}
	w.join.peers.update(slices.AppendSeq(slices.Collect(maps.Keys(w.pods)), maps.Keys(old)))

	if w.isListed() { // a relist: resourceVersions may be lower now, after an etcd restore
		w.join.peers.forgetDepartures(0)
	}
}

func (w *watch) Set(entries ...*entry) {
	var names []key
	for _, e := range entries {
		w.pods[entryKey(e)] = e
		names = append(names, entryKey(e))
	}
	w.join.peers.update(names)
}

// Delete removes pods from this watch. It records each [departure], so that a lagging watch cannot bring back an older
// version of the pod.
func (w *watch) Delete(entries ...*entry) {
	var names []key
	for _, e := range entries {
		k := entryKey(e)
		if w.pods[k] == nil {
			continue
		}

		w.join.peers.awaitArrival(e, w)
		delete(w.pods, k)
		names = append(names, k)
		if left := w.join.peers.left; len(w.join.watches) > 1 && e.version > left[k].version {
			left[k] = departure{e.version, time.Now()}
		}
	}

	w.join.peers.update(names)
}
