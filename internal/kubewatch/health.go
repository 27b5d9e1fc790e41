package kubewatch

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

// maxRetryAfter limits the effect of a wrong header. The API server asks for less than a minute.
const maxRetryAfter = 5 * time.Minute

// A Failure is the reason why the objects are not watched. The zero value means that they are.
type Failure struct {
	Err         error  // wraps a finding, and the status error of the API server if it sent one
	Cause       string // equal for errors that differ only in details, such as ports or times
	Interrupted bool   // only the watch is affected, and the cause may end by itself
}

// Failed returns the failure for a finding whose code tells its cause.
func Failed(f reconcile.Finding) Failure { return Failure{Err: f, Cause: f.Code} }

// A requestError is a finding that also wraps the error of a request.
type requestError struct {
	reconcile.Finding
	err error
}

func (e requestError) Unwrap() []error { return []error{e.Finding, e.err} }

// health is the state of the requests.
type health struct {
	changed chan struct{} // of capacity 1: the failure or the store may have changed

	mu        sync.Mutex
	failure   Failure
	since     time.Time // of the first failure in a row
	notBefore time.Time // of the next request
}

func (h *health) get() Failure {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.failure
}

// fail records a failure, and returns how long requests have been failing.
func (h *health) fail(f Failure) time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.failure.Err == nil {
		h.since = time.Now()
	}
	h.failure = f
	wait.Notify(h.changed)
	return time.Since(h.since)
}

// amend replaces the present failure if an outage has got another cause.
func (h *health) amend(f Failure) {
	if old := h.get(); old.Cause != f.Cause {
		f.Interrupted = old.Interrupted
		h.fail(f)
	}
}

// lastedAt returns how long requests had been failing at a time.
func (h *health) lastedAt(t time.Time) time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	return t.Sub(h.since)
}

// clearFailure records that a watch works.
func (h *health) clearFailure() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.failure.Err != nil {
		h.failure = Failure{}
		wait.Notify(h.changed)
	}
}

// delayNext delays the next request by the Retry-After header or the delay in err's status, whichever is longer.
// It adds up to 25% of jitter, so that nodes do not all retry at once.
func (h *health) delayNext(header time.Duration, err error) {
	seconds, _ := apierrors.SuggestsClientDelay(err)
	delay := min(max(header, time.Duration(seconds)*time.Second), maxRetryAfter)
	if delay <= 0 {
		return
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	h.notBefore = time.Now().Add(delay + rand.N(delay/4+1))
}

// remainingDelay returns the time until the next request may be sent.
func (h *health) remainingDelay() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Until(h.notBefore)
}

// pause waits until the next request may be sent.
func (h *health) pause(ctx context.Context) error {
	if delay := h.remainingDelay(); delay > 0 {
		wait.Sleep(ctx, delay)
	}
	return ctx.Err()
}

// unanswered is the error of a request that got no response.
type unanswered struct{ error }

func (u unanswered) Unwrap() error { return u.error }

// Again is the fix for an error that needs no action.
const Again = "the request is repeated at least once a minute"

// lateFailure returns the failure for a first list that takes too long.
func (r *requests) lateFailure() Failure {
	return Failed(reconcile.Finding{
		Code: codes.APIListLate, Subject: r.Name,
		Message: fmt.Sprintf("list %s at %s: the first list is not complete after %v", r.Name, r.client.config.Host, Late),
		Fix:     "check the load of the API server and the network to it; the request continues",
	})
}

// explain returns the failure of a request.
func (r *requests) explain(verb string, err error) Failure {
	return r.failure(verb+" "+r.Name, r.Name, err)
}

// failure returns the failure of an action at the API server.
func (r *requests) failure(action, subject string, err error) Failure {
	code, detail, fix := r.classify(err)
	var exchange *url.Error
	if errors.As(err, &exchange) {
		err = exchange.Err // without the query
	}

	finding := reconcile.Finding{
		Code: code, Subject: subject, Message: fmt.Sprintf("%s at %s: %v", action, r.client.config.Host, err), Fix: fix,
	}
	return Failure{Cause: code + detail, Err: requestError{finding, err}}
}

// classify returns the code of an error, a detail that distinguishes causes with the same code, and the fix.
func (r *requests) classify(err error) (code, detail, fix string) {
	var status apierrors.APIStatus
	switch {
	case apierrors.IsForbidden(err):
		return codes.APIForbidden, "", r.Forbidden
	case apierrors.IsUnauthorized(err):
		return codes.APIUnauthorized, "", "the API server rejects these credentials: check that the token or certificate " +
			"belongs to this cluster and has not expired; a replaced kubeconfig is read at the next start"
	case apierrors.IsNotFound(err):
		return codes.APINotFound, "", cmp.Or(r.NotFound, "this server is not a Kubernetes API server: check address and path")
	case badCertificate(err):
		return codes.APITLS, " certificate",
			"check that the CA belongs to this cluster, that the server's certificate covers the address, " +
				"and that the clock is right; a replaced CA file is read with the next request, " +
				"a replaced kubeconfig at the next start"
	case isSchemeMismatch(r.client.config.Host, err):
		return codes.APITLS, "", "one side speaks TLS and the other does not: check https:// or http:// and the port"
	case errors.As(err, new(unanswered)):
		return codes.APIUnreachable, "", "check that the API server runs and can be reached from here; " + Again
	case errors.As(err, &status):
		return codes.APIError, fmt.Sprintf(" %d %s", status.Status().Code, status.Status().Reason), Again
	}
	return codes.APIError, " " + err.Error(), Again
}

// badCertificate includes the alert with which the API server refuses the client certificate.
func badCertificate(err error) bool {
	return errors.As(err, new(*tls.CertificateVerificationError)) || errors.As(err, new(x509.UnknownAuthorityError)) ||
		errors.As(err, new(x509.HostnameError)) || errors.As(err, new(x509.CertificateInvalidError)) ||
		errors.As(err, new(tls.AlertError))
}

// isSchemeMismatch reports whether only one side speaks TLS.
func isSchemeMismatch(server string, err error) bool {
	if errors.As(err, new(tls.RecordHeaderError)) || errors.Is(err, http.ErrSchemeMismatch) {
		return true
	}
	return strings.HasPrefix(server, "http://") && apierrors.IsBadRequest(err)
}
