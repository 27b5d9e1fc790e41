package kubewatch

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"strconv"
	"sync/atomic"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metainternal "k8s.io/apimachinery/pkg/apis/meta/internalversion"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"
)

const (
	listTimeout = 2 * time.Minute  // of one list, and of a pause in a streamed list; the API server stops after one minute
	longOutage  = 30 * time.Second // long enough for a restore of etcd
	watchGrace  = 30 * time.Second // how long a watch may outlast the timeout that it has requested
)

// requests sends the requests of the reflector, and records failures. The kind of a returned error selects the next
// step of the reflector.
type requests struct {
	Resource
	client    *client
	health    health
	newObject func() Object
	convert   func(Object) (_ runtime.Object, wanted bool)
	objects   atomic.Int64 // the length of the last list

	// The reflector has one list or stream at a time, so these need no lock.
	watched       bool      // a watch was requested since the last list
	listTruncated bool      // the last request was a streamed list that ended early
	brokenWatches int       // the number of watches in a row that ended at once or with an error
	failed        bool      // the last watch has failed, and is resumed after a pause
	rested        bool      // that pause is over, but a list has to follow instead
	probeTrusted  bool      // a probe has reset the back-off, and no watch has worked since
	lastDown      time.Time // when the API server last failed a probe
	sawNamespace  bool      // An object had a namespace, whatever the Resource says.
	backoff       backoff
}

// request returns a request for the resource. The client does not repeat it, because each failure must be recorded.
func (r *requests) request(o metav1.ListOptions) *rest.Request {
	o.FieldSelector, o.LabelSelector = r.Fields, r.Labels
	if r.OptionalFields != "" {
		o.FieldSelector += "," + r.OptionalFields
	}

	request := r.client.get().Get().NamespaceIfScoped(r.Namespace, r.Namespace != "")
	return request.Resource(r.Name).VersionedParams(&o, r.client.params).MaxRetries(0)
}

// send calls do with the context for one request, after the last Retry-After has passed.
func (r *requests) send(ctx context.Context, do func(context.Context) error) error {
	if err := r.health.pause(ctx); err != nil {
		return err
	}

	var e exchange
	err := do(context.WithValue(ctx, exchangeKey{}, &e))
	if e.err != nil { // also if the client has turned it into an empty watch
		return unanswered{cmp.Or(err, e.err)}
	}
	r.health.delayNext(e.retryAfter, err)
	return err
}

// getList sends a list request, and passes the response to reader.
func (r *requests) getList(ctx context.Context, request *rest.Request, reader *listReader) error {
	return r.send(ctx, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, listTimeout)
		defer cancel()

		body, err := request.Stream(ctx)
		if err != nil {
			return err
		}
		defer func() { _ = body.Close() }() // read only
		return reader.read(body)
	})
}

// list gets the objects, or one page of them.
func (r *requests) list(ctx context.Context, o metav1.ListOptions) (runtime.Object, error) {
	r.watched, r.listTruncated = false, false

	switch {
	case !r.Newest:
	case o.ResourceVersion == "0": // would allow a stale list from the watch cache
		o.ResourceVersion = ""
	case o.ResourceVersion != "":
		// The reflector concludes from the pages of the first list that the server lacks a cache. With a limit, the server
		// would return the state at exactly this version, which may be too old for a watch.
		o.Limit = 0
	}

	request := r.request(o)
	if config := r.client.config; o.Continue != "" && config.QPS == 0 && config.RateLimiter == nil {
		request.Throttle(nil) // at the default rate, 150,000 Pods would take a minute
	}

	list := &metainternal.List{}
	reader := &listReader{kind: r.Kind, newObject: r.newObject, visit: func(object Object) {
		if converted, wanted := r.convert(object); wanted {
			list.Items = append(list.Items, converted)
		}
	}}
	if err := r.getList(ctx, request, reader); err != nil {
		if apierrors.IsBadRequest(err) && r.OptionalFields != "" {
			r.OptionalFields = ""
			return r.list(ctx, o)
		}
		if !expired(err) && ctx.Err() == nil {
			r.health.fail(r.explain("list", err))
		}
		return nil, err
	}
	list.ListMeta = reader.meta
	return list, nil
}

// watch starts a watch or a streamed list.
func (r *requests) watch(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
	resumed := r.watched
	r.watched = true
	if o.SendInitialEvents != nil && *o.SendInitialEvents {
		return r.streamList(ctx, o)
	}

	for {
		if err := r.awaitResume(ctx); err != nil {
			return nil, err
		}

		s, err := r.startWatch(ctx, o, resumed)
		if err == nil {
			return s, nil
		}
		if err := r.interrupted(ctx, err); err != nil {
			return nil, err
		}
		resumed = true
	}
}

// awaitResume backs off if the last watch has failed. It returns an error if the outage has meanwhile become too long
// to resume that watch; see [requests.interrupted].
func (r *requests) awaitResume(ctx context.Context) error {
	if !r.failed {
		return nil
	}
	r.failed = false

	cause := r.health.get().Err
	if !r.backOff(ctx) {
		return ctx.Err()
	}

	overloaded := apierrors.IsTooManyRequests(cause) && apierrors.IsTooManyRequests(r.health.get().Err)
	if r.health.lastedAt(r.lastDown) >= longOutage && !overloaded {
		r.rested = true
		return listAgain(cause)
	}
	return nil
}

func (r *requests) startWatch(ctx context.Context, o metav1.ListOptions, resumed bool) (*stream, error) {
	if resumed {
		if err := r.checkVersion(ctx, o.ResourceVersion); err != nil {
			return nil, err
		}
	}

	s, err := r.open(ctx, o)
	if err != nil {
		return nil, err
	}
	go s.run(func() { s.relayWatch(o.ResourceVersion, resumed) })
	return s, nil
}

// errCut makes the reflector continue with a plain list. It would otherwise repeat an interrupted streamed list at once
// and without end: ten thousand requests per second, from each node, to an API server that has just been too busy to
// complete the list.
var errCut = errors.New("the streamed list ended before it was complete")

// streamList starts a streamed list. If it fails, the reflector sends a plain list request.
func (r *requests) streamList(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
	if r.listTruncated {
		return nil, errCut
	}
	if r.Few {
		return nil, errors.New("a plain list costs the API server less")
	}

	for {
		s, err := r.open(ctx, o)
		switch {
		case err == nil:
			go s.run(s.relayList)
			return s, nil
		case ctx.Err() != nil:
		case expired(err) && o.ResourceVersion != "":
			return nil, err // the reflector repeats it without a version
		case errors.As(err, new(unanswered)):
			r.health.fail(r.explain("watch", err))
		case apierrors.IsTooManyRequests(err) && r.health.remainingDelay() > 0:
			if r.health.fail(r.explain("watch", err)) < longOutage {
				continue // a plain list costs a busy server more
			}
		}
		// After an error that looks temporary, the reflector would wait in a way that ignores the end of the context.
		return nil, listAgain(err)
	}
}

// interrupted records the failure of a watch. It returns nil if the watch is to be resumed, and otherwise the error for
// the reflector. After a long outage the watch is not resumed: an API server that was restored from a backup may have
// passed our resource version again with different events. After a 429 it always is, so that an overloaded server does
// not get a list request from every node.
func (r *requests) interrupted(ctx context.Context, err error) error {
	if expired(err) || ctx.Err() != nil {
		return err
	}

	failure := r.explain("watch", err)
	failure.Interrupted = temporary(err)
	lasted := r.health.fail(failure)
	brief := failure.Interrupted && lasted < longOutage
	if apierrors.IsTooManyRequests(err) || brief {
		r.failed = true
		return nil
	}
	return listAgain(err)
}

// listAgain returns an error after which the reflector lists.
func listAgain(err error) error { return apierrors.NewInternalError(err) }

// temporary reports false if the API server has refused the request itself.
func temporary(err error) bool {
	var status apierrors.APIStatus
	return !errors.As(err, &status) || status.Status().Code >= http.StatusInternalServerError ||
		apierrors.IsTooManyRequests(err)
}

// expired reports whether the resource version is too old or too new for the API server; the reflector then sends a new
// request.
func expired(err error) bool {
	return apierrors.IsResourceExpired(err) || apierrors.IsGone(err) ||
		apierrors.HasStatusCause(err, metav1.CauseTypeResourceVersionTooLarge)
}

// checkVersion returns an error if a watch from this resource version could miss events. An API server whose etcd was
// restored accepts a future version, and sends nothing until it gets there.
//
// All resources in one etcd share a sequence of versions. For a namespaced resource we therefore ask for Namespaces,
// which are few. We read the resource's own version only if that is inconclusive, as when it has a separate etcd.
func (r *requests) checkVersion(ctx context.Context, from string) error {
	if r.Namespaced {
		current, err := r.currentVersion(ctx, r.client.get().Get().AbsPath("/api/v1/namespaces"), "Namespace")
		if err != nil && temporary(err) {
			return err
		}
		if err == nil && !Older(Version(current), Version(from)) {
			return nil
		}
	}

	current, err := r.ownVersion(ctx)
	if err == nil && Older(Version(current), Version(from)) {
		return apierrors.NewResourceExpired("the API server was rolled back to resource version " + current)
	}
	return err
}

// ownVersion returns the current version of the watched resource. Unlike /version, this cheap request needs etcd and
// a seat in API Priority and Fairness, as a list does.
func (r *requests) ownVersion(ctx context.Context) (string, error) {
	// Without a namespace, the server would search all objects for the name.
	request := r.client.get().Get().NamespaceIfScoped(metav1.NamespaceDefault, r.Namespaced || r.sawNamespace)
	return r.currentVersion(ctx, request.Resource(r.Name), r.Kind)
}

// currentVersion returns the API server's resource version. It lists with an invalid name, so the server reads one key
// and returns no object.
func (r *requests) currentVersion(ctx context.Context, request *rest.Request, kind string) (string, error) {
	reader := &listReader{kind: kind}
	err := r.getList(ctx, request.Param("fieldSelector", "metadata.name=-").MaxRetries(0), reader)
	return reader.meta.ResourceVersion, err
}

// Version parses a resource version as a number, which it is on every API server. It returns 0 for any other text.
func Version(s string) uint64 {
	if s == "" {
		return 0 // avoids the allocation of an error
	}
	v, _ := strconv.ParseUint(s, 10, 64)
	return v
}

// Older reports whether a is a known version before b.
func Older(a, b uint64) bool { return a != 0 && a < b }
