package nodeagent

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// The pod network matters more than any optional part of the agent, and a restart does not give a host what it lacks.
const (
	firstRetry   = 250 * time.Millisecond
	longestRetry = time.Minute     // for a part whose start may list objects of the API
	quickRetry   = 5 * time.Second // the longest pause for a part that needs only this host
	settleTime   = 2 * time.Second // a part that has run for so long counts as working
)

// persist runs an optional part again after each error, until it returns nil or ctx ends. Meanwhile the error is a warning.
func (a *agent) persist(ctx context.Context, name string, longest time.Duration, run func(context.Context) error) error {
	for wait := firstRetry; ; wait = min(2*wait, longest) {
		ended := make(chan error, 1)
		go func() { ended <- run(ctx) }()
		var err error
		select {
		case err = <-ended:
		case <-time.After(settleTime):
			a.setStalled(name, nil)
			err = <-ended
		}
		if ctx.Err() != nil {
			return nil
		}
		a.setStalled(name, err)
		if err == nil || !pause(ctx, wait) {
			return nil
		}
	}
}

// setStalled records and publishes why a part does not run, or nil.
func (a *agent) setStalled(name string, err error) {
	var changed bool
	if err == nil {
		_, changed = a.stalled.LoadAndDelete(name)
	} else {
		text := fmt.Sprintf("%s: %s; the agent tries again", name, strings.Join(causes(err), "; "))
		before, _ := a.stalled.Swap(name, text)
		changed = before != text
	}
	if changed {
		a.refresh()
	}
}

func (a *agent) stalledWarnings() []string {
	found := map[string]bool{}
	for _, text := range a.stalled.Range {
		found[text.(string)] = true
	}
	return slices.Sorted(maps.Keys(found))
}
