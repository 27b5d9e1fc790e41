package filter

import (
	"context"

	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// lookForConntrack records that the host tracks connections, once it has an entry. A rule that reads an entry would
// turn tracking on for the whole host, and without tracking no Service can redirect a packet.
func (f *Backend) lookForConntrack() {
	if f.hasConntrack.Load() || f.blocks.Load() == nil || !f.tunnel.known() {
		return
	}

	var found bool
	_ = hostnet.WithRoutes(f.netNS, func(r *hostnet.Routes) error { // the targets report a namespace that cannot be read
		found = r.HasConntrackEntries()
		return nil
	})
	if found {
		f.hasConntrack.Store(true)
		f.wantRules()
	}
}

// pollConntrack calls lookForConntrack until ctx ends.
func (f *Backend) pollConntrack(ctx context.Context) error {
	for !f.hasConntrack.Load() && wait.Tick(ctx, tick) {
		f.lookForConntrack()
	}

	<-ctx.Done()
	return nil
}
