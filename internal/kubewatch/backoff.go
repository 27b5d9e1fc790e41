package kubewatch

import (
	"context"
	"math/rand/v2"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"github.com/cnikit/cnikit/internal/wait"
)

// Jitter makes each pause up to twice as long. The first three values are those of client-go's reflector, whose own
// back-off cannot be interrupted.
const (
	firstPause   = 800 * time.Millisecond
	maxPause     = 30 * time.Second
	backoffReset = 2 * time.Minute // without a failure
	urgentPause  = 2 * time.Second // between the attempts of an urgent watcher
)

// A backoff doubles the pause after each failure.
type backoff struct {
	pause time.Duration
	last  time.Time
}

func (b *backoff) next() time.Duration {
	b.pause = min(2*b.pause, maxPause)
	if time.Since(b.last) > backoffReset {
		b.pause = firstPause
	}
	b.last = time.Now()
	return jitter(b.pause)
}

func jitter(d time.Duration) time.Duration { return d + rand.N(d) }

// backOff pauses before the next attempt, and reports false if ctx has ended. It polls for urgency at random times, so
// that nodes do not all retry at once. A Retry-After still applies, because [requests.send] waits for it.
func (r *requests) backOff(ctx context.Context) bool {
	end := time.Now().Add(r.backoff.next())
	for wait.Sleep(ctx, min(time.Until(end), jitter(urgentPause))) {
		if !time.Now().Before(end) || r.urgent() {
			return true
		}
	}
	return false
}

// urgent reports false while the API server is overloaded, because more attempts would prolong that.
func (r *requests) urgent() bool {
	return r.Urgent != nil && r.Urgent() && !apierrors.IsTooManyRequests(r.health.get().Err)
}
