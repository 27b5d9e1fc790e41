package kube

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
)

const (
	linger   = 5 * time.Minute  // for an unwanted watch to stay, so that a returning policy or pod needs no new list
	handover = 30 * time.Second // for a watch to catch up after its list, before it replaces another
	transit  = time.Second      // for a relabeled pod to arrive in another watch

	reviewPause = 2 * time.Second        // between two checks of the Pod CIDRs
	startPause  = 100 * time.Millisecond // the same, while waiting for this node's Pod CIDRs
)

// These name the objects in messages.
const (
	otherPods = "pods of other nodes"
	peerNodes = "nodes as peers"
)

// A watch is an on-demand watch of Pods or Nodes, which runs only while policies need it. Its fields need join.mu.
type watch struct {
	scope
	join *join
	stop context.CancelFunc

	pods          map[key]*entry
	listedAt      time.Time // when the first list arrived; zero until then
	unwantedSince time.Time // zero while the watch is wanted
	failure       kubewatch.Failure
}

func (s scope) name() string {
	if s.nodes {
		return peerNodes
	}
	return otherPods
}

func (w *watch) isListed() bool { return !w.listedAt.IsZero() }

func (w *watch) isExpired() bool {
	return !w.unwantedSince.IsZero() && time.Since(w.unwantedSince) >= linger
}

// serves reports whether all objects of a scope have been listed by a watch for which meets is true.
func (j *join) serves(s scope, meets func(*watch) bool) bool {
	return slices.ContainsFunc(s.supersets(), func(whole scope) bool {
		w := j.watches[whole]
		return w != nil && w.isListed() && meets(w)
	})
}

func (j *join) listed(s scope) bool { return j.serves(s, (*watch).isListed) }

// lacks reports whether a list or the Pod CIDRs that a demand needs are still missing.
func (j *join) lacks(d demand) bool {
	for s := range d.scopes {
		if !j.listed(s) {
			return true
		}
	}
	return d.usesCIDRs && j.coverage == undecided
}

// hasForbiddenList reports whether the API server forbids a watch's first list.
func (j *join) hasForbiddenList() bool {
	for _, w := range j.watches {
		if !w.isListed() && w.failure.Cause == codes.APIForbidden {
			return true
		}
	}
	return false
}

// These are the arguments of [join.failure].
const nodeWatch, podWatches = true, false

// failure returns a failure of the Node watch if nodes is set, or else of the Pod watches. Among several, it picks the
// greatest cause, so that the result does not depend on map order.
func (j *join) failure(nodes bool) (f kubewatch.Failure) {
	for _, w := range j.watches {
		if w.nodes == nodes && w.failure.Cause > f.Cause {
			f = w.failure
		}
	}
	return f
}

func (j *join) wakeAfter(d time.Duration) time.Time { return j.wakeAt(time.Now().Add(d)) }

// wakeAt makes keepWatches run at a deadline, and returns it.
func (j *join) wakeAt(deadline time.Time) time.Time {
	j.deadlines = append(j.deadlines, deadline)
	wait.Notify(j.changed)
	return deadline
}

// keepWatches starts and stops the on-demand watches, until ctx ends.
func (j *join) keepWatches(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()

	var swept time.Time
	for ctx.Err() == nil {
		pause := wait.UntilTick(reviewPause)
		j.change(func() {
			j.refreshCIDRs()
			j.recheckUnverified()
			if time.Since(swept) >= reviewPause { // not on every round, because each moving pod wakes this loop
				j.peers.forgetDepartures(linger)
				swept = time.Now()
			}

			if j.coverage == undecided && j.demand.usesCIDRs {
				pause = startPause
			}

			j.deadlines = slices.DeleteFunc(j.deadlines, func(at time.Time) bool { return time.Until(at) <= 0 })
			for _, at := range j.deadlines {
				pause = min(pause, time.Until(at))
			}
			j.peers.dropOverdue() // after pruning the deadlines, so that none expires unnoticed in between
			j.demandStale = j.demandStale || j.hasOverdueSubject() || j.findCoverage() != j.coverage

			wanted := j.wantedScopes()
			j.reportAllPods()
			j.endWatches(ctx, wanted)
			for s := range wanted {
				if j.watches[s] == nil && !j.serves(s, func(w *watch) bool { return !w.isExpired() }) {
					j.startWatch(ctx, s, &running)
				}
			}
		})

		select {
		case <-ctx.Done():
		case <-j.changed:
		case <-time.After(pause):
		}
	}
}

// wantedScopes returns the scopes that should have a watch. It also updates j.crowded.
func (j *join) wantedScopes() map[scope]bool {
	// The limit has hysteresis, because each switch to the watch of all Pods costs a full list.
	limit := maxWatches
	if j.crowded {
		limit = maxWatches * 3 / 4
	}

	scopes, cost := j.demand.fewestScopes(limit)
	j.crowded = cost > limit
	if !j.crowded && !scopes[scope{}] {
		return scopes
	}

	// Listing all Pods takes long, so filtered watches serve new pods and policies in the meantime.
	wanted := map[scope]bool{{}: true}
	keepFiltered := j.started && !j.listed(scope{}) && cost <= 2*maxWatches
	for s := range scopes {
		if keepFiltered || s.nodes {
			wanted[s] = true
		}
	}
	return wanted
}

// reportAllPods tells OnAllPods why all Pods are needed, if that has changed.
func (j *join) reportAllPods() {
	reason := j.demand.whyAll
	if reason == "" && j.crowded {
		reason = fmt.Sprintf("the policies of this node's pods need too many watches; the limit is %d", maxWatches)
	}

	if on := j.run.opts.OnAllPods; on != nil && reason != j.reportedReason {
		j.reportedReason = reason
		on(reason)
	}
}

func (j *join) startWatch(ctx context.Context, s scope, running *sync.WaitGroup) {
	w := &watch{scope: s, join: j}
	w.log(ctx, "a policy needs further objects; watching them")
	ctx, w.stop = context.WithCancel(ctx)
	j.watches[s] = w

	run := w.watchPods
	if s.nodes {
		run = w.watchNodes
	}
	running.Go(func() {
		retryStart(ctx, run, func(f kubewatch.Failure) { w.deliver(func() bool { return false }, f) })
	})
}

// endWatches stops the watches that have been unwanted for long enough. If short-lived pods leave many of them behind,
// the oldest stop early.
func (j *join) endWatches(ctx context.Context, wanted map[scope]bool) {
	var unwanted []*watch
	for s, w := range j.watches {
		if wanted[s] {
			w.unwantedSince = time.Time{}
			continue
		}
		if w.unwantedSince.IsZero() {
			w.unwantedSince = time.Now()
			j.wakeAfter(linger)
		}
		unwanted = append(unwanted, w)
	}

	slices.SortFunc(unwanted, func(a, b *watch) int { return a.unwantedSince.Compare(b.unwantedSince) })
	for _, w := range unwanted {
		surplus := len(j.watches) > 2*maxWatches && w.isFiltered()
		inUse := len(j.hold.changes) > 0 && w.isListed() // the rules in force may be older than the demand
		if (w.isExpired() || surplus) && !inUse && w.isReplaced() {
			w.log(ctx, "the policies no longer need these objects; stopped watching them")
			w.end()
		}
	}
}

func (s scope) isFiltered() bool { return s.namespace != "" || s.labels != "" }

// isReplaced reports whether other watches have taken over what the demand needs from w.
func (w *watch) isReplaced() bool {
	successor := func(other *watch) bool {
		return other != w && other.failure.Err == nil && time.Since(other.listedAt) >= handover
	}
	for s := range w.join.demand.scopes {
		if w.isListed() && slices.Contains(s.supersets(), w.scope) && !w.join.serves(s, successor) {
			return false
		}
	}
	return true
}

// end stops the watch, and deletes its objects from the sink unless another watch has them.
func (w *watch) end() {
	w.stop()
	delete(w.join.watches, w.scope)
	w.join.demandStale = true
	if w.nodes {
		w.join.sink.Nodes.Replace(nil)
	}
	w.join.peers.update(slices.Collect(maps.Keys(w.pods)))
}

func (w *watch) log(ctx context.Context, message string) {
	level := slog.LevelInfo
	if w.isFiltered() {
		level = slog.LevelDebug
	}
	w.join.run.opts.Log.Log(ctx, level, message, "objects", w.name(), "namespace", w.namespace, "labels", w.labels)
}

// deliver records the state of the watch and calls drain, which empties its queue and reports whether that held a list.
func (w *watch) deliver(drain func() bool, failure kubewatch.Failure) {
	if failure.Err != nil {
		failure.Err = fmt.Errorf("%s: %w", w.name(), failure.Err)
	}

	w.join.change(func() {
		if w.join.watches[w.scope] != w { // it has ended
			return
		}

		w.failure = failure
		listed := drain()
		if w.isListed() {
			return
		}

		w.join.demandStale = true // pods may be waiting for the outcome
		if listed {
			w.listedAt = time.Now()
		}
	})
}

// retryStart retries a watch that fails to start. That is worth it, because the files of the client configuration were
// readable earlier.
func retryStart(ctx context.Context, watch func(context.Context) error, report func(kubewatch.Failure)) {
	for err := watch(ctx); err != nil; err = watch(ctx) {
		report(kubewatch.Failure{Err: fmt.Errorf("start a watch: %w; %s", err, kubewatch.Again), Cause: err.Error()})
		if !wait.Sleep(ctx, kubewatch.Late) {
			return
		}
	}
}
