package status

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// Faults has the current findings of the agent's parts by key. The zero value is ready for concurrent use.
type Faults struct {
	// Changed asks the agent to collect all findings again. [Faults.Warn] and [Faults.Advise] need it.
	Changed func()

	mu    sync.Mutex
	found map[string]reconcile.Findings
}

// Set records the findings of a key, and reports whether they have changed.
func (f *Faults) Set(key string, found reconcile.Findings) (changed bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.found == nil {
		f.found = map[string]reconcile.Findings{}
	}
	changed = !slices.Equal(found, f.found[key])
	f.found[key] = found
	return changed
}

// Warn records the findings of a key, and calls Changed if they have changed.
func (f *Faults) Warn(key string, found reconcile.Findings) {
	if f.Set(key, found) {
		f.Changed()
	}
}

// Advise is Warn for faults that cost no traffic.
func (f *Faults) Advise(key string, found reconcile.Findings) {
	f.Warn(key, WithLevel(reconcile.Advisory, found...))
}

// Of returns the findings of a key.
func (f *Faults) Of(key string) reconcile.Findings {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.found[key]
}

// All returns all findings, in the order of the keys.
func (f *Faults) All() (all reconcile.Findings) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, key := range slices.Sorted(maps.Keys(f.found)) {
		all = append(all, f.found[key]...)
	}
	return all
}

// A Poll notices changes of findings that are cheap to compute, but have no event of their own. A feature calls
// Findings from its hook of that name, and Check from OnStatus. The agent never runs the two at once.
type Poll struct {
	Read    func() reconcile.Findings
	Changed func()

	reported reconcile.Findings
}

// Findings returns the current findings.
func (p *Poll) Findings() reconcile.Findings {
	p.reported = p.Read()
	return p.reported
}

// Check calls Changed once for each change. It does not wait for a call of Findings, because a program may have
// replaced that hook, and each refresh causes another Check.
func (p *Poll) Check() {
	before := p.reported
	if !slices.Equal(p.Findings(), before) {
		p.Changed()
	}
}

// The pod network matters more than any optional part of the agent, and a restart does not give a host what it lacks.
// So these parts are retried, with exponential backoff.
const (
	firstRetry = 250 * time.Millisecond
	settleTime = 2 * time.Second // a part that has run this long counts as working

	SlowRetry  = time.Minute     // the longest pause for a part that may list API objects when it starts
	QuickRetry = 5 * time.Second // for a part that needs only this host
)

// Retry runs a part again after each error, until it returns nil or ctx ends. It passes each error to warn,
// and nil when the part works.
func Retry(ctx context.Context, name string, longest time.Duration, warn func(error), run func(context.Context) error) {
	for pause := firstRetry; ; pause = min(2*pause, longest) {
		ended := make(chan error, 1)
		go func() { ended <- run(ctx) }()

		var err error
		select {
		case err = <-ended:
		case <-time.After(settleTime):
			warn(nil)
			err = <-ended
		}

		switch {
		case ctx.Err() != nil:
			return
		case err == nil:
			warn(nil)
			return
		}

		causes := text.Findings(codes.PartFailed, name, err)
		warn(reconcile.Finding{
			Code: causes[0].Code, Subject: causes[0].Subject,
			Message: name + ": " + text.Join(causes), Fix: "the agent will retry",
		})
		if !wait.Sleep(ctx, pause) {
			return
		}
	}
}
