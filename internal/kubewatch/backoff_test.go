package kubewatch

import (
	"net/http"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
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
