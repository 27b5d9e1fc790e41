package wait

import (
	"context"
	"errors"
	"sync"
)

// Start runs fn beside the caller. The returned function waits for fn, and returns its error or continues its panic. It
// may be called repeatedly.
func Start(fn func() error) (wait func() error) {
	wait = sync.OnceValue(fn)
	go func() {
		defer func() { _ = recover() }() // the caller's wait panics with the same value
		_ = wait()
	}()
	return wait
}

// Deferred lets a caller take over the waiting for a callee's last step, such as a sync, and do other work meanwhile.
// The caller must not report success before [Deferred.Wait] has. The zero value is ready to use.
type Deferred struct {
	mu    sync.Mutex
	waits []func() error
}

type deferredKey struct{}

// WithDeferred returns a context in which [Defer] leaves steps to d.
func WithDeferred(ctx context.Context, d *Deferred) context.Context {
	return context.WithValue(ctx, deferredKey{}, d)
}

// Defer starts the last step of a call and returns true, if the caller has asked for that with [WithDeferred]. The
// caller then gets the step's error, and must undo the call. Otherwise Defer does nothing.
func Defer(ctx context.Context, step func() error) bool {
	d, ok := ctx.Value(deferredKey{}).(*Deferred)
	if !ok {
		return false
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	d.waits = append(d.waits, Start(step))
	return true
}

// Wait waits for the steps that have started since its last call, and joins their errors.
func (d *Deferred) Wait() (err error) {
	d.mu.Lock()
	waits := d.waits
	d.waits = nil
	d.mu.Unlock()

	for _, wait := range waits {
		err = errors.Join(err, wait())
	}
	return err
}
