package kube

import (
	"sync"

	"github.com/cnikit/cnikit/overlay/policy"
)

type key struct{ namespace, name string }

func podKey(p policy.Pod) key                     { return key{p.Namespace, p.Name} }
func namespaceKey(n policy.Namespace) key         { return key{name: n.Name} }
func policyKey(p policy.Policy) key               { return key{p.Namespace, p.Name} }
func clusterPolicyKey(p policy.ClusterPolicy) key { return key{name: p.Name} }

// A queue holds a resource's undelivered list and changes. It keeps only the last change of each object, so that a busy
// cluster does not outrun the sink.
type queue[T any] struct {
	keyOf func(T) key

	mu      sync.Mutex
	pending pending[T]
}

// pending is the content of a queue.
type pending[T any] struct {
	listed  bool // all is a full list, even if it is empty
	all     []T
	changes []change[T] // after the list
	index   map[key]int // each object's position in changes
}

type change[T any] struct {
	object  T
	deleted bool
}

func (q *queue[T]) Replace(all []T, _ string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.pending = pending[T]{listed: true, all: all}
}

func (q *queue[T]) Set(object T) bool    { return q.add(change[T]{object: object}) }
func (q *queue[T]) Delete(object T) bool { return q.add(change[T]{object: object, deleted: true}) }

// add queues a change. It always returns true, because every change has to be delivered.
func (q *queue[T]) add(c change[T]) bool {
	q.mu.Lock()
	defer q.mu.Unlock()

	p, k := &q.pending, q.keyOf(c.object)
	if i, ok := p.index[k]; ok {
		p.changes[i] = c
		return true
	}

	if p.index == nil {
		p.index = map[key]int{}
	}
	p.index[k] = len(p.changes)
	p.changes = append(p.changes, c)
	return true
}

// take empties the queue and returns its content.
func (q *queue[T]) take() pending[T] {
	q.mu.Lock()
	defer q.mu.Unlock()
	p := q.pending
	q.pending = pending[T]{}
	return p
}

// deliver drains the queue into the sink, and reports whether it held a full list. The sink is called without q.mu.
func (q *queue[T]) deliver(sink policy.Objects[T]) (listed bool) {
	p := q.take()
	if p.listed {
		sink.Replace(p.all)
	}

	// Deletions come last, so that a policy and its successor leave no gap.
	if changed := p.objects(false); len(changed) > 0 {
		sink.Set(changed...)
	}
	if deleted := p.objects(true); len(deleted) > 0 {
		sink.Delete(deleted...)
	}
	return p.listed
}

func (p pending[T]) objects(deleted bool) (found []T) {
	for _, c := range p.changes {
		if c.deleted == deleted {
			found = append(found, c.object)
		}
	}
	return found
}
