package flock

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
)

// ErrHeld matches the error for a lock that another handle holds, in this process or another.
var ErrHeld = errors.New("another handle holds the lock")

// Lock waits for the lock of the file or directory that open returns, until ctx ends. The pause
// between two attempts grows up to the given length, which should match the usual duration of
// the lock. Each attempt opens the file again and so detects a replaced file.
func Lock(ctx context.Context, pause time.Duration, open func() (*os.File, error)) (*os.File, error) {
	return poll(ctx, pause, open, exclusive)
}

// RLock is [Lock] for a lock that readers share.
func RLock(ctx context.Context, pause time.Duration, open func() (*os.File, error)) (*os.File, error) {
	return poll(ctx, pause, open, shared)
}

// TryLock is [Lock] without the wait: if the lock is held, the error matches [ErrHeld].
func TryLock(open func() (*os.File, error)) (*os.File, error) { return openAndLock(open, exclusive) }

// Unlock releases the lock of a file and closes the file. It ignores nil.
func Unlock(f *os.File) {
	if f != nil {
		unlock(f) // closing is not enough while a child between fork and exec shares the descriptor
		_ = f.Close()
	}
}

// Alone turns a shared lock into an exclusive one, unless another handle shares it, and reports
// whether it succeeded. After a failure the lock is lost.
func Alone(f *os.File) bool { return lock(f, exclusive) == nil }

// InPlace reports whether the name of an open file still leads to the file. Before you remove a
// lock file, call InPlace; unlock the file after the removal.
func InPlace(f *os.File) bool {
	opened, err := f.Stat()
	if err != nil {
		return false
	}
	named, err := os.Stat(f.Name())
	return err == nil && os.SameFile(opened, named)
}

// poll retries, because a wait for flock in the kernel cannot be canceled. A long wait polls up to 16 times
// less often, because hundreds of waiters would otherwise take the processor from the holder.
func poll(ctx context.Context, pause time.Duration, open func() (*os.File, error), how int) (*os.File, error) {
	began := time.Now()
	limit := func() time.Duration { return min(max(pause, time.Since(began)/16), 16*pause) }

	for next := pause / 32; ; next = min(2*next, limit()) {
		f, err := openAndLock(open, how)
		if !errors.Is(err, ErrHeld) {
			return f, err
		}

		if !wait.Sleep(ctx, next/2+rand.N(next+1)) {
			return nil, fmt.Errorf("wait for %w: %w", err, ctx.Err())
		}
	}
}

// openAndLock returns a locked file that still has its name. It retries if the file was removed
// before it was locked, because that lock would not exclude later processes.
func openAndLock(open func() (*os.File, error), how int) (*os.File, error) {
	if !Supported {
		return nil, fmt.Errorf("flock: %w", errors.ErrUnsupported)
	}

	for {
		f, err := open()
		if err != nil {
			return nil, err
		}
		if err := lock(f, how); err != nil {
			_ = f.Close()
			return nil, fmt.Errorf("lock %s: %w", f.Name(), err)
		}

		if InPlace(f) {
			return f, nil
		}
		Unlock(f)
	}
}
