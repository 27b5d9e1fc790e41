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

// WithDeferred returns a context in which [Finish] leaves its step to d.
func WithDeferred(ctx context.Context, d *Deferred) context.Context {
	return context.WithValue(ctx, deferredKey{}, d)
}

// Finish runs the last step of a call and returns its error. If the caller has asked for it with [WithDeferred], Finish
// only starts the step and returns nil.
func Finish(ctx context.Context, step func() error) error {
	d, ok := ctx.Value(deferredKey{}).(*Deferred)
	if !ok {
		return step()
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	d.waits = append(d.waits, Start(step))
	return nil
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
