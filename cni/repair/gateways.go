package repair

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/reconcile"
)

// gateways is the target that removes the gateway addresses of Pod CIDRs that the node no longer has. The plugin adds
// these addresses with the first pod, and refuses pods of other Pod CIDRs while they exist. The kernel would also
// deliver packets to the bridge that are meant for the node that now has the Pod CIDR.
//
// The only key is the name of the bridge. The target considers only addresses that the plugin could
// have set, on a bridge that the plugin made. Addresses of the present Pod CIDRs are optional.
type gateways struct {
	opaque.Table[string, []netip.Prefix]
	bridge string

	mu      sync.Mutex
	present []netip.Prefix // last desired value
}

func newGateways(bridge string) *gateways {
	g := &gateways{bridge: bridge}
	g.Table = reconcile.NewTable("bridge addresses", gatewayStore{bridge}, reconcile.TableOptions[string, []netip.Prefix]{
		Phase: phase,
		Equal: func(desired, observed []netip.Prefix) bool { return len(without(observed, desired)) == 0 },
	})
	return g
}

// want sets the Pod CIDRs of the node.
func (g *gateways) want(podCIDRs []netip.Prefix, trigger func(...reconcile.Target)) {
	var present []netip.Prefix
	for _, cidr := range podCIDRs {
		present = append(present, netip.PrefixFrom(install.Subnet{Prefix: cidr}.FirstGateway(), cidr.Bits()))
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	if !slices.Equal(present, g.present) {
		// The plugin does not report its changes, so the engine's observation is outdated. Trigger
		// comes first: a comparison of the new desired state with the old observation would find no
		// difference.
		g.present = present
		trigger(g)
		g.Replace(map[string][]netip.Prefix{g.bridge: present})
		trigger(g) // a round may have taken the first trigger, and only a round that observes updates the conflist
	}
}

// gatewayStore reads and changes the addresses in the kernel.
type gatewayStore struct{ bridge string }

// Observe implements [reconcile.Store].
func (s gatewayStore) Observe(context.Context) (map[string][]netip.Prefix, error) {
	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()

	has, err := s.read(host)
	return map[string][]netip.Prefix{s.bridge: has}, err
}

// read returns the gateway addresses of the bridge, or nil if the plugin did not make the bridge.
func (s gatewayStore) read(host *netif.Namespace) ([]netip.Prefix, error) {
	if s.bridge == "" {
		return nil, nil
	}

	link, err := host.Link(s.bridge)
	if errors.Is(err, netif.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if link.Kind != "bridge" || !strings.HasPrefix(link.Alias, bridgeMark) {
		return nil, nil
	}

	has, err := host.Named(s.bridge).Addresses()
	if errors.Is(err, netif.ErrNotFound) {
		return nil, nil
	}

	// Only the first host address of a subnet counts as a gateway.
	return slices.DeleteFunc(has, func(p netip.Prefix) bool { return p.Addr() != p.Masked().Addr().Next() }), err
}

// Apply implements [reconcile.Store]: it removes the gateways of other Pod CIDRs and sets the
// present gateways. A concurrent ADD with the old conflist is then refused and does not restore the
// old gateways.
func (s gatewayStore) Apply(ctx context.Context, _ string, present []netip.Prefix, _ *[]netip.Prefix) error {
	host, release, err := lockHost(ctx)
	if err != nil {
		return err
	}
	defer release()

	has, err := s.read(host)
	if err != nil {
		return err
	}
	gone := without(has, present)
	if len(gone) == 0 {
		return nil
	}

	for _, gateway := range gone { // the kernel removes only the route that it made
		if err := host.Named(s.bridge).DeleteRoutes(netif.Route{Dst: gateway.Masked()}); err != nil {
			return err
		}
	}
	if err := host.Named(s.bridge).RevertAddresses(netif.AddressChange{Added: gone}); err != nil {
		return err
	}

	_, err = host.Named(s.bridge).SetGateways(present, false) // fails on a conflicting address
	return err
}

// Delete implements [reconcile.Store]. The key is always desired, and the plugin's Cleanup removes
// the bridge.
func (s gatewayStore) Delete(context.Context, string, []netip.Prefix) error { return nil }

// without returns the elements of all that are not in some.
func without(all, some []netip.Prefix) []netip.Prefix {
	return slices.DeleteFunc(slices.Clone(all), func(p netip.Prefix) bool { return slices.Contains(some, p) })
}

// among returns the elements of all that are in some.
func among(all, some []netip.Prefix) []netip.Prefix { return without(all, without(all, some)) }

// uncached returns a context whose reads ask the kernel instead of the shared snapshot, as reads before a write must.
func uncached(ctx context.Context) context.Context { return nl.WithView(ctx, nil) }

// lockHost opens the host's namespace and blocks the ADDs of the plugins until release.
func lockHost(ctx context.Context) (host *netif.Namespace, release func(), err error) {
	host, err = netif.Current()
	if err != nil {
		return nil, nil, err
	}

	unlock, err := host.Lock(ctx)
	if err != nil {
		host.Close()
		return nil, nil, err
	}
	return host, func() { unlock(); host.Close() }, nil
}
