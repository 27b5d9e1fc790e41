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
	urgentPause  = 2 * time.Second // between the attempts of an urgent watcher, and between the probes of an outage
)

// After an outage, the nodes restart a watch at random times within this period. It is longer for a large list.
const minSpread, spreadPerObject = time.Second, 2 * time.Millisecond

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
	began := time.Now()
	end := began.Add(r.backoff.next())

	r.lastDown = r.awaitServer(ctx, r.health.get().Err)
	if !r.lastDown.Before(began) {
		if r.urgent() {
			return ctx.Err() == nil
		}
		spread := min(minSpread+time.Duration(r.objects.Load())*spreadPerObject, maxPause)
		end = time.Now().Add(max(time.Until(end), rand.N(spread)))
	}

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

// awaitServer waits until the API server works, if err suggests that it does not and ctx is from [wait.WithOutages].
// It returns the last time at which the server was seen to fail.
func (r *requests) awaitServer(ctx context.Context, err error) time.Time {
	outage := wait.OutageOf(ctx, r.client.config.Host)
	if outage == nil || err == nil || !temporary(err) {
		return time.Time{}
	}

	_ = r.health.pause(ctx) // before taking a turn, so that a Retry-After for one large list does not delay the others
	return outage.Wait(ctx, func(failures int) time.Duration {
		_, err := r.ownVersion(ctx)
		if err == nil || !temporary(err) {
			return 0
		}
		r.health.amend(r.explain("list", err))

		limit := urgentPause
		if apierrors.IsTooManyRequests(err) {
			limit = maxPause
		}
		const maxDoublings = 6 // enough to reach either limit
		pause := min(firstPause<<min(failures, maxDoublings), limit)
		return max(jitter(pause), r.health.remainingDelay())
	})
}
