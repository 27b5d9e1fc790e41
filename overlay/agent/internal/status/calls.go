package status

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	slowCall    = 30 * time.Second // until a warning
	stalledCall = time.Minute      // by then a plugin has given up, unless it has a longer timeout
	cancelTime  = time.Second      // for a hook to return after its deadline

	// restartAfter follows a stall. It leaves the liveness probe time to act before Kubernetes evicts any pod.
	restartAfter = time.Minute
)

// A Role says what waits for a call.
type Role int

// These are the roles.
const (
	ForRequest Role = iota // only one DEL, CHECK or reader
	ForNewPod              // an ADD
	ForRestore             // all plugins, because the agent serves them only after it has replayed the running pods
	ForAgent               // a part of the agent
	Endless                // nothing, until the agent stops
)

// A Hook is a function of a feature.
type Hook struct {
	Feature, Name string
	Role          Role
}

func (h Hook) String() string { return "the hook " + h.Name + " of the feature " + h.Feature }

// Calls has the running calls of hooks, so that the agent can name one that hangs. It is safe for concurrent use.
//
// A call that is only slow gets a warning. It has stalled if its caller has given up, and no other call of the hook has
// succeeded since it began. So neither a queue on a busy node counts, nor a hook that hangs for only one of many pods.
type Calls struct {
	Log     *slog.Logger
	Changed func() // is called when the findings may have changed

	mu      sync.Mutex
	running map[*Call]struct{}
	worked  map[Hook]time.Time // the end of the last successful call
}

// A Call is one call of a hook.
type Call struct {
	calls *Calls
	hook  Hook

	began, stallsAt time.Time
	timer           *time.Timer // nil for an endless call
	slow            bool        // it has been logged
}

// Begin records a call whose deadline, if any, is that of ctx. [Call.End] must follow.
func (c *Calls) Begin(ctx context.Context, hook Hook) *Call {
	now := time.Now()
	call := &Call{calls: c, hook: hook, began: now, stallsAt: now.Add(stalledCall)}
	if deadline, ok := ctx.Deadline(); ok && deadline.Add(cancelTime).After(call.stallsAt) {
		call.stallsAt = deadline.Add(cancelTime)
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.running == nil {
		c.running, c.worked = map[*Call]struct{}{}, map[Hook]time.Time{}
	}
	c.running[call] = struct{}{}
	if hook.Role != Endless {
		call.timer = time.AfterFunc(slowCall, call.report) //nolint:forbidigo // it ends with the call
	}
	return call
}

// report runs when the call becomes slow, and again when it may have stalled. It logs by itself, because the hook may
// hold up the reporter.
func (call *Call) report() {
	c := call.calls
	c.mu.Lock()
	_, running := c.running[call]
	first := running && !call.slow
	if first {
		call.slow = true
		call.timer.Reset(time.Until(call.stallsAt))
	}
	c.mu.Unlock()

	if first {
		c.Log.Warn("a hook has not returned", "feature", call.hook.Feature, "hook", call.hook.Name, "after", slowCall,
			"code", codes.HookStuck)
	}
	c.Changed()
}

// End records that the hook has returned.
func (call *Call) End(succeeded bool) {
	c := call.calls
	c.mu.Lock()
	delete(c.running, call)
	if call.timer != nil {
		call.timer.Stop()
	}

	wasSlow := call.slow
	endsStall := succeeded && c.hasStalled(call.hook)
	if succeeded {
		c.worked[call.hook] = time.Now()
	}
	c.mu.Unlock()

	if wasSlow {
		c.Log.Info("a slow hook has returned", "feature", call.hook.Feature, "hook", call.hook.Name,
			"after", time.Since(call.began).Round(time.Second))
	}
	if wasSlow || endsStall {
		c.Changed()
	}
}

// hasStalled reports whether any call of a hook has stalled. The caller holds c.mu.
func (c *Calls) hasStalled(hook Hook) bool {
	for call := range c.running {
		if call.slow && call.hook == hook && call.stalledFor(0) {
			return true
		}
	}
	return false
}

// stalledFor reports whether the call has been stalled for at least d. The caller holds the lock.
func (call *Call) stalledFor(d time.Duration) bool {
	return time.Since(call.stallsAt) >= d && !call.calls.worked[call.hook].After(call.began)
}

// hooks returns the hooks of the selected calls, sorted.
func (c *Calls) hooks(selected func(*Call) bool) []Hook {
	c.mu.Lock()
	defer c.mu.Unlock()

	found := map[Hook]struct{}{}
	for call := range c.running {
		if selected(call) {
			found[call.hook] = struct{}{}
		}
	}
	return slices.SortedFunc(maps.Keys(found), func(a, b Hook) int {
		return cmp.Or(cmp.Compare(a.Feature, b.Feature), cmp.Compare(a.Name, b.Name))
	})
}

// Running returns the hooks that have not returned.
func (c *Calls) Running() []Hook { return c.hooks(func(*Call) bool { return true }) }

// Slow returns a warning for each hook with a slow or stalled call.
func (c *Calls) Slow() reconcile.Findings {
	slow := c.hooks(func(call *Call) bool { return call.slow })
	return hookFindings(slow, fmt.Sprintf("%%v has been running for more than %v", slowCall))
}

// StopsPods returns a finding for each hook with a stalled call in one of the roles.
func (c *Calls) StopsPods(roles ...Role) reconcile.Findings {
	stalled := c.hooks(func(call *Call) bool { return slices.Contains(roles, call.hook.Role) && call.stalledFor(0) })
	return hookFindings(stalled, "pods cannot start, because %v does not return")
}

// StalledForOnePod reports whether a single ADD has stalled, so that the hook may still work for other pods.
func (c *Calls) StalledForOnePod() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	pods := 0
	for call := range c.running {
		if call.hook.Role == ForNewPod && call.stalledFor(0) {
			pods++
		}
	}
	return pods == 1
}

// Health fails if a restart would help. It would not for a call that the next agent repeats at its start.
func (c *Calls) Health() error {
	stalled := c.hooks(func(call *Call) bool {
		matters := call.hook.Role == ForNewPod || call.hook.Role == ForAgent
		return matters && call.stalledFor(restartAfter)
	})
	if len(stalled) == 0 {
		return nil
	}
	return hookFindings(stalled, "%v does not return")[0]
}

func hookFindings(hooks []Hook, format string) (found reconcile.Findings) {
	for _, h := range hooks {
		found = append(found, reconcile.Finding{
			Code: codes.HookStuck, Subject: h.Feature, Message: fmt.Sprintf(format, h),
			Fix: "save /debug/pprof/goroutine for the feature's author, and restart the agent",
		})
	}
	return found
}

const (
	stopWarning = 3 * time.Second // less than the chart's grace period, and more than the handlers of plugins get
	stopLimit   = 10 * time.Second
)

// AwaitStop waits until a stopping agent is done, but not for a hook that hangs.
func (c *Calls) AwaitStop(done <-chan struct{}) error {
	for began, pause := time.Now(), stopWarning; ; pause = stopLimit - stopWarning {
		select {
		case <-done:
			return nil
		case <-time.After(pause):
		}

		var errs []error
		for _, h := range c.Running() {
			c.Log.Warn("the agent cannot stop, because a hook has not returned", "feature", h.Feature, "hook", h.Name)
			errs = append(errs, fmt.Errorf("stop the agent: %v has not returned after %v", h, stopLimit))
		}
		if len(errs) > 0 && time.Since(began) >= stopLimit {
			return errors.Join(errs...)
		}
	}
}
