package gc

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/reconcile"
)

// A Sweeper repeats GC or CHECK while the agent runs, and counts the results. It is safe for concurrent use.
type Sweeper struct {
	Name    string        // gc or check
	Every   time.Duration // 0: never
	Counted string        // what the metric counts, for its help text
	Results []string

	code     string          // of its findings
	level    reconcile.Level // of its findings
	settings Settings
	do       visit
	mu       sync.Mutex
	counts   map[string]int // by result
}

// Collector returns the sweeper that deletes stale attachments.
func (s Settings) Collector() *Sweeper {
	return &Sweeper{
		Name: "gc", Every: s.Every, Counted: "Attachments that the runtime did not list",
		Results: []string{resultDeleted, resultKept, resultSkipped, resultFailed},
		code:    codes.GCFailed, level: reconcile.Advisory, settings: s, do: s.collect, counts: map[string]int{},
	}
}

// Checker returns the sweeper that runs CHECK.
func (s Settings) Checker() *Sweeper {
	return &Sweeper{
		Name: "check", Every: s.CheckEvery, Counted: "CHECKs of running pods",
		Results: []string{resultPassed, resultBroken, resultSkipped, resultFailed},
		code:    codes.PodCheckFailed, level: reconcile.Warning, settings: s, do: s.checkPods, counts: map[string]int{},
	}
}

// Run sweeps at each interval until ctx ends, and reports the findings of the last sweep.
func (s *Sweeper) Run(ctx context.Context, reporter *status.Reporter, faults *status.Faults, log *slog.Logger) {
	for wait.Sleep(ctx, s.Every) {
		if last, _ := reporter.Last(); !last.Ready { // conflist or plugins may be missing
			continue
		}

		found := s.sweepAll(ctx, log)
		if ctx.Err() == nil {
			faults.Warn(s.Name, found)
		}
	}
}

// sweepAll visits all networks once, and returns the outcomes that need attention.
func (s *Sweeper) sweepAll(ctx context.Context, log *slog.Logger) (found reconcile.Findings) {
	all := s.settings.sweep(ctx, s.do)

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range all {
		s.counts[r.result]++
		switch r.result {
		case resultDeleted:
			log.Info("stale attachment deleted", "network", r.network, "attachment", r.text)
		case resultKept, resultBroken, resultFailed:
			message := fmt.Sprintf("%s of %v", strings.ToUpper(s.Name), r)
			found = append(found, reconcile.Finding{Level: s.level, Code: s.code, Subject: r.network, Message: message})
		}
	}
	return found
}

// Count returns how often a result has occurred.
func (s *Sweeper) Count(result string) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.counts[result]
}
