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

// backOff pauses before the next attempt, and reports false if ctx has ended. A Retry-After always applies, because
// [requests.send] waits for it.
func (r *requests) backOff(ctx context.Context) bool {
	began, cause := time.Now(), r.health.get().Err
	end := began.Add(r.backoff.next())
	outage := r.outageFor(ctx, cause)
	wasDown := func() bool { return outage != nil && outage.DownSince(began) }

	r.lastDown = r.awaitServer(ctx, cause)
	if !wasDown() {
		sleepUntil(ctx, end, func() bool { return r.urgent() || wasDown() })
		if !wasDown() {
			return ctx.Err() == nil
		}
		r.lastDown = r.awaitServer(ctx, cause) // another watcher has noticed an outage
	}

	// The probes have done the waiting. But a cheap probe doesn't prove that an overloaded server has room for a list.
	// Such a server may also answer 5xx instead of 429, so we trust a probe only once, until a watch has worked again.
	if r.probeTrusted || apierrors.IsTooManyRequests(cause) {
		r.finishPause(ctx, outage, began, end)
	} else {
		r.backoff, r.probeTrusted = backoff{}, true
		r.spreadRestart(ctx, began)
	}
	return ctx.Err() == nil
}

// finishPause waits for the rest of a pause that a successful probe has not ended.
func (r *requests) finishPause(ctx context.Context, outage *wait.Outage, began, end time.Time) {
	answered := time.Now()

	// Even an urgent watcher pauses as long as it would have without the probes.
	wait.Sleep(ctx, min(time.Until(end), jitter(urgentPause)-time.Since(began)))
	r.spreadRestart(ctx, end)

	// We have not probed meanwhile, so we assume that an outage which another watcher has seen has lasted until now.
	if outage.DownSince(answered) {
		r.lastDown = time.Now()
	}
}

// spreadRestart waits for a random time after an outage, and at least until end, unless the watcher is urgent.
func (r *requests) spreadRestart(ctx context.Context, end time.Time) {
	if r.urgent() {
		return
	}

	spread := min(minSpread+time.Duration(r.objects.Load())*spreadPerObject, maxPause)
	pause := max(time.Until(end), rand.N(spread))
	sleepUntil(ctx, time.Now().Add(pause), r.urgent)
}

// sleepUntil returns at end, or earlier if wake says so. It polls at random times, so that nodes do not all retry at
// once.
func sleepUntil(ctx context.Context, end time.Time, wake func() bool) {
	for wait.Sleep(ctx, min(time.Until(end), jitter(urgentPause))) {
		if !time.Now().Before(end) || wake() {
			return
		}
	}
}

// urgent reports false while the API server is overloaded, because more attempts would prolong that.
func (r *requests) urgent() bool {
	return r.Urgent != nil && r.Urgent() && !apierrors.IsTooManyRequests(r.health.get().Err)
}

// outageFor returns nil unless err suggests that the API server is down, and ctx is from [wait.WithOutages].
func (r *requests) outageFor(ctx context.Context, err error) *wait.Outage {
	if err == nil || !temporary(err) {
		return nil
	}
	return wait.OutageOf(ctx, r.client.config.Host)
}

// awaitServer waits for the end of the outage that err suggests, if any. It returns the last time at which the server
// was seen to fail.
func (r *requests) awaitServer(ctx context.Context, err error) time.Time {
	outage := r.outageFor(ctx, err)
	if outage == nil {
		return time.Time{}
	}

	_ = r.health.pause(ctx) // before taking a turn, so that a Retry-After for one large list does not delay the others
	return outage.Wait(ctx, func(last time.Duration) time.Duration {
		_, err := r.ownVersion(ctx)
		if err == nil || !temporary(err) {
			return 0
		}
		r.health.amend(r.explain("list", err))

		limit := urgentPause
		if apierrors.IsTooManyRequests(err) {
			limit = maxPause
		}
		return max(jitter(min(stepAfter(last), limit)), r.health.remainingDelay())
	})
}

// stepAfter returns the step of the back-off that follows a pause, which includes its jitter. urgentPause is one
// of the steps, so that the first 429 of a starting server only doubles the pause of the outage before it.
func stepAfter(last time.Duration) time.Duration {
	if last == 0 {
		return firstPause
	}

	step := urgentPause
	for step <= min(last, maxPause) {
		step *= 2
	}
	return step
}
