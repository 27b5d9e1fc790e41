package pair

import (
	"context"
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/wait"
)

const (
	// maxOffers is the number of times that the IPAM plugin may offer one address in use. With several range sets,
	// the free address of one set may first come together with a used address of another.
	maxOffers = 3

	// maxAttempts ends the search in a large range that is in use as a whole. A bridge has at most 1024 ports.
	maxAttempts = 4096
)

// Allocate runs the IPAM plugin, if configured, and sets the layout. The leases are certain to be on disk only after
// [Attachment.Prepare].
//
// The leases do not list the containers of a former network, and may have been lost. So Allocate releases an address
// that is in use and asks again: IPAM plugins that allocate round robin then offer the next one.
func (a *Attachment) Allocate(ctx context.Context) (err error) {
	if a.delegate == nil {
		a.Layout, err = a.buildLayout(nil)
		return err
	}

	holderOf, err := a.Node.Holders(netif.Reach{Bridge: a.Bridge, VLAN: a.VLAN, Routed: a.Gateway})
	if err != nil {
		return fmt.Errorf("look for addresses in use: %w", err)
	}

	offers := map[netip.Addr]int{}
	for attempt := 1; ; attempt++ {
		allocated, err := a.delegate.Add(wait.WithDeferred(ctx, &a.leaseSyncs))
		if err != nil {
			return err
		}
		if a.Layout, err = a.buildLayout(allocated); err != nil {
			return err
		}

		addr, holder, err := a.firstInUse(holderOf)
		if err != nil || !addr.IsValid() {
			return err
		}

		offers[addr]++
		if offers[addr] == maxOffers || attempt == maxAttempts {
			return fmt.Errorf("%w, through the node's %s, and the IPAM plugin does not offer a free one; "+
				"delete that container, or widen the range",
				&netif.AddressInUse{Link: a.Owner.IfName, Address: addr}, holder.Name)
		}

		a.Log.Warn("skipping an address that is in use without a lease", "address", addr, "interface", holder.Name)
		if err := a.delegate.Del(ctx); err != nil {
			return err
		}
	}
}

// firstInUse returns an address of the layout that is in use, and the node's interface to its user;
// otherwise the zero Addr.
func (a *Attachment) firstInUse(holderOf func(netip.Addr) (netif.Link, error)) (netip.Addr, netif.Link, error) {
	for _, addr := range Hosts(a.Layout.Addresses()) {
		holder, err := holderOf(addr)
		if err != nil {
			return netip.Addr{}, netif.Link{}, fmt.Errorf("check whether %s is in use: %w", addr, err)
		}
		if holder.Index != 0 && holder.Name != a.HostName() { // Plug replaces the attachment's own leftover
			return addr, holder, nil
		}
	}
	return netip.Addr{}, netif.Link{}, nil
}
