package kubewatch

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"os"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/reconcile"
)

func TestListsConvertsAndResumes(t *testing.T) {
	eachWay(t, "", func(t *testing.T, s *server) {
		s.start(t)
		require.Equal(t, map[bool][]string{true: {"STREAM"}, false: {"LIST", "WATCH 7"}}[s.streams], s.requests,
			"the first list is the newest")
		s.api.Put(named("b", 8), named("unwanted", 9))
		s.api.Delete("pods", "n/a")
		s.api.Bookmark()
		s.wait(2 * listTimeout)
		require.Equal(t, 1, s.lists(), "a quiet watch continues")
		s.interrupt(nil, nil)
		s.wait(0)
		require.Equal(t, []string{"VERSION namespaces", "WATCH 11"}, s.requests)
		require.Equal(t, []string{"replace a", "set b", "delete unwanted", "delete a"}, s.stored)
		require.Empty(t, s.failures)
	})
}

func TestOnlyALongOutageCausesAList(t *testing.T) {
	for name, a := range map[string]*answer{
		"refused": {Err: syscall.ECONNREFUSED}, "reset": {Err: syscall.ECONNRESET}, "closed": {Err: io.EOF},
		"timeout": {Err: os.ErrDeadlineExceeded},
		"proxy":   {Code: http.StatusBadGateway}, "unavailable": refusal(http.StatusServiceUnavailable, "ServiceUnavailable"),
	} {
		for _, prefix := range []string{"", "WATCH"} {
			eachWay(t, name+prefix, func(t *testing.T, s *server) {
				s.start(t).interrupt(errors.New("http2: client connection lost"), during(25*time.Second, prefix, a))
				s.wait(2 * time.Minute)
				require.Zero(t, s.lists(), s.requests)
				require.Equal(t, "WATCH 7", s.requests[len(s.requests)-1])
				require.Len(t, s.failures, 2)
				require.True(t, s.failures[0].Interrupted)
				require.Zero(t, s.failures[1])

				s.interrupt(nil, during(2*time.Minute, prefix, a))
				s.wait(4 * time.Minute)
				require.NotZero(t, s.lists())
				require.Less(t, len(s.requests), 35, "the pauses grow")
				require.Zero(t, s.failures[len(s.failures)-1])
			})
		}
	}
}

func TestRetryAfter(t *testing.T) {
	const asked = 40 * time.Second
	after := func(value string) http.Header { return http.Header{"Retry-After": {value}} }
	busy := status(http.StatusTooManyRequests, "TooManyRequests")
	detailed := strings.Replace(busy, `"code"`, `"details":{"retryAfterSeconds":40},"code"`, 1)
	for name, a := range map[string]*answer{
		"header": {Code: http.StatusTooManyRequests, Header: after("40"), Body: busy},
		"status": {Code: http.StatusTooManyRequests, Body: detailed},
		"event":  {Body: event("ERROR", detailed)},
	} {
		eachWay(t, "watch/"+name, func(t *testing.T, s *server) {
			s.start(t).interrupt(nil, during(5*time.Minute, "WATCH", a))
			s.wait(7 * time.Minute)
			require.Zero(t, s.lists(), "an overloaded server does not get lists")
			require.Greater(t, len(s.requests), 4)
			for i := 2; i < len(s.times); i += 2 {
				require.GreaterOrEqual(t, s.times[i].Sub(s.times[i-1]), asked, s.requests)
			}
			require.Equal(t, []string{codes.APIError + " 429 TooManyRequests", ""}, s.causes())
		})
	}
	eachWay(t, "list", func(t *testing.T, s *server) {
		s.answer = during(time.Second, "", &answer{Code: http.StatusTooManyRequests, Header: after("40"), Body: busy})
		s.start(t).wait(time.Minute)
		require.Equal(t, s.requests[0], s.requests[1], "a streamed list does not become a plain one")
		require.GreaterOrEqual(t, s.times[1].Sub(s.times[0]), asked)
		require.Equal(t, []string{"replace a"}, s.stored)
	})
	eachWay(t, "a wrong header", func(t *testing.T, s *server) {
		nextYear := time.Now().AddDate(1, 0, 0).UTC().Format(http.TimeFormat)
		s.answer = during(time.Second, "", &answer{Code: http.StatusServiceUnavailable, Header: after(nextYear)})
		s.start(t).wait(maxRetryAfter / 2)
		require.Len(t, s.requests, 1)
		s.wait(maxRetryAfter)
		require.Equal(t, []string{"replace a"}, s.stored)
	})
}

func TestBrokenWatchesAreOneFailure(t *testing.T) {
	for name, a := range map[string]*answer{
		"ends at once": {}, "only a bookmark": {Body: event("BOOKMARK", pod("", 7))}, "garbage": {Body: "<html>"},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := (&server{answer: during(10*time.Minute, "WATCH", a)}).start(t)
			require.Len(t, s.failures, 1, name)
			require.Equal(t, 1, s.lists(), name)
			s.wait(12 * time.Minute)
			require.Less(t, len(s.requests), 100, name) // newer versions of client-go reset the back-off every two minutes
			require.Len(t, s.failures, 2, name)
			require.Zero(t, s.failures[1], name)
		})
	}
}

// The objects are outdated during the pause before the list.
func TestAFailureOutlastsAnExpiredWatch(t *testing.T) {
	eachWay(t, "", func(t *testing.T, s *server) {
		down := during(10*time.Second, "", &answer{Err: syscall.ECONNREFUSED})
		s.start(t).interrupt(nil, func(request string) *answer {
			if a := down(request); a != nil || request != "WATCH 7" {
				return a
			}
			s.api.SetVersion(20)
			return &answer{Body: event("ERROR", status(http.StatusGone, "Expired"))}
		})
		for s.wait(0); len(s.stored) == 1; s.wait(100 * time.Millisecond) {
			require.Equal(t, []string{codes.APIUnreachable}, s.causes())
		}
		require.Equal(t, []string{codes.APIUnreachable, ""}, s.causes())
	})
}

func TestRestoredStore(t *testing.T) {
	eachWay(t, "causes a list", func(t *testing.T, s *server) {
		s.start(t).api.SetVersion(5)
		s.interrupt(nil, nil)
		s.wait(time.Minute)
		require.Equal(t, []string{"VERSION namespaces", "VERSION pods"}, s.requests[:2])
		require.Equal(t, []string{"replace a", "replace a"}, s.stored)
	})
	for name, a := range map[string]*answer{
		"another etcd": {Body: list("Namespace", 3, "")}, "forbidden": refusal(http.StatusForbidden, "Forbidden"),
	} {
		eachWay(t, "Namespaces/"+name, func(t *testing.T, s *server) {
			s.start(t).interrupt(nil, during(time.Hour, "VERSION namespaces", a))
			s.wait(time.Minute)
			require.Equal(t, []string{"VERSION namespaces", "VERSION pods", "WATCH 7"}, s.requests)
			require.Empty(t, s.failures)
		})
	}
}

func TestPages(t *testing.T) {
	paged := func(second *answer) *server {
		return &server{answer: func(request string) *answer {
			return map[string]*answer{"LIST": {Body: list("Pod", 7, "more", pod("first", 1))}, "PAGE more": second}[request]
		}}
	}
	synctest.Test(t, func(t *testing.T) {
		s := paged(refusal(http.StatusGone, "Expired")).start(t)
		require.Equal(t, []string{"LIST", "PAGE more", "WHOLE", "WATCH 7"}, s.requests,
			"after an expired token the list is taken whole")
		require.Equal(t, []string{"replace a"}, s.stored)
		require.Empty(t, s.failures)
	})
	synctest.Test(t, func(t *testing.T) {
		s := paged(nil).start(t)
		require.Equal(t, []string{"replace first a"}, s.stored)
		s.interrupt(nil, during(time.Second/2, "WATCH", refusal(http.StatusGone, "Expired")))
		s.wait(time.Minute)
		require.Equal(t, []string{"VERSION namespaces", "WATCH 7", "WHOLE 7", "WATCH 7"}, s.requests,
			"a later list comes from the cache")
	})
}

func TestALateFirstListIsAFailure(t *testing.T) {
	eachWay(t, "", func(t *testing.T, s *server) {
		s.answer = during(time.Second, "", &answer{Open: true})
		s.start(t).wait(Late - 6*time.Second)
		require.Empty(t, s.failures)
		s.wait(time.Second)
		require.Equal(t, []string{codes.APIListLate}, s.causes())
		s.wait(listTimeout)
		require.Equal(t, []string{"replace a"}, s.stored)
		require.Zero(t, s.failures[len(s.failures)-1])
	})
}

func TestARefusedWatchIsNotAnInterruption(t *testing.T) {
	eachWay(t, "", func(t *testing.T, s *server) {
		s.start(t).interrupt(nil, during(time.Hour, "WATCH", refusal(http.StatusForbidden, "Forbidden")))
		s.wait(0)
		require.EqualError(t, s.failures[0].Err, "watch pods at http://127.0.0.1: Forbidden; add rights")
		require.False(t, s.failures[0].Interrupted)
		var finding reconcile.Finding
		require.ErrorAs(t, s.failures[0].Err, &finding)
		require.Equal(t, []string{codes.APIForbidden, "pods", "add rights"},
			[]string{finding.Code, finding.Subject, finding.Fix})
	})
}

// The reflector repeats such a streamed list without a pause.
func TestAStreamedListThatAlwaysExpires(t *testing.T) {
	for _, a := range []*answer{
		refusal(http.StatusGone, "Expired"), {Body: event("ERROR", status(http.StatusGone, "Expired"))},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := (&server{streams: true, answer: during(time.Hour, "STREAM", a)}).start(t)
			require.Equal(t, []string{"STREAM", "LIST", "WATCH 7"}, s.requests)
		})
	}
}

func TestACanceledRequestIsNotAFailure(t *testing.T) {
	r := &requests{Resource: Resource{Version: "v1", Kind: "Pod", Name: "pods"}}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	var err error
	r.client, err = newClient(fakeapi.New(t).Config(), r.Resource, &corev1.Pod{}, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	_, err = r.list(ctx, metav1.ListOptions{})
	require.ErrorIs(t, err, context.Canceled)
	_, err = r.watch(ctx, metav1.ListOptions{})
	require.ErrorIs(t, err, context.Canceled)
	require.Zero(t, r.health.get())
}
