package kube

import (
	"context"
	"fmt"
	"time"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
)

// linger is the lifetime of an unused watch: a policy that is deleted and created again must not cost a list.
const linger = 5 * time.Minute

// A demand is a watch that runs only while policies need it. Its functions and its failure need join.mu.
type demand struct {
	join    *join
	name    string        // of the objects
	changed chan struct{} // of capacity 1: the result of needed may have changed
	needed  func() bool
	listed  func() bool
	forget  func() // removes the objects from the sink

	failure kubewatch.Failure
}

func (d *demand) missing() bool { return d.needed() && !d.listed() }

// run calls watch whenever policies need it. watch returns an error only if it cannot start.
func (d *demand) run(ctx context.Context, watch func(context.Context) error) {
	log := d.join.run.opts.Log
	for d.await(ctx, true) {
		log.Info("a policy needs further objects; watching them", "objects", d.name)
		stop := spawn(ctx, func(ctx context.Context) {
			retryStart(ctx, watch, func(f kubewatch.Failure) { d.deliver(func() {}, f) })
		})
		d.awaitDisuse(ctx)
		stop()
		if ctx.Err() != nil {
			return
		}
		log.Info("the policies do not need these objects; the watch has ended", "objects", d.name)
		d.deliver(d.forget, kubewatch.Failure{})
	}
}

// retryStart repeats a watch that cannot start, because the files of the configuration were readable before.
func retryStart(ctx context.Context, watch func(context.Context) error, report func(kubewatch.Failure)) {
	for err := watch(ctx); err != nil; err = watch(ctx) {
		report(kubewatch.Failure{Err: fmt.Errorf("start a watch: %w; %s", err, kubewatch.Again), Cause: err.Error()})
		if !wait.Sleep(ctx, kubewatch.Late) {
			return
		}
	}
}

func (d *demand) deliver(deliver func(), failure kubewatch.Failure) {
	if failure.Err != nil {
		failure.Err = fmt.Errorf("%s: %w", d.name, failure.Err)
	}
	d.join.change(func() {
		deliver()
		d.failure = failure
	})
	if d.join.run.opts.OnPeers == nil {
		d.join.run.report(d.name, failure)
	}
}

// await returns true when the need is as given, and false when ctx ends.
func (d *demand) await(ctx context.Context, needed bool) bool {
	for ctx.Err() == nil {
		d.join.mu.Lock()
		now := d.needed()
		d.join.mu.Unlock()
		if now == needed {
			return true
		}
		select {
		case <-ctx.Done():
		case <-d.changed:
		}
	}
	return false
}

// awaitDisuse returns when the policies have not needed the objects for a while, or ctx has ended.
func (d *demand) awaitDisuse(ctx context.Context) {
	for again := true; again && d.await(ctx, false); {
		lingering, cancel := context.WithTimeout(ctx, linger)
		again = d.await(lingering, true)
		cancel()
	}
}
