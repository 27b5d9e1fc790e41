package kubewatch

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	"k8s.io/client-go/rest"
)

// TestMain enables streamed lists, which client-go does by itself from v0.35 on.
func TestMain(m *testing.M) {
	if err := os.Setenv("KUBE_FEATURE_WatchListClient", "true"); err != nil {
		panic(err)
	}
	// The second handler pauses until a millisecond after the process's last error, which is decades ahead of
	// synctest's clock.
	utilruntime.ErrorHandlers = utilruntime.ErrorHandlers[:1]
	os.Exit(m.Run())
}

// An answer replaces the ordinary answer of a server.
type answer struct {
	err        error
	code       int
	retryAfter string
	body       string
	open       bool // the body does not end
}

// A server is an API server for Pods without sockets, for fake time. It is also the store of its watcher.
type server struct {
	mu       sync.Mutex
	streams  bool
	version  int
	answer   func(request string) *answer // nil, or a nil result: the ordinary answer
	watch    *io.PipeWriter
	requests []string // like "WATCH 7"
	times    []time.Time
	stored   []string // like "replace a"
	failures []Failure
}

func pod(name string, version int) string {
	return fmt.Sprintf(`{"apiVersion":"v1","kind":"Pod","metadata":{"name":%q,"resourceVersion":"%d"}}`, name, version)
}

func list(kind string, version int, next string, items ...string) string {
	return fmt.Sprintf(
		`{"apiVersion":"v1","kind":"%sList","metadata":{"resourceVersion":"%d","continue":%q},"items":[%s]}`,
		kind, version, next, strings.Join(items, ","))
}

func event(kind, object string) string { return fmt.Sprintf(`{"type":%q,"object":%s}`, kind, object) }

func status(code int, reason string) string {
	return fmt.Sprintf(`{"apiVersion":"v1","kind":"Status","status":"Failure","code":%d,"reason":%q,"message":%[2]q}`,
		code, reason)
}

func refusal(code int, reason string) *answer { return &answer{code: code, body: status(code, reason)} }

// describe returns the short form of a request, and its ordinary answer.
func (s *server) describe(r *http.Request) (string, *answer) {
	query := r.URL.Query()
	version := query.Get("resourceVersion")
	switch {
	case r.URL.Path == "/version":
		return "PROBE", &answer{body: "{}"}
	case r.URL.Path == "/api/v1/namespaces":
		return "VERSION namespaces", &answer{body: list("Namespace", s.version, "")}
	case r.URL.Path == "/api/v1/namespaces/default/pods":
		return "VERSION pods", &answer{body: list("Pod", s.version, "")}
	case query.Has("sendInitialEvents") && !s.streams:
		return "", refusal(http.StatusUnprocessableEntity, "Invalid")
	case query.Has("sendInitialEvents"):
		end := strings.Replace(pod("", s.version), `"name":""`, `"annotations":{"k8s.io/initial-events-end":"true"}`, 1)
		return "STREAM " + version,
			&answer{body: event("ADDED", pod("a", 1)) + event("ADDED", pod("unwanted", 1)) + event("BOOKMARK", end), open: true}
	case query.Has("watch"):
		return "WATCH " + version, &answer{open: true}
	}
	whole := &answer{body: list("Pod", s.version, "", pod("a", 1), pod("unwanted", 1))}
	switch {
	case query.Has("continue"):
		return "PAGE " + query.Get("continue"), whole
	case query.Has("limit"):
		return "LIST " + version, whole
	}
	return "WHOLE " + version, whole
}

func (*server) CloseIdleConnections() {}

func (s *server) RoundTrip(r *http.Request) (*http.Response, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	request, a := s.describe(r)
	if request = strings.TrimSpace(request); request != "" {
		s.requests, s.times = append(s.requests, request), append(s.times, time.Now())
		if s.answer != nil {
			a = cmp.Or(s.answer(request), a)
		}
	}
	if a.err != nil {
		return nil, a.err
	}
	response := &http.Response{
		StatusCode: cmp.Or(a.code, http.StatusOK), Body: io.NopCloser(strings.NewReader(a.body)),
		Header: http.Header{"Content-Type": {"application/json"}, "Retry-After": {a.retryAfter}},
	}
	if a.open {
		more, w := io.Pipe()
		context.AfterFunc(r.Context(), func() { w.CloseWithError(context.Cause(r.Context())) })
		s.watch, response.Body = w, io.NopCloser(io.MultiReader(response.Body, more))
	}
	return response, nil
}

func (s *server) Replace(all []string, _ string) { s.store("replace " + strings.Join(all, " ")) }
func (s *server) Set(name string) bool           { return s.store("set " + name) }
func (s *server) Delete(name string) bool        { return s.store("delete " + name) }

func (s *server) store(call string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stored = append(s.stored, call)
	return true
}

// start runs a watcher for five seconds, and leaves it running.
func (s *server) start(t *testing.T) *server {
	s.version = 7
	resource := Resource{Version: "v1", Kind: "Pod", Name: "pods", Namespaced: true, Newest: true, Forbidden: "add rights"}
	name := func(p *corev1.Pod) (string, bool) { return p.Name, p.Name != "unwanted" }
	f, err := New(&rest.Config{Host: "http://127.0.0.1", Transport: s}, resource, name, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		last := ""
		f.Run(t.Context(), s, func(failure Failure) {
			s.mu.Lock()
			defer s.mu.Unlock()
			if failure.Cause != last {
				s.failures, last = append(s.failures, failure), failure.Cause
			}
		})
	})
	s.wait(5 * time.Second)
	return s
}

// wait returns when all other goroutines are blocked, so that the test can use the fields.
func (s *server) wait(d time.Duration) {
	s.mu.Lock()
	s.mu.Unlock() //nolint:staticcheck // orders the reads of the test before later writes
	time.Sleep(d)
	synctest.Wait()
}

// interrupt forgets the requests, sets the answers, and ends the watch with an error, or in good order with nil.
func (s *server) interrupt(err error, answer func(request string) *answer) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.requests, s.times, s.answer = nil, nil, answer
	s.watch.CloseWithError(err)
}

// during answers requests that begin with a prefix for a time.
func during(d time.Duration, prefix string, a *answer) func(string) *answer {
	end := time.Now().Add(d)
	return func(request string) *answer {
		if time.Now().Before(end) && strings.HasPrefix(request, prefix) {
			return a
		}
		return nil
	}
}

func (s *server) causes() (all []string) {
	for _, f := range s.failures {
		all = append(all, f.Cause)
	}
	return all
}

// lists returns the number of requests for all Pods.
func (s *server) lists() (n int) {
	for _, request := range s.requests {
		if !strings.HasPrefix(request, "WATCH") && !strings.HasPrefix(request, "VERSION") {
			n++
		}
	}
	return n
}

// eachWay runs a test with a server that streams lists, and with one that does not.
func eachWay(t *testing.T, name string, test func(t *testing.T, s *server)) {
	for way, streams := range map[string]bool{"streamed list": true, "list": false} {
		t.Run(strings.TrimPrefix(name+"/"+way, "/"), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, &server{streams: streams}) })
		})
	}
}
