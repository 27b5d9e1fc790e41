package kubewatch

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	silence          = 30 * time.Second // without hearing from the API server, after which a monitor probes it
	probePause       = 5 * time.Second
	probeTimeout     = 10 * time.Second
	maxInformerPause = time.Minute // of an informer between two requests
)

// A Monitor detects API server outages for the informers of one source. An informer does not report them: it retries a
// refused connection without an error, and its watch error handler belongs to the program.
//
// While all its informers are silent, the monitor requests /version, which needs neither RBAC permissions nor etcd.
type Monitor struct {
	requests *requests

	mu          sync.Mutex
	lastContact time.Time // when we last heard from the API server
	failedAt    time.Time // when the last probe of an outage failed
	recoveredAt time.Time // when we first heard from it after that
	failure     Failure   // of that probe
}

// Monitor returns a monitor that uses the client of w. Run it instead of w.
func (w *Watcher[T]) Monitor() *Monitor { return &Monitor{requests: w.requests} }

// Run probes the API server until ctx ends. Two failed requests in a row are an outage.
func (m *Monitor) Run(ctx context.Context) {
	defer m.requests.client.close()
	for failing := false; ctx.Err() == nil; {
		err := m.probe(ctx)
		if err != nil && failing && ctx.Err() == nil {
			m.fail(err)
		}
		failing = err != nil
		wait.Sleep(ctx, probePause)
	}
}

// probe returns the errors that an informer would get, too. Any other refusal shows that the server runs.
func (m *Monitor) probe(ctx context.Context) error {
	if !m.silent() {
		return nil
	}

	err := m.requests.send(ctx, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, probeTimeout)
		defer cancel()
		return m.requests.client.get().Get().AbsPath("/version").MaxRetries(0).Do(ctx).Error()
	})

	var status apierrors.APIStatus
	if errors.As(err, new(unanswered)) || apierrors.IsUnauthorized(err) {
		return err
	}
	if errors.As(err, &status) && status.Status().Code >= http.StatusInternalServerError {
		return err
	}

	m.recordContact(time.Now())
	return nil
}

func (m *Monitor) silent() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return time.Since(m.lastContact) >= silence
}

// recordContact notes a time at which we heard from the API server.
func (m *Monitor) recordContact(at time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if at.After(m.lastContact) {
		m.lastContact = at
	}
	if m.recoveredAt.IsZero() && at.After(m.failedAt) {
		m.recoveredAt = at
	}
}

func (m *Monitor) fail(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.failedAt, m.recoveredAt = time.Now(), time.Time{}
	m.failure = m.requests.failure("reach the API server", "", err)
}

// outage returns the failure of an informer that last received something at lastContact. After an outage the failure
// lasts until this informer receives something, or must have repeated its request.
func (m *Monitor) outage(resource string, lastContact time.Time) Failure {
	m.recordContact(lastContact)

	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.failedAt.IsZero() || lastContact.After(m.failedAt):
	case m.recoveredAt.IsZero():
		return m.failure
	case time.Since(m.recoveredAt) < maxInformerPause:
		return Failed(reconcile.Finding{
			Code: codes.InformerOutdated, Subject: resource,
			Message: m.requests.client.config.Host + " answers again, but the informer has not received anything since; " +
				"it retries within a minute",
		})
	}
	return Failure{}
}

// An informerHealth tracks one informer's failure over time.
type informerHealth struct {
	name    string
	monitor *Monitor // may be nil
	began   time.Time

	resourceVersion string    // the informer's latest; lists and bookmarks change it without an event
	lastContact     time.Time // the last sign of the API server: an event or a new resourceVersion
	recovered       time.Time // when the cause of the failure went away
	failure         Failure
}

// update recomputes h.failure from the informer's state, and reports whether the failure's cause has changed.
//
// After an outage the store is still behind until the missed events arrive. So a failure is cleared only once its cause
// has been gone for settleTime and no list is in progress.
func (h *informerHealth) update(p progress, resourceVersion string) bool {
	if resourceVersion != h.resourceVersion {
		h.resourceVersion, h.lastContact = resourceVersion, time.Now()
	} else if p.lastContact.After(h.lastContact) {
		h.lastContact = p.lastContact
	}

	before := h.failure.Cause
	switch failure := h.currentFailure(p); {
	case failure.Err != nil:
		h.failure, h.recovered = failure, time.Time{}
	case h.recovered.IsZero():
		h.recovered = time.Now()
	case !p.listInProgress() && time.Since(h.recovered) >= settleTime:
		h.failure = Failure{}
	}
	return h.failure.Cause != before
}

// currentFailure returns what is wrong right now, if anything: an API server outage, or an overdue first list.
func (h *informerHealth) currentFailure(p progress) (f Failure) {
	if h.monitor != nil {
		f = h.monitor.outage(h.name, h.lastContact)
	}

	switch {
	case f.Err != nil:
		f.Err = fmt.Errorf("the informer for %s may be outdated: %w", h.name, f.Err)
	case !p.listed && time.Since(h.began) >= Late:
		f = Failed(reconcile.Finding{
			Code: codes.APIListLate, Subject: h.name,
			Message: fmt.Sprintf("the informer for %s has not synced after %v", h.name, Late),
			Fix:     "check that the program starts it and has the RBAC verbs list and watch, and see the log of client-go",
		})
	}
	return f
}
