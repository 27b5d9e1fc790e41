package kube

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sync"

	"k8s.io/apimachinery/pkg/types"
	kubejson "k8s.io/apimachinery/pkg/util/json"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// maxInvalid is the number of invalid objects that the findings name.
const maxInvalid = 10

// A mirror is the store between a watcher, which fills it, and a [Sink]. It holds the values and the keys of those that
// are not delivered yet, so that neither side waits for the other.
type mirror[T any] struct {
	resource string
	convert  func(kubewatch.Object) (T, error)
	changed  chan struct{} // Its capacity is 1.

	mu        sync.Mutex
	good      map[string]entry[T] // It has the last good entry of each object, and is nil until the first list.
	invalid   map[string]string   // It has the error of each object whose present version is invalid.
	dirty     map[string]bool     // It has the keys whose values may differ from the delivered ones.
	delivered map[string]T        // It is nil until the sink's Replace.
	synced    bool                // The sink's Replace has returned.
	failure   kubewatch.Failure
	outdated  bool // The findings have changed since the last delivery.
}

// An entry is the result of a conversion.
type entry[T any] struct {
	key   string
	uid   types.UID
	value T
	err   error
}

func newMirror[T any](resource string, convert func(kubewatch.Object) (T, error)) *mirror[T] {
	return &mirror[T]{
		resource: resource, convert: convert, changed: make(chan struct{}, 1),
		invalid: map[string]string{}, dirty: map[string]bool{},
	}
}

// decoding extends a conversion to objects of any type, because a shared watch has only one.
func decoding[O any, P pointerTo[O], T any](convert func(P) (T, error)) func(kubewatch.Object) (T, error) {
	return func(o kubewatch.Object) (none T, err error) {
		if typed, ok := o.(P); ok {
			return convert(typed)
		}

		var data []byte
		if raw, ok := o.(*kubewatch.Raw); ok {
			data = raw.JSON
		} else if data, err = json.Marshal(o); err != nil {
			return none, err
		}

		typed := P(new(O))
		if err := kubejson.Unmarshal(data, typed); err != nil {
			return none, err
		}
		if typed.GetName() != o.GetName() {
			return none, fmt.Errorf("the ObjectMeta of %T lacks the tag `json:\"metadata\"`", typed)
		}
		return convert(typed)
	}
}

// Convert implements [kubewatch.Guest].
func (m *mirror[T]) Convert(o kubewatch.Object) (result any) {
	e := entry[T]{key: cache.MetaObjectToName(o).String(), uid: o.GetUID()}
	defer func() {
		if reason := recover(); reason != nil { // Otherwise one user's object would crash the agent of every node.
			e.err = fmt.Errorf("the conversion has panicked: %v", reason)
			result = e
		}
	}()

	e.value, e.err = m.convert(o)
	return e
}

// Replace implements [kubewatch.Store].
func (m *mirror[T]) Replace(all []any, _ string) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.good == nil {
		m.good = make(map[string]entry[T], len(all))
	}

	listed := make(map[string]bool, len(all))
	for _, e := range all {
		listed[e.(entry[T]).key] = true
		m.put(e.(entry[T]))
	}

	known := slices.AppendSeq(slices.Collect(maps.Keys(m.good)), maps.Keys(m.invalid))
	for _, key := range known {
		if !listed[key] {
			m.put(entry[T]{key: key, err: ErrSkip})
		}
	}
}

// Set implements [kubewatch.Store].
func (m *mirror[T]) Set(e any) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.put(e.(entry[T]))
	return m.outdated || len(m.dirty) > 0
}

// Delete implements [kubewatch.Store].
func (m *mirror[T]) Delete(e any) bool { return m.Set(entry[T]{key: e.(entry[T]).key, err: ErrSkip}) }

// put records the state of an object. The caller holds m.mu.
func (m *mirror[T]) put(e entry[T]) {
	invalid := e.err != nil && !errors.Is(e.err, ErrSkip)
	before, wasInvalid := m.invalid[e.key]
	delete(m.invalid, e.key)
	if invalid {
		m.invalid[e.key] = text.OneLine(e.err.Error())
	}
	m.outdated = m.outdated || invalid != wasInvalid || m.invalid[e.key] != before

	old, known := m.good[e.key]
	switch {
	case e.err == nil:
		m.good[e.key] = e
	case !known, invalid && old.uid == e.uid: // The value of an earlier object with this name does not stay.
		return
	default:
		delete(m.good, e.key)
	}

	if m.differs(e.key) {
		m.dirty[e.key] = true
	}
}

// differs reports whether the sink lacks the present state of an object. The caller holds m.mu.
func (m *mirror[T]) differs(key string) bool {
	e, exists := m.good[key]
	value, delivered := m.delivered[key]
	return exists != delivered || !reflect.DeepEqual(e.value, value)
}

// Report implements [kubewatch.Guest].
func (m *mirror[T]) Report(failure kubewatch.Failure) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if failure.Cause != m.failure.Cause {
		m.failure, m.outdated = failure, true
	}
	wait.Notify(m.changed)
}

// state reports whether the first list has arrived, and returns the present failure.
func (m *mirror[T]) state() (listed bool, _ error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.good != nil, m.failure.Err
}

// deliver passes all changes to the sink in one call, without holding m.mu. It reports whether the findings have
// changed.
func (m *mirror[T]) deliver(sink Sink[T]) (outdated bool) {
	changed, deleted, first := m.take()
	switch {
	case first:
		sink.Replace(changed)
	case len(changed)+len(deleted) > 0:
		sink.Amend(changed, deleted)
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	outdated = m.outdated || first
	m.synced, m.outdated = m.delivered != nil, false
	return outdated
}

// take returns the changes, which then count as delivered. first means that they are the first complete list.
func (m *mirror[T]) take() (changed map[string]T, deleted []string, first bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	first = m.good != nil && m.delivered == nil
	if first {
		m.delivered = make(map[string]T, len(m.good))
	}

	changed = map[string]T{}
	for _, key := range slices.Sorted(maps.Keys(m.dirty)) {
		switch e, exists := m.good[key]; {
		case !m.differs(key): // The object has changed back.
		case exists:
			changed[key], m.delivered[key] = e.value, e.value
		default:
			deleted = append(deleted, key)
			delete(m.delivered, key)
		}
	}
	m.dirty = map[string]bool{} // A large map does not shrink, and would be slow to walk.
	return changed, deleted, first
}

// findings returns the failure of the watch, a blocker until the sink has the first list, and the invalid objects.
func (m *mirror[T]) findings() reconcile.Findings {
	m.mu.Lock()
	defer m.mu.Unlock()

	found := text.Findings(codes.APIError, m.resource, m.failure.Err)
	if !m.synced {
		blocker := reconcile.Finding{
			Level: reconcile.Blocker, Code: codes.ListNotReceived, Subject: m.resource,
			Message: "this agent has not received the " + m.resource + " yet",
		}
		if len(found) > 0 { // A probe shows only the blocker.
			blocker.Fix = found[0].Fix
		}
		found = append(found, blocker)
	}

	for i, key := range slices.Sorted(maps.Keys(m.invalid)) {
		f := reconcile.Finding{Level: reconcile.Advisory, Code: codes.InvalidObject, Subject: m.resource}
		if i == maxInvalid {
			f.Message = fmt.Sprintf("%d more %s are invalid", len(m.invalid)-i, m.resource)
			return append(found, f)
		}

		f.Subject += "/" + key
		f.Message = fmt.Sprintf("%s %s is ignored: %s", m.resource, key, m.invalid[key])
		if _, stays := m.good[key]; stays {
			f.Message = fmt.Sprintf("%s %s keeps its last good value: %s", m.resource, key, m.invalid[key])
		}
		f.Fix = "correct or delete the object"
		found = append(found, f)
	}
	return found
}
