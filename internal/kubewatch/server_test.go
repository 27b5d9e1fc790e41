package kubewatch

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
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

type answer = fakeapi.Reply

// A server is an API server for Pods in fake time. It is also the store of its watcher.
type server struct {
	api     *fakeapi.Server
	streams bool
	urgent  atomic.Bool
	shared  context.Context // from wait.WithOutages, or nil

	mu       sync.Mutex
	answer   func(request string) *answer // nil, or a nil result: the ordinary answer
	requests []string                     // like "WATCH 7"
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

func refusal(code int, reason string) *answer { return &answer{Code: code, Body: status(code, reason)} }

// describe returns the short form of a request.
func describe(r fakeapi.Request) string {
	version := r.Query.Get("resourceVersion")
	switch {
	case r.Resource == "":
		return "PROBE"
	case r.Query.Get("fieldSelector") == "metadata.name=-":
		return "VERSION " + r.Resource
	case r.Streamed():
		return "STREAM " + version
	case r.Verb == "watch":
		return "WATCH " + version
	case r.Query.Has("continue"):
		return "PAGE " + r.Query.Get("continue")
	case r.Query.Has("limit"):
		return "LIST " + version
	}
	return "WHOLE " + version
}

// serve starts the API server at version 7.
func (s *server) serve(t *testing.T) *server {
	s.api = fakeapi.New(t, named("a", 1), named("unwanted", 1))
	s.api.SetVersion(7)
	s.api.Behave(fakeapi.Behavior{NoStream: !s.streams})
	s.api.Intercept(func(r fakeapi.Request) *answer {
		if r.Streamed() && !s.streams {
			return nil
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		request := strings.TrimSpace(describe(r))
		s.requests, s.times = append(s.requests, request), append(s.times, r.Time)
		if s.answer == nil {
			return nil
		}
		return s.answer(request)
	})
	return s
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

// recordFailures returns a function that records each change of the cause.
func (s *server) recordFailures() func(Failure) {
	last := ""
	return func(failure Failure) {
		s.mu.Lock()
		defer s.mu.Unlock()
		if failure.Cause != last {
			s.failures, last = append(s.failures, failure), failure.Cause
		}
	}
}

// start runs a watcher for five seconds, and leaves it running.
func (s *server) start(t *testing.T) *server {
	s.serve(t)
	resource := Resource{Version: "v1", Kind: "Pod", Name: "pods", Namespaced: true, Newest: true, Forbidden: "add rights"}
	resource.Urgent = s.urgent.Load
	name := func(p *corev1.Pod) (string, bool) { return p.Name, p.Name != "unwanted" }
	f, err := New(s.api.Config(), resource, name, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { f.Run(cmp.Or(s.shared, t.Context()), s, s.recordFailures()) })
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
	s.api.EndWatches(err)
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
