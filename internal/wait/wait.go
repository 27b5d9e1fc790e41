// Package wait has the pauses and wake-ups of long-running loops.
package wait

import (
	"context"
	"errors"
	"sync"
	"time"
)

// Sleep pauses for d. It returns false if ctx ends first.
func Sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()

	select {
	case <-ctx.Done():
		return false
	case <-timer.C:
		return true
	}
}

// Tick pauses until the next multiple of interval, so that all pollers of a process wake it together.
// It returns false if ctx ends first.
func Tick(ctx context.Context, interval time.Duration) bool {
	return Sleep(ctx, UntilTick(interval))
}

// UntilTick returns the length of the pause of [Tick].
func UntilTick(interval time.Duration) time.Duration {
	return time.Until(time.Now().Truncate(interval).Add(interval))
}

// Together runs loops side by side until the first one returns, then cancels the others and joins all errors.
func Together(ctx context.Context, loops ...func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	errs := make([]error, len(loops))
	var running sync.WaitGroup
	for i, loop := range loops {
		running.Go(func() {
			defer cancel()
			errs[i] = loop(ctx)
		})
	}

	running.Wait()
	return errors.Join(errs...)
}

// Notify wakes the reader of a channel with a buffer of one. It does not block, so wake-ups coalesce.
func Notify(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
