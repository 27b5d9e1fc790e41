package kube

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"net/url"
	"path"
	"slices"
	"strconv"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/overlay/policy"
)

const (
	pageSize    = "250"
	batchSize   = 100              // of events
	pageTimeout = 2 * time.Minute  // the API server stops after one minute
	watchTime   = 5 * time.Minute  // up to twice as long, so that the nodes do not renew together
	watchGrace  = 30 * time.Second // after the end time that a watch requests
	firstPause  = time.Second
	lastPause   = 30 * time.Second
)

// A resource delivers the objects of type K of the API server as objects of type T.
type resource[K metav1.Object, T any] struct {
	*client
	path    string
	fields  string            // a field selector
	convert func(K) (T, bool) // false: the sink must not have the object
	sink    policy.Objects[T]

	api     *rest.RESTClient
	version string // of the last list or event
}

// follow lists and watches until ctx ends. It does not resume a watch after a failure, because the API server may have returned to
// an older state.
func (r *resource[K, T]) follow(ctx context.Context) {
	for pause := firstPause; ; pause = min(2*pause, lastPause) {
		began := time.Now()
		err := r.listAndWatch(ctx)
		if ctx.Err() != nil {
			return
		}
		if !apierrors.IsResourceExpired(err) && !apierrors.IsGone(err) {
			r.report(r.path, r.explain(err))
		}
		if time.Since(began) > lastPause {
			pause = firstPause
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause/2 + rand.N(pause/2)):
		}
	}
}

// listAndWatch always returns an error. It uses a new client, because the CA may have been replaced.
func (r *resource[K, T]) listAndWatch(ctx context.Context) (err error) {
	if r.api, err = r.connect(); err != nil {
		return err
	}
	defer utilnet.CloseIdleConnectionsFor(r.api.Client.Transport)
	for err = r.list(ctx); err == nil; {
		err = r.watch(ctx)
	}
	return err
}

func (r *resource[K, T]) explain(err error) error {
	fix := "check that the API server runs, can be reached from here and accepts the credentials"
	if apierrors.IsForbidden(err) {
		fix = "add the verbs list and watch on this resource to the ClusterRole of this user"
	}
	var exchange *url.Error
	if errors.As(err, &exchange) {
		err = exchange.Err // without the query
	}
	return fmt.Errorf("read %s at %s: %w; %s", path.Base(r.path), r.config.Host, err, fix)
}

func (r *resource[K, T]) request() *rest.Request {
	return r.api.Get().AbsPath(r.path).Param("fieldSelector", r.fields)
}

// list requests the newest state, so that a restart cannot bring back older rules.
func (r *resource[K, T]) list(ctx context.Context) error {
	var all []T
	collect := func(item runtime.Object) error {
		object, ok := item.(K)
		if !ok {
			return fmt.Errorf("the list has a %T", item)
		}
		if converted, wanted := r.convert(object); wanted {
			all = append(all, converted)
		}
		return nil
	}
	for next := ""; ; {
		page, err := r.request().Param("limit", pageSize).Param("continue", next).Timeout(pageTimeout).Do(ctx).Get()
		if err != nil {
			return err
		}
		list, err := meta.ListAccessor(page)
		if err = errors.Join(err, meta.EachListItem(page, collect)); err != nil {
			return err
		}
		if r.version, next = list.GetResourceVersion(), list.GetContinue(); next == "" {
			r.sink.Replace(all)
			return nil
		}
	}
}

// watch delivers events, and returns nil if another watch can continue.
func (r *resource[K, T]) watch(ctx context.Context) error {
	began, from, limit := time.Now(), r.version, watchTime+rand.N(watchTime)
	ctx, cancel := context.WithTimeout(ctx, limit+watchGrace)
	defer cancel()
	events, err := r.request().Param("watch", "true").Param("resourceVersion", from).Param("allowWatchBookmarks", "true").
		Param("timeoutSeconds", strconv.Itoa(int(limit.Seconds()))).MaxRetries(0).Watch(ctx)
	if err != nil {
		return err
	}
	defer events.Stop()
	if _, open := events.(*watch.StreamWatcher); !open { // client-go turns a timeout or a reset into an empty watch
		return errors.New("the request for a watch was not answered")
	}
	r.report(r.path, nil)
	for batch := range batches(events) {
		if err := r.deliver(batch); err != nil {
			return err
		}
	}
	if r.version == from && time.Since(began) < firstPause {
		return errors.New("the watch ended at once")
	}
	return ctx.Err()
}

// batches joins the events that arrive while the sink works, so that a busy cluster does not outrun it.
func batches(events watch.Interface) iter.Seq[[]watch.Event] {
	return func(yield func([]watch.Event) bool) {
		queue := make(chan watch.Event, batchSize)
		go func() {
			defer close(queue)
			for event := range events.ResultChan() {
				queue <- event
			}
		}()
		wanted := true
		for first := range queue { // until the goroutine ends
			batch := []watch.Event{first}
			for range len(queue) {
				batch = append(batch, <-queue)
			}
			if wanted = wanted && yield(batch); !wanted {
				events.Stop()
			}
		}
	}
}

// deliver passes the last event of each object to the sink. After an error, the next list has the changes.
func (r *resource[K, T]) deliver(batch []watch.Event) error {
	last := map[[2]string]int{}
	for i, event := range batch {
		object, ok := event.Object.(K)
		if !ok {
			return apierrors.FromObject(event.Object)
		}
		if r.version = object.GetResourceVersion(); event.Type != watch.Bookmark {
			last[[2]string{object.GetNamespace(), object.GetName()}] = i
		}
	}
	var set, deleted []T
	for _, i := range slices.Sorted(maps.Values(last)) {
		if converted, wanted := r.convert(batch[i].Object.(K)); wanted && batch[i].Type != watch.Deleted {
			set = append(set, converted)
		} else {
			deleted = append(deleted, converted)
		}
	}
	r.sink.Set(set...) // first, so that a policy and its successor leave no gap
	r.sink.Delete(deleted...)
	return nil
}
