package kubewatch

import (
	"log/slog"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"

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

// sick answers like a server that has room only for probes, and fails one in three of those.
func sick(answerTo func(request string) *answer) func(string) *answer {
	probes := 0
	return func(request string) *answer {
		if !strings.HasPrefix(request, "VERSION") {
			return answerTo(request)
		}

		probes++
		if probes%3 == 0 {
			return timedOut(request)
		}
		return nil
	}
}

func timedOut(string) *answer { return refusal(http.StatusGatewayTimeout, "Timeout") }

// plainLists returns the times of the plain lists. Each attempt sends one, after its streamed list has failed.
func (s *server) plainLists() (times []time.Time) {
	for i, request := range s.requests {
		if strings.HasPrefix(request, "LIST") || strings.HasPrefix(request, "WHOLE") {
			times = append(times, s.times[i])
		}
	}
	return times
}

// requirePauses checks the time between the attempts of a watcher whose back-off has had the time to grow.
func (s *server) requirePauses(t *testing.T, least, most time.Duration) {
	t.Helper()
	s.wait(5 * time.Minute)
	s.requests, s.times = nil, nil
	s.wait(10 * time.Minute)

	times := s.plainLists()
	require.Greater(t, len(times), 2)
	for i := 1; i < len(times); i++ {
		require.WithinRange(t, times[i], times[i-1].Add(least), times[i-1].Add(most))
	}
}

func TestProbesOfASickServerDoNotShortenThePauses(t *testing.T) {
	watches := func(a *answer) func(string) *answer {
		return func(request string) *answer {
			if strings.HasPrefix(request, "WATCH") || strings.HasPrefix(request, "STREAM") {
				return a
			}
			return nil
		}
	}

	for name, answerTo := range map[string]func(string) *answer{
		"lists fail":          timedOut,
		"connections break":   func(string) *answer { return &answer{Err: syscall.ECONNRESET} },
		"watches fail":        watches(timedOut("")),
		"watches end at once": watches(&answer{}),
		"watches send errors": watches(&answer{Body: event("ERROR", status(http.StatusInternalServerError, "Failed"))}),
	} {
		eachWay(t, name, func(t *testing.T, s *server) {
			s.shared = wait.WithOutages(t.Context())
			s.start(t).interrupt(nil, sick(answerTo))
			s.requirePauses(t, maxPause, 2*maxPause)
		})
	}
}

// Each successful list ends the failure, but its version is already too old for a watch.
func TestAListAloneDoesNotRestoreTheTrustInProbes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lists := 0
		s := &server{shared: wait.WithOutages(t.Context())}
		s.start(t).interrupt(nil, sick(func(request string) *answer {
			if strings.HasPrefix(request, "WATCH") {
				return &answer{Body: event("ERROR", status(http.StatusGone, "Expired"))}
			}

			lists++
			if lists%2 == 0 {
				return timedOut(request)
			}
			return nil
		}))
		s.requirePauses(t, maxPause, 2*maxPause)
	})
}

func TestProbesOfASickServerDoNotHurryAnUrgentWatcher(t *testing.T) {
	eachWay(t, "", func(t *testing.T, s *server) {
		s.shared = wait.WithOutages(t.Context())
		s.urgent.Store(true)
		s.start(t).interrupt(nil, sick(timedOut))
		s.requirePauses(t, urgentPause, 2*urgentPause)
	})
}

// awaitAttempt returns shortly after the watcher's next plain list, when its next pause has begun.
func (s *server) awaitAttempt() {
	for before := len(s.plainLists()); len(s.plainLists()) == before; {
		s.wait(100 * time.Millisecond)
	}
}

func TestRecoveryWhenASickServerIsRestarted(t *testing.T) {
	const restart = 10 * time.Second
	for name, c := range map[string]struct {
		urgent bool
		within time.Duration
	}{
		"nobody waits": {false, 2*maxPause + settleTime - restart},
		"a pod waits":  {true, 2*urgentPause + settleTime},
	} {
		eachWay(t, name, func(t *testing.T, s *server) {
			s.shared = wait.WithOutages(t.Context())
			s.start(t).interrupt(nil, sick(timedOut))
			s.wait(5 * time.Minute)
			s.awaitAttempt()

			s.interrupt(nil, during(restart, "", &answer{Err: syscall.ECONNREFUSED}))
			s.wait(restart)
			s.urgent.Store(c.urgent)
			s.wait(c.within)
			s.requireWatching(t)

			// The watch has worked, so the next probe resets the back-off, which is still at its limit.
			s.wait(settleTime)
			s.urgent.Store(false)
			s.interrupt(nil, during(time.Second, "", &answer{Err: syscall.ECONNREFUSED}))
			s.wait(time.Second + recovery)
			s.requireWatching(t)
		})
	}
}

// The server may have been restored from a backup while the watcher paused.
func TestALongOutageDuringAKeptPauseCausesAList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := (&server{}).serve(t)
		resource := Resource{Version: "v1", Kind: "Pod", Name: "pods"}
		client, err := newClient(s.api.Config(), resource, &corev1.Pod{}, slog.New(slog.DiscardHandler))
		require.NoError(t, err)

		// A probe has been trusted already, and the next pause lasts at least maxPause.
		r := &requests{Resource: resource, client: client, probeTrusted: true}
		r.backoff = backoff{pause: maxPause, last: time.Now()}
		ctx := wait.WithOutages(t.Context())
		require.NoError(t, r.interrupted(ctx, unanswered{syscall.ECONNREFUSED}))
		s.interrupt(nil, during(time.Second/2, "", timedOut("")))

		// Only another watcher sees the server fail again.
		time.AfterFunc(5*time.Second, func() {
			wait.OutageOf(ctx, s.api.Config().Host).Wait(ctx, func(time.Duration) time.Duration { return urgentPause })
		})
		require.Error(t, r.awaitResume(ctx))
	})
}

func TestThePausesBetweenProbesDoubleWhateverTheirJitter(t *testing.T) {
	require.Equal(t, firstPause, stepAfter(0))
	require.Equal(t, urgentPause, stepAfter(firstPause))
	for step := urgentPause; step < maxPause; step *= 2 {
		require.Equal(t, 2*step, stepAfter(step))
		require.Equal(t, 2*step, stepAfter(2*step-1))
	}
	require.GreaterOrEqual(t, stepAfter(time.Hour), maxPause)
}
