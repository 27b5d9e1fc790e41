package kubewatch

import (
	"context"
	"fmt"
	"sync"
	"time"

	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/internal/wait"
)

const (
	// An informer does not announce that it has synced, stopped or received a bookmark, so these are polled.
	listPoll = 50 * time.Millisecond
	idlePoll = time.Second

	// Nor does it mark the end of a relist. A relist counts as complete after relistPause without events, or in a busy
	// cluster after relistLimit.
	relistPause = 500 * time.Millisecond
	relistLimit = 5 * time.Second
)

// An Informed fills a store from the program's own informer, as a [Watcher] does from its own requests.
// It does not start, stop or configure the informer.
type Informed[P Object, T any] struct {
	Informer cache.SharedInformer
	Name     string            // of the resource, such as "pods"
	Convert  func(P) (T, bool) // as for [New]; it must not change the object
	Validate func([]any) error // may refuse the first list; may be nil
	Monitor  *Monitor          // nil: outages are not reported
}

// Run is like [Watcher.Run]. It returns nil when ctx ends, and an error if the informer has stopped or its objects
// are unusable. It removes its handler in both cases.
func (i Informed[P, T]) Run(ctx context.Context, store Store[T], deliver func(Failure)) error {
	h := &handler[P, T]{
		convert: i.Convert, store: store, changed: make(chan struct{}, 1), known: map[cache.ObjectName]versioned[T]{},
	}

	registration, err := i.Informer.AddEventHandler(h)
	switch {
	case err == nil:
		defer func() { _ = i.Informer.RemoveEventHandler(registration) }() // fails only for a foreign registration
		err = i.watch(ctx, h, registration, deliver)
	case i.Informer.IsStopped():
		err = i.stopped() // the error of client-go prints the whole handler
	}

	if ctx.Err() != nil { // the informer may have the same context
		return nil
	}
	return err
}

// watch polls the informer, passes complete lists to the store and calls deliver, until ctx ends.
func (i Informed[P, T]) watch(ctx context.Context, h *handler[P, T],
	registration cache.ResourceEventHandlerRegistration, deliver func(Failure),
) error {
	health := informerHealth{
		name: i.Name, monitor: i.Monitor, began: time.Now(), resourceVersion: i.Informer.LastSyncResourceVersion(),
	}
	for changed := false; ctx.Err() == nil; {
		if i.Informer.IsStopped() {
			return i.stopped()
		}

		// HasSynced of the informer itself is true before the handler has seen the objects.
		first := !h.state().listed && registration.HasSynced()
		due := first || h.relisted()
		version := i.Informer.LastSyncResourceVersion()

		err := h.state().wrongType
		if err == nil && first && i.Validate != nil {
			err = i.Validate(i.Informer.GetStore().List())
		}
		if err != nil {
			return fmt.Errorf("the informer for %s %w", i.Name, err)
		}

		if due {
			h.replace(version)
		}
		state := h.state()
		if health.update(state, version) || changed || due {
			deliver(health.failure)
		}

		pause := idlePoll
		if state.listInProgress() {
			pause = listPoll
		}
		select {
		case <-ctx.Done():
		case <-h.changed:
			changed = true
		case <-time.After(pause):
			changed = false
		}
	}
	return nil
}

func (i Informed[P, T]) stopped() error {
	return fmt.Errorf("the informer for %s has stopped; keep it running as long as the source runs", i.Name)
}

// A handler passes the events of an informer to a store. The informer presents a list as single events, deletions
// first. The handler collects them for one Replace, so that the sink can check the list, and an object and its
// successor leave no gap.
type handler[P Object, T any] struct {
	convert func(P) (T, bool)
	store   Store[T]
	changed chan struct{} // of capacity 1

	mu         sync.Mutex // also held during calls of the store
	known      map[cache.ObjectName]versioned[T]
	maxVersion uint64    // the highest resource version so far
	lastEvent  time.Time // includes events from the informer's cache
	progress
}

// versioned is a converted object with its resourceVersion.
type versioned[T any] struct {
	value   T
	version uint64
}

// progress is the part of a handler that Run reads.
type progress struct {
	listed      bool      // the store has had the first list
	relistStart time.Time // when a relist began; zero after its Replace
	lastContact time.Time // the last event that came from the API server, not from the informer's cache
	wrongType   error     // an object had another type
}

// listInProgress reports whether the first list or a relist is incomplete. Its events are held back for one Replace.
func (p progress) listInProgress() bool { return !p.listed || !p.relistStart.IsZero() }

// OnAdd implements [cache.ResourceEventHandler].
func (h *handler[P, T]) OnAdd(obj any, initial bool) {
	if object, ok := h.typed(obj); ok {
		h.set(object, !initial)
	}
}

// OnUpdate implements [cache.ResourceEventHandler]. A resync has the same object twice.
func (h *handler[P, T]) OnUpdate(old, obj any) {
	before, known := old.(P)
	if object, ok := h.typed(obj); ok && obj != old {
		h.set(object, !known || object.GetResourceVersion() != before.GetResourceVersion())
	}
}

// OnDelete implements [cache.ResourceEventHandler]. It uses only the key of a tombstone, whose object may be nil.
func (h *handler[P, T]) OnDelete(obj any) {
	var name cache.ObjectName
	tombstone, missed := obj.(cache.DeletedFinalStateUnknown)
	if missed {
		name, _ = cache.ParseObjectName(tombstone.Key) // the informer has made it from a name
	} else if object, ok := h.typed(obj); ok {
		name = cache.MetaObjectToName(object)
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	h.lastEvent, h.lastContact = time.Now(), time.Now()
	if _, ok := h.known[name]; ok && missed {
		h.beginRelist()
	}
	h.remove(name)
}

// typed converts obj to P. For another type it records an error, which ends Run.
func (h *handler[P, T]) typed(obj any) (P, bool) {
	object, ok := obj.(P)
	if !ok {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.wrongType = fmt.Errorf("has objects of type %T; pass an informer for %T, whose transform keeps the type",
			obj, object)
		wait.Notify(h.changed)
	}
	return object, ok
}

// set records an added or updated object. fresh means that the informer has just received this version.
func (h *handler[P, T]) set(object P, fresh bool) {
	value, wanted := h.convert(object)
	name, version := cache.MetaObjectToName(object), Version(object.GetResourceVersion())

	h.mu.Lock()
	defer h.mu.Unlock()

	h.lastEvent = time.Now()
	if fresh {
		h.lastContact = h.lastEvent
		if Older(version, h.maxVersion) { // a watch delivers events in order, so this is a relist
			h.beginRelist()
		}
	}
	h.maxVersion = max(h.maxVersion, version)

	if !wanted {
		h.remove(name)
		return
	}
	h.known[name] = versioned[T]{value, version}
	if !h.listInProgress() && h.store.Set(value) {
		wait.Notify(h.changed)
	}
}

// remove forgets an object, and deletes it from the store unless a list is in progress. The caller holds h.mu.
func (h *handler[P, T]) remove(name cache.ObjectName) {
	old, ok := h.known[name]
	delete(h.known, name)
	if ok && !h.listInProgress() && h.store.Delete(old.value) {
		wait.Notify(h.changed)
	}
}

// beginRelist notes the start of a relist. It is called with h.mu held.
func (h *handler[P, T]) beginRelist() {
	if !h.listInProgress() {
		h.relistStart = time.Now()
		wait.Notify(h.changed)
	}
}

// relisted reports whether a relist counts as complete.
func (h *handler[P, T]) relisted() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return !h.relistStart.IsZero() && (time.Since(h.lastEvent) >= relistPause || time.Since(h.relistStart) >= relistLimit)
}

// replace passes the collected objects to the store.
func (h *handler[P, T]) replace(version string) {
	h.mu.Lock()
	defer h.mu.Unlock()

	all := make([]T, 0, len(h.known))
	h.maxVersion = 0 // the API server may be back at an older state
	for _, k := range h.known {
		all = append(all, k.value)
		h.maxVersion = max(h.maxVersion, k.version)
	}

	h.store.Replace(all, version)
	h.listed, h.relistStart = true, time.Time{}
}

func (h *handler[P, T]) state() progress {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.progress
}
