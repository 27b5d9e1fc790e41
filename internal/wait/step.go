package wait

import (
	"context"
	"sync/atomic"
)

// A Step says what the work for a request is waiting for, so that a server can name it if the request gets no answer.
// The zero value is ready for concurrent use.
type Step struct{ name atomic.Pointer[string] }

type stepKey struct{}

// WithStep returns a context in which [BeginStep] sets s.
func WithStep(ctx context.Context, s *Step) context.Context {
	return context.WithValue(ctx, stepKey{}, s)
}

// BeginStep names the current step until end is called. It does nothing unless ctx is from [WithStep].
func BeginStep(ctx context.Context, name string) (end func()) {
	s, ok := ctx.Value(stepKey{}).(*Step)
	if !ok {
		return func() {}
	}

	s.name.Store(&name)
	return func() { s.name.Store(nil) }
}

// Name returns the name of the current step, or "".
func (s *Step) Name() string {
	if name := s.name.Load(); name != nil {
		return *name
	}
	return ""
}
