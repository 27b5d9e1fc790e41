package filter

import (
	"cmp"
	"context"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/wait"
)

// maxClientRanges limits the ranges of [Config].Clients in each family, which tenants can multiply with a policy.
// The clients beyond it are not translated.
const maxClientRanges = 200

// translatedTo returns the Pod CIDRs whose tunnel addresses we SNAT non-pod sources to.
func (f *Backend) translatedTo() []netip.Prefix {
	if self := f.self.Load(); self != nil && f.translates {
		return self.PodCIDRs
	}
	return nil
}

// clients returns the routed clients that may be SNATed to a tunnel address, sorted. It is nil while they are unknown.
func (f *Backend) clients() (all []nft.Range) {
	if f.clientsOf != nil {
		return *cmp.Or(f.limitedClients.Load(), &all)
	}

	for _, own := range f.translatedTo() {
		all = append(all, nft.RangeOf(netip.PrefixFrom(own.Addr(), 0)))
	}
	return nft.Merge(all)
}

// askClients calls [Config].Clients for each family and merges the ranges. It returns nil if any result is empty.
func (f *Backend) askClients() (all []nft.Range) {
	for _, own := range f.translatedTo() {
		answer := f.clientsOf(own.Addr())
		if len(answer) == 0 {
			return nil
		}
		for _, ends := range answer[:min(len(answer), maxClientRanges)] {
			all = append(all, nft.Range{First: ends[0], Last: ends[1]})
		}
	}
	return nft.Merge(all)
}

// pollClients follows [Config].Clients until ctx ends.
func (f *Backend) pollClients(ctx context.Context) error {
	for wait.Tick(ctx, tick/5) { // together with the poll of nftables
		if latest := f.askClients(); !slices.Equal(latest, f.clients()) {
			f.limitedClients.Store(&latest)
			f.wantRules()
			f.flows.schedule() // the kernel may have these ranges already, from an agent that stopped before its purge
		}
	}
	return nil
}
