package overlaytest

import (
	"context"
	"testing"
	"time"
)

const (
	// patience is the time limit for anything that a subject must do. Only a failing case takes that long.
	patience = 30 * time.Second
	// grace is the time for which a case watches for something that a subject must not do.
	grace = 100 * time.Millisecond
	// minAttempts applies even after the time limit, because a busy machine can spend all of it on the first attempt.
	minAttempts = 3
)

// A caseEnv is the run of one case. Its methods stop the test at the first failure.
type caseEnv struct {
	testing.TB
	limit time.Duration // of eventually
}

// must stops the test if a step has failed.
func (e caseEnv) must(err error, step string) {
	e.Helper()
	if err != nil {
		e.Fatalf("%s: %v", step, err)
	}
}

// eventually repeats check until it returns nil, and stops the test with its last error after the limit.
func (e caseEnv) eventually(step string, check func() error) {
	e.Helper()
	e.must(retry(e.limit, check), step)
}

func retry(limit time.Duration, check func() error) error {
	deadline := time.Now().Add(limit)
	for attempt := 1; ; attempt++ {
		err := check()
		if err == nil || (attempt >= minAttempts && time.Now().After(deadline)) {
			return err
		}
		time.Sleep(min(time.Duration(attempt)*time.Millisecond, 50*time.Millisecond))
	}
}

// A task is a function that runs until its context ends, such as Run or Watch.
type task struct {
	name   string
	cancel context.CancelFunc
	done   chan struct{}
	err    error // valid after done
}

// spawn starts a task, which ends with the test at the latest.
func (e caseEnv) spawn(name string, run func(context.Context) error) *task {
	ctx, cancel := context.WithCancel(e.Context())
	t := &task{name: name, cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(t.done)
		t.err = run(ctx)
	}()

	e.Cleanup(func() {
		cancel()
		t.endsWithin(e.limit)
	})
	return t
}

// endsWithin reports whether the task returns within a time limit.
func (t *task) endsWithin(within time.Duration) bool {
	select {
	case <-t.done:
		return true
	case <-time.After(within):
		return t.ended()
	}
}

func (t *task) ended() bool {
	select {
	case <-t.done:
		return true
	default:
		return false
	}
}

// stopTask cancels a task's context, waits for the task and returns its error.
func (e caseEnv) stopTask(t *task) error {
	e.Helper()
	t.cancel()
	if !t.endsWithin(e.limit) {
		e.Fatalf("%s has not returned %v after its context was canceled", t.name, e.limit)
	}
	return t.err
}

// mustEndWithContext checks that a task runs until its context ends, and then returns nil.
func (e caseEnv) mustEndWithContext(t *task) {
	e.Helper()
	if t.endsWithin(grace) {
		e.Fatalf("%s returned %v before its context ended", t.name, t.err)
	}
	if err := e.stopTask(t); err != nil {
		e.Fatalf("%s returned %q at the end of its context, want nil", t.name, err)
	}
}
