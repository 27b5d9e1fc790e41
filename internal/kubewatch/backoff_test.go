package kubewatch

import (
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
)

func TestAnUrgentWatcherRecoversWithinSeconds(t *testing.T) {
	for _, outage := range []time.Duration{25 * time.Second, 5 * time.Minute} { // it resumes, or lists again
		eachWay(t, outage.String(), func(t *testing.T, s *server) {
			s.start(t).interrupt(nil, during(outage, "", &answer{Err: syscall.ECONNREFUSED}))
			s.wait(outage)
			s.urgent.Store(true)
			s.wait(2*urgentPause + settleTime)
			require.Equal(t, []string{codes.APIUnreachable, ""}, s.causes())
		})
	}
}

func TestUrgencyCausesNoStorm(t *testing.T) {
	const window = 10 * time.Minute
	after20 := http.Header{"Retry-After": {"20"}}
	for name, c := range map[string]struct {
		answer *answer
		pause  time.Duration // the least on average
	}{
		"unreachable": {&answer{Err: syscall.ECONNREFUSED}, urgentPause},
		"overloaded":  {refusal(http.StatusTooManyRequests, "TooManyRequests"), maxPause},
		"Retry-After": {&answer{Code: http.StatusServiceUnavailable, Header: after20}, 20 * time.Second},
	} {
		eachWay(t, name, func(t *testing.T, s *server) {
			s.urgent.Store(true)
			s.start(t).interrupt(nil, during(time.Hour, "", c.answer))
			s.wait(2 * time.Minute)
			before := len(s.requests)
			s.wait(window)
			attempts := len(s.requests) - before
			if s.streams {
				attempts /= 2 // a plain list follows a streamed one that fails
			}
			require.Positive(t, attempts)
			require.LessOrEqual(t, attempts, int(window/c.pause))
		})
	}
}

// recovery is the longest time from the end of an outage to a working watch: a probe, the spread, and a second attempt.
const recovery = 2*urgentPause + 2*minSpread + 2*firstPause + settleTime

func (s *server) requireWatching(t *testing.T) {
	t.Helper()
	require.NoError(t, s.failures[len(s.failures)-1].Err, s.requests)
}

func TestRepeatedRestartsDoNotSlowTheRecovery(t *testing.T) {
	eachWay(t, "", func(t *testing.T, s *server) {
		s.shared = wait.WithOutages(t.Context())
		s.start(t)

		for range 10 {
			s.interrupt(nil, during(time.Second, "", &answer{Err: syscall.ECONNREFUSED}))
			s.wait(time.Second + recovery)
			s.requireWatching(t)
		}
	})
}

// Another watcher notices each restart first, and its probe is the only one that fails.
func TestAWatcherThatJoinsAnOutageLateRecoversAsFast(t *testing.T) {
	eachWay(t, "", func(t *testing.T, s *server) {
		s.shared = wait.WithOutages(t.Context())
		s.start(t)
		outage := wait.OutageOf(s.shared, s.api.Config().Host)

		for range 10 {
			go outage.Wait(t.Context(), func(last time.Duration) time.Duration { return time.Second - last })
			s.wait(time.Millisecond)

			s.interrupt(nil, during(time.Second/2, "", &answer{Err: syscall.ECONNREFUSED}))
			s.wait(time.Second + recovery)
			s.requireWatching(t)
		}
	})
}

// A starting API server answers 429 until its watch cache is filled.
func TestAStartingServerDoesNotCountAsLongOverloaded(t *testing.T) {
	eachWay(t, "", func(t *testing.T, s *server) {
		const outage = 25 * time.Second
		s.shared = wait.WithOutages(t.Context())
		s.start(t).interrupt(nil, during(outage, "", &answer{Err: syscall.ECONNREFUSED}))
		s.wait(outage)

		next := refusal(http.StatusTooManyRequests, "TooManyRequests")
		s.interrupt(nil, func(string) (a *answer) {
			a, next = next, nil
			return a
		})
		s.wait(4*urgentPause + recovery)
		s.requireWatching(t)
	})
}

func TestAnotherWatchersOutageEndsTheBackOffUnlessOverloaded(t *testing.T) {
	for code, ends := range map[int]bool{http.StatusInternalServerError: true, http.StatusTooManyRequests: false} {
		eachWay(t, http.StatusText(code), func(t *testing.T, s *server) {
			s.shared = wait.WithOutages(t.Context())
			s.start(t).interrupt(nil, func(request string) *answer {
				if strings.HasPrefix(request, "VERSION") {
					return nil
				}
				return refusal(code, "Failed")
			})
			s.wait(5 * time.Minute)
			for before := len(s.requests); len(s.requests) == before; { // until the longest pause begins
				s.wait(time.Second)
			}

			s.interrupt(nil, nil)
			outage := wait.OutageOf(s.shared, s.api.Config().Host)
			outage.Wait(t.Context(), func(last time.Duration) time.Duration { return time.Second - last }) // fails once
			s.wait(recovery)
			require.Equal(t, ends, s.failures[len(s.failures)-1].Err == nil, s.requests)
		})
	}
}
