package plugin

import (
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/ipam"
)

// keepingNetworksApart wraps an Open whose allocators may serve several networks from the same leases.
func keepingNetworksApart(open Open) Open {
	known := &attachments{turn: make(chan struct{}, 1), byNetwork: map[string]map[ipam.Owner]bool{}}
	return func(r *cni.Request[Config], sets []ipam.RangeSet) (ipam.Allocator, error) {
		a, err := open(r, sets)
		if err != nil {
			return nil, err
		}
		return ofNetwork{a, r.Network, known}, nil
	}
}

// ofNetwork is an allocator as one network sees it. Our stores record the network of each lease. For other stores and
// allocators, it adds the attachments that this process knows in other networks to the list of a GC.
type ofNetwork struct {
	ipam.Allocator
	network string
	known   *attachments
}

func (n ofNetwork) Allocate(ctx context.Context, o ipam.Owner, opts ipam.Options) ([]ipam.Lease, error) {
	if err := n.known.takeTurn(ctx); err != nil {
		return nil, err
	}
	n.known.add(n.network, o)
	n.known.endTurn()

	return n.Allocator.Allocate(ipam.WithNetwork(ctx, n.network), o, opts)
}

func (n ofNetwork) Leases(ctx context.Context, o ipam.Owner) ([]ipam.Lease, error) {
	return n.Allocator.Leases(ipam.WithNetwork(ctx, n.network), o)
}

func (n ofNetwork) Release(ctx context.Context, o ipam.Owner) error {
	n.known.remove(n.network, o)
	return n.Allocator.Release(ipam.WithNetwork(ctx, n.network), o)
}

func (n ofNetwork) Retain(ctx context.Context, valid []ipam.Owner) error {
	if err := n.known.takeTurn(ctx); err != nil {
		return err
	}
	defer n.known.endTurn()

	n.known.replace(n.network, valid)
	return n.Allocator.Retain(ipam.WithNetwork(ctx, n.network), slices.Concat(valid, n.known.outside(n.network)))
}

// attachments are those that a plugin has seen in an ADD or in the list of a GC.
type attachments struct {
	// turn is held during a GC. A runtime holds back only the ADDs of the same network, and the GC's list would miss one
	// that starts in another.
	turn chan struct{}

	mu        sync.Mutex
	byNetwork map[string]map[ipam.Owner]bool
}

func (a *attachments) takeTurn(ctx context.Context) error {
	select {
	case a.turn <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (a *attachments) endTurn() { <-a.turn }

func (a *attachments) add(network string, o ipam.Owner) {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.byNetwork[network] == nil {
		a.byNetwork[network] = map[ipam.Owner]bool{}
	}
	a.byNetwork[network][o] = true
}

func (a *attachments) remove(network string, o ipam.Owner) {
	a.mu.Lock()
	defer a.mu.Unlock()

	delete(a.byNetwork[network], o)
	if len(a.byNetwork[network]) == 0 {
		delete(a.byNetwork, network)
	}
}

func (a *attachments) replace(network string, valid []ipam.Owner) {
	a.mu.Lock()
	delete(a.byNetwork, network)
	a.mu.Unlock()

	for _, o := range valid {
		a.add(network, o)
	}
}

// outside returns the attachments of the other networks.
func (a *attachments) outside(network string) (all []ipam.Owner) {
	a.mu.Lock()
	defer a.mu.Unlock()

	for name, owners := range a.byNetwork {
		if name != network {
			all = slices.AppendSeq(all, maps.Keys(owners))
		}
	}
	return all
}
