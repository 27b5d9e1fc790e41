package cnitest

import (
	"context"
	"os"
	"time"
)

// ExamineHanging is [Examine] for a plugin that creates the file sign when it begins to hang. The
// time limit of a call ends then and only then, so load does not make an answer late. A call that
// hangs must not overlap other calls.
func ExamineHanging(ctx context.Context, target Target, o Options, sign string) (*Report, error) {
	return examineWith(ctx, target, o, func(ctx context.Context, _ time.Duration) (context.Context, context.CancelFunc) {
		ctx, cancel := context.WithCancel(ctx)
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			defer cancel()
			for os.Remove(sign) != nil {
				select {
				case <-ctx.Done():
					return
				case <-time.After(10 * time.Millisecond):
				}
			}
		}()
		return ctx, func() {
			cancel()
			<-ended // so that it does not take the sign of the next call
		}
	})
}
