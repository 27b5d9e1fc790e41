package filter

import (
	"context"
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// ExpireObstacles makes the next call of Obstacles read the firewall again.
func (f *Backend) ExpireObstacles() { f.inspector.Expire() }

// WriteClients changes only the clients of a stopped backend, and reports when that makes a removal of flows due.
func (f *Backend) WriteClients(ctx context.Context, clients ...netip.Prefix) (atOnce, afterRest bool, err error) {
	f.flows.takePurge(true)
	have, want := f.layout(), f.layout()
	want.clients = nil
	for _, p := range clients {
		want.clients = append(want.clients, nft.RangeOf(p))
	}
	err = rules{f}.Apply(ctx, "", want, &have)
	_, atOnce = f.flows.takePurge(false)
	_, afterRest = f.flows.takePurge(true)
	return atOnce, afterRest, err
}

// RemovalPending reports whether a removal of flows has yet to start.
func (f *Backend) RemovalPending() bool {
	f.flows.mu.Lock()
	defer f.flows.mu.Unlock()
	return !f.flows.inForce || f.flows.pending
}

// OpenedChains describes the chains whose drop policy our rules override.
func (f *Backend) OpenedChains() (chains []string) {
	for _, o := range f.forwarding.Openings() {
		chains = append(chains, o.Chain)
	}
	return chains
}
