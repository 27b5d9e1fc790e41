package wait

import (
	"context"
	"sync"
	"time"
)

// An Outage lets all clients of one server wait for it together, so that the server gets one probe at a time, and the
// first success releases them all.
type Outage struct {
	turn  chan struct{} // of capacity 1; held by the client that probes, and guards the next two fields
	pause time.Duration // after the last probe
	next  time.Time     // of the next probe

	mu                  sync.Mutex
	over                chan struct{} // closed and replaced when a probe succeeds
	failedAt, downUntil time.Time     // the last failed probe, and the end of the pause after it
}

type outagesKey struct{}

// WithOutages returns a context whose users share an [Outage] for each server, unless ctx is one already.
func WithOutages(ctx context.Context) context.Context {
	if ctx.Value(outagesKey{}) != nil {
		return ctx
	}
	return context.WithValue(ctx, outagesKey{}, new(sync.Map))
}

// OutageOf returns the Outage for a server, or nil if ctx is not from [WithOutages].
func OutageOf(ctx context.Context, server string) *Outage {
	all, ok := ctx.Value(outagesKey{}).(*sync.Map)
	if !ok {
		return nil
	}

	o, _ := all.LoadOrStore(server, &Outage{turn: make(chan struct{}, 1), over: make(chan struct{})})
	return o.(*Outage)
}

// A Probe asks the server once. It returns 0 on success, or else the pause before the next probe, and gets the result
// of the previous one.
type Probe func(last time.Duration) time.Duration

// Wait returns when any client's probe has succeeded, or ctx has ended. The clients take turns, so one whose own probe
// always fails does not keep the others waiting. The result is the time of the last failed probe.
func (o *Outage) Wait(ctx context.Context, probe Probe) time.Time {
	over, _ := o.state()
	for {
		select {
		case <-ctx.Done():
		case <-over:
		case o.turn <- struct{}{}:
			if current, _ := o.state(); current == over {
				o.try(ctx, probe)
			}
			<-o.turn
		}

		if current, failedAt := o.state(); current != over || ctx.Err() != nil {
			return failedAt
		}
	}
}

// DownSince reports whether the server was down at or after t. It counts as down from a failed probe until the next
// one is due, because a client may join the outage between them.
func (o *Outage) DownSince(t time.Time) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.downUntil.After(t)
}

func (o *Outage) state() (over chan struct{}, failedAt time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.over, o.failedAt
}

// try sends the next probe when it is due.
func (o *Outage) try(ctx context.Context, probe Probe) {
	if !Sleep(ctx, time.Until(o.next)) {
		return
	}

	pause := probe(o.pause)
	if ctx.Err() != nil { // the result says nothing about the server
		return
	}
	o.pause, o.next = pause, time.Now().Add(pause)

	o.mu.Lock()
	defer o.mu.Unlock()
	if pause > 0 {
		o.failedAt, o.downUntil = time.Now(), o.next
		return
	}

	close(o.over)
	o.over = make(chan struct{})
}
