package kube

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
)

// health is the state of the requests for Nodes. It is good when the Nodes are watched and the preceding list was
// complete.
type health struct {
	changed chan struct{} // of capacity 1: the result of get may have changed

	mu       sync.Mutex
	failure  failure   // of kind none without a failure
	since    time.Time // of the first failure in a row
	streamed bool      // the last request was a streamed list, and was accepted
	listed   bool      // the streamed list is complete
}

func newHealth() health { return health{changed: make(chan struct{}, 1)} }

// get returns the current failure, and false without a failure.
func (h *health) get() (failure, bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.failure, h.failure.kind != none
}

// begin records a request, which may be a streamed list. cut reports whether the previous request was a streamed list
// that ended before it was complete.
func (h *health) begin(streamed bool) (cut bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	cut = h.streamed && !h.listed
	h.streamed, h.listed = streamed, false
	return cut
}

// refused records that a request was not accepted.
func (h *health) refused() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.streamed = false
}

// fail records a failed request.
func (h *health) fail(f failure) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.failure.kind == none {
		h.since = time.Now()
	}
	h.failure = f
	notify(h.changed)
}

// failingFor returns the time since the first of the present failures.
func (h *health) failingFor() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Since(h.since)
}

// good records that a watch has begun.
func (h *health) good() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.failure = failure{}
	notify(h.changed)
}

// complete records that a list is complete. A streamed list continues as a watch; after any other list the watch has yet
// to begin.
func (h *health) complete() {
	h.mu.Lock()
	h.listed = true
	streamed := h.streamed
	h.mu.Unlock()
	if streamed {
		h.good()
	}
}

// isListed reports whether the list of the last request is complete.
func (h *health) isListed() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.listed
}

// kind classifies a failure. Failures of the same kind are reported once, even if their texts contain different ports or
// times.
type kind string

const (
	none         kind = ""
	forbidden    kind = "forbidden"
	unauthorized kind = "unauthorized"
	notFound     kind = "not found"
	certificate  kind = "certificate"
	noTLS        kind = "no TLS"
	unreachable  kind = "unreachable"
	restored     kind = "restored"
)

// failure is a failed request.
type failure struct {
	kind kind
	err  error
}

// explain returns a failure with its remedy. wire is true if no answer was received.
func explain(verb, server string, err error, wire bool) failure {
	k, fix := classify(server, err, wire)
	var exchange *url.Error
	if errors.As(err, &exchange) {
		err = exchange.Err // without the query
	}
	return failure{k, fmt.Errorf("%s nodes at %s: %w; %s", verb, server, err, fix)}
}

// restore returns the failure of an API server that has lost Nodes.
func restore(server string, lost []string) failure {
	more := ""
	if len(lost) > 1 {
		more = fmt.Sprintf(" and %d more", len(lost)-1)
	}
	return failure{restored, fmt.Errorf("list nodes at %s: the API server is back at an older state, which lacks Node %q%s; "+
		"restart the kubelet there, so that it registers again, or restart this program when the node is gone", server, lost[0], more)}
}

// classify returns the kind of an error and the remedy.
func classify(server string, err error, wire bool) (kind, string) {
	switch {
	case apierrors.IsForbidden(err):
		return forbidden, `let a ClusterRole with the verbs get, list and watch on "nodes" of apiGroup "" be bound to this user by a ClusterRoleBinding`
	case apierrors.IsUnauthorized(err):
		return unauthorized, "the API server rejects these credentials: check that the token or certificate belongs to this cluster and has not expired; a replaced kubeconfig is read at the next start"
	case apierrors.IsNotFound(err):
		return notFound, "this server is not a Kubernetes API server: check address and path"
	case badCertificate(err):
		return certificate, "check that the CA belongs to this cluster, that the certificate of the server names the address, and that the clock is right; a replaced file of the CA is read with the next request, a replaced kubeconfig at the next start"
	case plain(server, err):
		return noTLS, "one side speaks TLS and the other does not: check https:// or http:// and the port"
	case wire:
		return unreachable, "check that the API server runs and can be reached from here; " + again
	}
	var status apierrors.APIStatus
	if errors.As(err, &status) {
		return kind(fmt.Sprintf("status %d %s", status.Status().Code, status.Status().Reason)), again
	}
	return kind(err.Error()), again
}

const again = "the request is repeated at least once a minute"

func badCertificate(err error) bool {
	var (
		verification *tls.CertificateVerificationError
		authority    x509.UnknownAuthorityError
		host         x509.HostnameError
		invalid      x509.CertificateInvalidError
		alert        tls.AlertError // the API server refuses the client certificate
	)
	return errors.As(err, &verification) || errors.As(err, &authority) || errors.As(err, &host) ||
		errors.As(err, &invalid) || errors.As(err, &alert)
}

// plain reports whether only one side speaks TLS.
func plain(server string, err error) bool {
	var header tls.RecordHeaderError
	return errors.As(err, &header) || errors.Is(err, http.ErrSchemeMismatch) ||
		strings.HasPrefix(server, "http://") && apierrors.IsBadRequest(err)
}
