package agent

import (
	"context"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

// reclaimLeases frees the leases of dead pods while a range is full. At other times it only waits.
func (a *agent) reclaimLeases(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-a.files.Filled():
			a.reclaimUntilFree(ctx)
		}
	}
}

// reclaimUntilFree returns when each range has a free IP. It polls, because no event shows that a lease is old enough.
func (a *agent) reclaimUntilFree(ctx context.Context) {
	const part = "leases"
	const firstPause, longestPause = 3 * time.Second, 30 * time.Second
	defer a.faults.Advise(part, nil)

	r := gc.Reclaimer{Settings: a.opts.gc, Files: a.opts.files, Log: a.log}
	for pause := firstPause; r.Needed(ctx); pause = min(2*pause, longestPause) {
		freed, err := r.Reclaim(ctx)
		if ctx.Err() != nil {
			return
		}

		a.faults.Advise(part, text.Findings(codes.GCFailed, a.opts.Network, err))
		if freed > 0 {
			a.refreshSoon()
		}
		if r.Confirming() {
			pause = firstPause
		}
		if !wait.Sleep(ctx, pause) {
			return
		}
	}
}
