package status

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

// Faults has the current errors of the agent's parts by subject. The zero value is ready for concurrent use.
type Faults struct {
	mu    sync.Mutex
	lines map[string][]string
}

// Set records the error of a subject, or nil, and reports whether its text has changed.
func (f *Faults) Set(subject string, err error) (changed bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.lines == nil {
		f.lines = map[string][]string{}
	}
	before := f.lines[subject]
	f.lines[subject] = text.Causes(err)
	return !slices.Equal(before, f.lines[subject])
}

// Of returns the errors of a subject.
func (f *Faults) Of(subject string) []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.lines[subject]
}

// Lines returns a line for each error, in the order of the subjects.
func (f *Faults) Lines() (lines []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, subject := range slices.Sorted(maps.Keys(f.lines)) {
		lines = append(lines, f.lines[subject]...)
	}
	return lines
}

// The pod network matters more than any optional part of the agent, and a restart does not give a host what it lacks.
// So these parts are retried, with pauses that double.
const (
	firstRetry = 250 * time.Millisecond
	settleTime = 2 * time.Second // a part that has run for so long counts as working

	SlowRetry  = time.Minute     // the longest pause for a part whose start may list objects of the API
	QuickRetry = 5 * time.Second // for a part that needs only this host
)

// Retry runs a part again after each error, until it returns nil or ctx ends. It passes each error to warn,
// and nil when the part works.
func Retry(ctx context.Context, name string, longest time.Duration, warn func(error), run func(context.Context) error) {
	for wait := firstRetry; ; wait = min(2*wait, longest) {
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
		warn(fmt.Errorf("%s: %s; the agent tries again", name, strings.Join(text.Causes(err), "; ")))
		if !host.Pause(ctx, wait) {
			return
		}
	}
}
