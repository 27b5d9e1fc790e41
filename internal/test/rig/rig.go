// Package rig builds networks of namespaces for the kernel tests of this module, and runs engines and agents in
// them. Its functions fail the test instead of returning errors, and undo their work when the test ends.
//
// Only [Host.Run], [Host.IP] and [Host.Exec] start the machine's tools, so everything else works in guests, too.
package rig

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/cnikit/cnikit/reconcile"
)

// Patience limits each wait. It allows for busy machines and emulated CPUs.
const Patience = 2 * time.Minute

// Must fails the test if one of the errors is not nil.
func Must(t testing.TB, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// Retry calls try until it succeeds. Unlike require.Eventually it stays in the test's goroutine, so try may fail the
// test.
func Retry(t testing.TB, what string, try func() error) {
	t.Helper()
	deadline := time.Now().Add(Patience)
	for err := try(); err != nil; err = try() {
		if time.Now().After(deadline) {
			t.Fatalf("waiting until %s: %v", what, err)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// Await is [Retry] for a condition.
func Await(t testing.TB, what string, holds func() bool) {
	t.Helper()
	Retry(t, what, func() error {
		if holds() {
			return nil
		}
		return context.DeadlineExceeded
	})
}

// Background runs functions until stop is called or the test ends. Their errors fail the test.
func Background(t testing.TB, parts ...func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context())) // later cleanups may still need them
	var running sync.WaitGroup
	for _, run := range parts {
		running.Go(func() {
			if err := run(ctx); err != nil {
				t.Error(err)
			}
		})
	}
	stop = func() {
		cancel()
		running.Wait()
	}
	t.Cleanup(stop)
	return stop
}

// Start runs an engine and the Watch that triggers it in the [Background]. The engine has no periodic resync, so the
// Watch has to notice each drift.
func Start(t testing.TB, o reconcile.Options, watch func(context.Context, func(...reconcile.Target)) error,
) (engine *reconcile.Engine, stop func()) {
	t.Helper()
	o.Resync = -1
	engine, err := reconcile.New(o)
	Must(t, err)
	return engine, Background(t, engine.Run, func(ctx context.Context) error { return watch(ctx, engine.Trigger) })
}

// Settle waits until a running engine has converged.
func Settle(t testing.TB, engine *reconcile.Engine) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), Patience)
	defer cancel()
	Must(t, engine.Wait(ctx))
}

// Repairs makes a running engine observe all targets, and then returns how many repairs of drift they have counted.
func Repairs(t testing.TB, engine *reconcile.Engine) (count uint64) {
	t.Helper()
	for range 2 { // the first observation may have started before the call
		began := time.Now()
		outdated := func(s reconcile.TargetStatus) bool { return s.LastLook.Before(began) }
		Await(t, "all targets are observed", func() bool {
			engine.Trigger()
			return !slices.ContainsFunc(engine.Status().Targets, outdated)
		})
	}
	Await(t, "the round ends", func() bool { return engine.Status().BusySince.IsZero() })

	for _, s := range engine.Status().Targets {
		count += s.Repaired
	}
	return count
}
