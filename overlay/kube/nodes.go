package kube

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

const (
	listTimeout  = 2 * time.Minute // of one list, and of a pause in a streamed list; the API server stops after one minute
	writeTimeout = 30 * time.Second
	longOutage   = 30 * time.Second // by then the back-off of the reflector spreads the requests of the nodes
	watchGrace   = 30 * time.Second // after the end time that a watch requests from the API server
)

// nodes lists and watches the Nodes of a cluster, and records failures. It implements [cache.ListerWatcher].
type nodes struct {
	*cache.ListWatch
	*connection
	health  health
	watched atomic.Bool // since the last list
}

// newNodes reads the files that config names.
func newNodes(config *rest.Config, log *slog.Logger) (*nodes, error) {
	c, err := newConnection(config, log)
	if err != nil {
		return nil, err
	}
	n := &nodes{connection: c, health: newHealth()}
	n.ListWatch = &cache.ListWatch{ListWithContextFunc: n.list, WatchFuncWithContext: n.watch}
	return n, nil
}

// list gets the Nodes, or one page of them.
func (n *nodes) list(ctx context.Context, o metav1.ListOptions) (runtime.Object, error) {
	n.health.begin(false)
	n.watched.Store(false)
	list, err := n.get(ctx, o)
	if err != nil {
		return nil, err
	}
	return list, nil
}

// get sends the request of a list, and records a failure.
func (n *nodes) get(ctx context.Context, o metav1.ListOptions) (list *corev1.NodeList, _ error) {
	attempt, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	attempt, wire := trace(attempt)
	// The client does not repeat requests by itself: each failure must be recorded, and the reflector waits and retries.
	body, err := n.client().Get().Resource("nodes").VersionedParams(&o, n.params).MaxRetries(0).Stream(attempt)
	if err == nil {
		list, err = readList(body, n.decoder)
		_ = body.Close() // read only
	}
	if err == nil {
		return list, nil
	}
	if !expired(err) && ctx.Err() == nil {
		n.health.fail(explain("list", n.server, err, wire.err != nil))
	}
	return nil, err
}

// errCut makes the reflector continue with a plain list. It would otherwise repeat an interrupted streamed list at once and
// without end: ten thousand requests per second, from each node, to an API server that has just been too busy to complete the
// list.
var errCut = errors.New("the streamed list ended before it was complete")

// watch starts a watch. With initial events it is a streamed list; if that fails, the reflector sends a plain list request.
func (n *nodes) watch(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
	streamed := o.SendInitialEvents != nil && *o.SendInitialEvents
	if cut := n.health.begin(streamed); cut && streamed {
		n.health.refused()
		return nil, errCut
	}
	if n.watched.Swap(true) && !streamed {
		if err := n.resumable(ctx, o.ResourceVersion); err != nil {
			return nil, err
		}
	}
	var limit time.Duration
	if o.TimeoutSeconds != nil {
		limit = time.Duration(*o.TimeoutSeconds) * time.Second
	}
	attempt, cancel := context.WithTimeout(ctx, limit+watchGrace)
	if streamed {
		attempt = n.limitSilence(attempt)
	}
	o.Watch = true
	events, wire, err := n.open(attempt, o, limit)
	if err == nil {
		if !streamed {
			n.health.good()
		}
		return stream{events, cancel}, nil
	}
	cancel()
	n.health.refused()
	if !expired(err) && (!streamed || wire) && ctx.Err() == nil {
		n.health.fail(explain("watch", n.server, err, wire))
	}
	if streamed && (utilnet.IsConnectionRefused(err) || apierrors.IsTooManyRequests(err)) {
		return nil, opaque{err}
	}
	return nil, err
}

// resumable returns an error, which makes the reflector list again, if a watch from this version could miss events. An API server
// whose store was restored accepts a version of its future, and is silent until it gets there. After a long outage it may
// already have got there by other events.
func (n *nodes) resumable(ctx context.Context, from string) error {
	now, err := n.get(ctx, metav1.ListOptions{FieldSelector: versionOnly})
	switch {
	case apierrors.IsTooManyRequests(err), utilnet.IsConnectionRefused(err) && n.health.failingFor() < longOutage:
		return err // the reflector waits and resumes, where the lists of all nodes would add to the load
	case err != nil:
		return opaque{err}
	case older(version(now.ResourceVersion), version(from)):
		return apierrors.NewResourceExpired("the API server is back at version " + now.ResourceVersion)
	}
	return nil
}

// versionOnly selects an invalid name: the API server reads one key, and answers with its version and without a Node.
const versionOnly = "metadata.name=-"

// open sends the request of a watch. wire is true if no answer was received. The client turns some of these errors into an
// empty watch, which would hide an unreachable API server.
func (n *nodes) open(ctx context.Context, o metav1.ListOptions, limit time.Duration) (_ watch.Interface, wire bool, _ error) {
	ctx, trace := trace(ctx)
	events, err := n.client().Get().Resource("nodes").VersionedParams(&o, n.params).Timeout(limit).MaxRetries(0).Watch(ctx)
	if err == nil && trace.err != nil {
		events.Stop()
		err = trace.err
	}
	return events, trace.err != nil, err
}

// expired reports whether the resource version is too old or too new for the API server; the reflector then sends a new
// request.
func expired(err error) bool {
	return apierrors.IsResourceExpired(err) || apierrors.IsGone(err) ||
		apierrors.HasStatusCause(err, metav1.CauseTypeResourceVersionTooLarge)
}

// stream is a watch that ends its context.
type stream struct {
	watch.Interface
	cancel context.CancelFunc
}

// Stop implements [watch.Interface].
func (s stream) Stop() {
	s.Interface.Stop()
	s.cancel()
}

// opaque hides the kind of an error. After an error that looks temporary, the reflector would repeat a streamed list after a
// wait that ignores the end of the context. After any other error it continues with a plain list, fails, and waits correctly.
type opaque struct{ err error }

// Error implements error.
func (o opaque) Error() string { return o.err.Error() }
