package kubewatch

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
)

const (
	silence      = 30 * time.Second // without a sign of the API server, after which a monitor asks it
	probePause   = 5 * time.Second
	probeTimeout = 10 * time.Second
	longestPause = time.Minute // of an informer between two requests
)

// A Monitor finds outages of the API server for the informers of one source. An informer does not report them: it
// retries a refused connection without an error, and its handler for errors belongs to the program.
//
// While all its informers are silent, the monitor requests /version, which does not need a right or read etcd.
type Monitor struct {
	requests *requests

	mu      sync.Mutex
	reached time.Time // the last sign of the API server
	failed  time.Time // the last request of an outage
	back    time.Time // the first sign after that
	failure Failure   // of that request
}

// Monitor returns a monitor that uses the client of f. Run it instead of f.
func (f *Follower[T]) Monitor() *Monitor { return &Monitor{requests: f.requests} }

// Run asks until ctx ends. Two failed requests in a row are an outage.
func (m *Monitor) Run(ctx context.Context) {
	defer m.requests.client.close()
	for failures := 0; ctx.Err() == nil; {
		if !m.silent() {
			failures = 0
		} else if err := m.probe(ctx); err == nil {
			failures = 0
			m.reach(time.Now())
		} else if failures++; failures > 1 && ctx.Err() == nil {
			m.fail(err)
		}
		select {
		case <-ctx.Done():
		case <-time.After(probePause):
		}
	}
}

// probe returns the errors that an informer would get, too. Any other refusal shows that the server runs.
func (m *Monitor) probe(ctx context.Context) error {
	err := m.requests.send(ctx, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, probeTimeout)
		defer cancel()
		return m.requests.client.get().Get().AbsPath("/version").MaxRetries(0).Do(ctx).Error()
	})
	var status apierrors.APIStatus
	if errors.As(err, new(unanswered)) || apierrors.IsUnauthorized(err) ||
		errors.As(err, &status) && status.Status().Code >= http.StatusInternalServerError {
		return err
	}
	return nil
}

func (m *Monitor) silent() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return time.Since(m.reached) >= silence
}

// reach records a sign of the API server.
func (m *Monitor) reach(at time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if at.After(m.reached) {
		m.reached = at
	}
	if m.back.IsZero() && at.After(m.failed) {
		m.back = at
	}
}

func (m *Monitor) fail(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.failed, m.back = time.Now(), time.Time{}
	m.failure = m.requests.failure("reach the API server", err)
}

// doubt returns the failure of an informer that has last received something at heard. After an outage the failure lasts
// until this informer receives something, or must have repeated its request.
func (m *Monitor) doubt(heard time.Time) Failure {
	m.reach(heard)
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.failed.IsZero() || heard.After(m.failed):
	case m.back.IsZero():
		return m.failure
	case time.Since(m.back) < longestPause:
		return Failure{Cause: "resuming", Err: fmt.Errorf(
			"%s answers again, but the informer has not received anything since; it retries within a minute",
			m.requests.client.config.Host)}
	}
	return Failure{}
}

// A verdict is the failure of one informer over time.
type verdict struct {
	name    string
	monitor *Monitor // may be nil
	began   time.Time

	version string    // of the informer; lists and bookmarks change it without an event
	heard   time.Time // of the last event or change of the version
	mended  time.Time // since when the cause of the failure is gone
	failure Failure
}

// update reports whether the failure has changed. A failure outlasts its cause until the missed events are delivered.
func (v *verdict) update(p progress, version string) bool {
	if version != v.version {
		v.version, v.heard = version, time.Now()
	} else if p.heard.After(v.heard) {
		v.heard = p.heard
	}
	before := v.failure.Cause
	switch now := v.current(p); {
	case now.Err != nil:
		v.failure, v.mended = now, time.Time{}
	case v.mended.IsZero():
		v.mended = time.Now()
	case !p.collecting() && time.Since(v.mended) >= settle:
		v.failure = Failure{}
	}
	return v.failure.Cause != before
}

func (v *verdict) current(p progress) (f Failure) {
	if v.monitor != nil {
		f = v.monitor.doubt(v.heard)
	}
	switch {
	case f.Err != nil:
		f.Err = fmt.Errorf("the informer for %s may be outdated: %w", v.name, f.Err)
	case !p.listed && time.Since(v.began) >= Late:
		f = Failure{Cause: "late", Err: fmt.Errorf("the informer for %s has not synced after %v; check that the program "+
			"starts it and has the rights list and watch, and see the log of client-go", v.name, Late)}
	}
	return f
}
