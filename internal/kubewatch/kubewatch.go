package kubewatch

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-logr/logr"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/internal/wait"
)

// Late is the time after which a missing first list is a failure.
const Late = 30 * time.Second

// A Resource describes the objects to watch.
type Resource struct {
	Group, Version, Kind string // Kind is empty for [Raw].
	Name                 string // in the path, such as "pods"
	Namespaced           bool   // It also lets the watcher list Namespaces, which needs a permission.
	Namespace            string // empty: all
	Fields, Labels       string // selectors
	OptionalFields       string // added to Fields, unless the API server is too old for them
	Few                  bool   // do not stream the list, for which the API server walks all objects of the resource
	Newest               bool   // the first list must not come from a cache that lags

	// Urgent reports whether somebody waits for the objects. While it does, a failed request is repeated within four
	// seconds. It may be nil.
	Urgent func() bool

	Reader              string // the calling package, for the user agent
	Forbidden, NotFound string // the fixes for a 403 and a 404 response; NotFound has a default
}

// Object is an object of the API. The watcher requests protobuf if the type has the generated method Unmarshal.
type Object interface {
	runtime.Object
	metav1.Object
}

// Pointer is a pointer to O that is an [Object].
type Pointer[O any] interface {
	*O
	Object
}

// A Store receives converted objects, one call at a time. Replace is called first, and only with a complete list.
// Set and Delete report whether there is a change to deliver. The watch waits for each call.
type Store[T any] interface {
	Replace(all []T, version string)
	Set(T) bool
	Delete(T) bool
}

// A Feed fills a store: it is [Watcher.Feed] or [Informed.Run].
type Feed[T any] func(ctx context.Context, store Store[T], deliver func(Failure)) error

// A Watcher watches one resource, and converts its objects to T. It runs once.
type Watcher[T any] struct {
	requests *requests
	convert  func(Object) (T, bool)
	guests   []Guest
	log      *slog.Logger
}

// New returns a watcher. It reads the files that config names, and does not open connections.
// An object for which convert returns false counts as deleted.
func New[O any, P Pointer[O], T any](config *rest.Config, r Resource,
	convert func(P) (T, bool), log *slog.Logger,
) (*Watcher[T], error) {
	newObject := func() Object { return P(new(O)) }
	return newWatcher(config, r, newObject, func(o Object) (T, bool) { return convert(o.(P)) }, log)
}

// ForGuests returns a watcher for [Share.Serve]. It needs no Resource.Namespaced.
func ForGuests(config *rest.Config, r Resource, newObject func() Object, log *slog.Logger) (*Watcher[any], error) {
	return newWatcher(config, r, newObject, func(Object) (any, bool) { return nil, true }, log)
}

func newWatcher[T any](config *rest.Config, r Resource, newObject func() Object,
	convert func(Object) (T, bool), log *slog.Logger,
) (*Watcher[T], error) {
	c, err := newClient(config, r, newObject(), log)
	if err != nil {
		return nil, err
	}

	w := &Watcher[T]{log: log, convert: convert}
	w.requests = &requests{
		Resource: r, client: c, health: health{changed: make(chan struct{}, 1)}, newObject: newObject, convert: w.itemOf,
	}
	return w, nil
}

// itemOf converts an object for the store and for each guest.
func (w *Watcher[T]) itemOf(o Object) (_ runtime.Object, wanted bool) {
	i := &item[T]{namespace: o.GetNamespace(), name: o.GetName(), version: o.GetResourceVersion()}
	if i.namespace != "" {
		w.requests.sawNamespace = true
	}

	for _, g := range w.guests {
		i.ofGuests = append(i.ofGuests, g.Convert(o))
	}
	i.value, wanted = w.convert(o)
	return i, wanted
}

// Client returns the client for the next request of the caller, such as a write.
func (w *Watcher[T]) Client() *rest.RESTClient { return w.requests.client.get() }

// Pause returns when the last Retry-After has passed, or ctx has ended. Call it before you replace a watcher
// that has failed.
func (w *Watcher[T]) Pause(ctx context.Context) { _ = w.requests.health.pause(ctx) }

// AwaitServer returns when the API server works again, if err, the error of the caller's own request, suggests an
// outage and ctx is from [wait.WithOutages]. Do not use it on a watcher that runs.
func (w *Watcher[T]) AwaitServer(ctx context.Context, err error) { w.requests.awaitServer(ctx, err) }

// Run fills the store until ctx ends. After changes of the store or of the failure, it calls deliver on the calling
// goroutine; the watch does not wait for that. The store is at least as new as the failure, which is zero while the
// objects are watched. The same goes for the guests in a context from [Share.Offer].
func (w *Watcher[T]) Run(ctx context.Context, store Store[T], deliver func(Failure)) {
	r := w.requests
	defer r.client.close()

	w.guests = guestsOf(ctx, r.Resource)
	filled := &adapter[T]{store: store, guests: w.guests, changed: r.health.changed, objects: &r.objects}
	source := &cache.ListWatch{ListWithContextFunc: r.list, WatchFuncWithContext: r.watch}
	reflector := cache.NewReflectorWithOptions(source, nil, filled, cache.ReflectorOptions{
		Name: r.Reader, TypeDescription: r.Name,
		// A resync does nothing here. But with 0, client-go v0.33 waits on a global channel, which stops synctest's clock.
		ResyncPeriod: 24 * time.Hour,
	})

	ctx, cancel := context.WithCancel(logr.NewContext(ctx, clientLogger(w.log)))
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	running.Go(func() {
		for again := true; again; again = r.rested || r.backOff(ctx) {
			r.rested = false
			if err := reflector.ListAndWatchWithContext(ctx); err != nil {
				cache.DefaultWatchErrorHandler(ctx, reflector, err)
			}
		}
	})

	deadline, late := time.After(Late), false
	for {
		select {
		case <-ctx.Done():
		case <-r.health.changed:
		case <-deadline:
			late = true
		}
		if ctx.Err() != nil {
			return
		}

		failure := r.health.get()
		if late && failure.Err == nil && !filled.listed.Load() {
			failure = r.lateFailure()
		}
		for _, g := range w.guests {
			g.Report(failure)
		}
		deliver(failure)
	}
}

// Feed is [Watcher.Run] in the form of a [Feed]. It always returns nil.
func (w *Watcher[T]) Feed(ctx context.Context, store Store[T], deliver func(Failure)) error {
	w.Run(ctx, store, deliver)
	return nil
}

// An item is a converted object with the metadata that the reflector needs.
type item[T any] struct {
	namespace, name, version string
	value                    T
	ofGuests                 []any
}

// GetObjectMeta implements [metav1.ObjectMetaAccessor]. An embedded ObjectMeta would be larger than most values.
func (i *item[T]) GetObjectMeta() metav1.Object {
	return &metav1.ObjectMeta{Namespace: i.namespace, Name: i.name, ResourceVersion: i.version}
}

// GetObjectKind implements [runtime.Object].
func (*item[T]) GetObjectKind() schema.ObjectKind { return schema.EmptyObjectKind }

// DeepCopyObject implements [runtime.Object]. An item is never changed.
func (i *item[T]) DeepCopyObject() runtime.Object { return i }

// An adapter passes the items of the reflector to a store.
type adapter[T any] struct {
	store   Store[T]
	guests  []Guest
	changed chan struct{}
	listed  atomic.Bool
	objects *atomic.Int64
}

var _ cache.ReflectorStore = (*adapter[int])(nil)

func (a *adapter[T]) Add(obj any) error    { return a.pass(obj, a.store.Set, Guest.Set) }
func (a *adapter[T]) Update(obj any) error { return a.pass(obj, a.store.Set, Guest.Set) }
func (a *adapter[T]) Delete(obj any) error { return a.pass(obj, a.store.Delete, Guest.Delete) }
func (a *adapter[T]) Resync() error        { return nil }

func (a *adapter[T]) pass(obj any, toStore func(T) bool, toGuest func(Guest, any) bool) error {
	i := obj.(*item[T])
	changed := toStore(i.value)
	for n, g := range a.guests {
		changed = toGuest(g, i.ofGuests[n]) || changed
	}

	if changed {
		wait.Notify(a.changed)
	}
	return nil
}

func (a *adapter[T]) Replace(items []any, version string) error {
	for n, g := range a.guests {
		all := make([]any, len(items))
		for i, obj := range items {
			all[i] = obj.(*item[T]).ofGuests[n]
		}
		g.Replace(all, version)
	}

	all := make([]T, len(items))
	for i, obj := range items {
		all[i] = obj.(*item[T]).value
	}

	a.store.Replace(all, version)
	a.listed.Store(true)
	a.objects.Store(int64(len(all)))
	wait.Notify(a.changed)
	return nil
}
