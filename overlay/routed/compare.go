package routed

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// contradicted implements [overlay.Description].Contradicted, for the author's state as well as the backend's.
func (b *backend) contradicted(ctx context.Context, t overlay.Topology) ([]string, error) {
	names, err := b.compare(ctx, t)
	if err != nil || b.config.Description.Contradicted == nil {
		return names, err
	}

	more, err := b.config.Description.Contradicted(ctx, t)
	return append(names, more...), err
}

// compare returns the nodes for which the device, its entries or the routes have other values.
func (b *backend) compare(ctx context.Context, t overlay.Topology) (names []string, _ error) {
	has, err := b.observe(ctx)
	if err != nil {
		return nil, fmt.Errorf("compare %s: %w", b.Name(), err)
	}

	if t.Self == nil {
		return nil, nil
	}
	if b.contradictsSelf(has, *t.Self) {
		return []string{t.Self.Name}, nil
	}

	here := b.config.localFor(*t.Self)
	for i, p := range t.Peers {
		if has.contradicts(here.desiredState(t.Peers[i : i+1])) {
			names = append(names, p.Name)
		}
	}
	return names, nil
}

// kernelState is the state that an earlier process has left in the kernel.
type kernelState struct {
	devices   map[string]string
	addresses map[netip.Prefix]hostnet.Address
	neighbors map[hostnet.IP]hostnet.Neighbor
	fdb       map[hostnet.FDBKey]hostnet.FDBEntry
	routes    map[netip.Prefix]route
}

func (b *backend) observe(ctx context.Context) (kernelState, error) {
	s, errs := kernelState{}, make([]error, 5)
	s.devices, errs[0] = b.deviceStore().Observe(ctx)
	s.addresses, errs[1] = b.entries().Addresses().Observe(ctx)
	s.neighbors, errs[2] = b.entries().Neighbors().Observe(ctx)
	s.fdb, errs[3] = b.entries().FDB().Observe(ctx)
	s.routes, errs[4] = b.routeStore().Observe(ctx)

	isPartial := func(err error) bool { return errors.Is(err, reconcile.ErrPartial) }
	return s, errors.Join(slices.DeleteFunc(errs, isPartial)...)
}

// contradictsSelf reports whether the device was made with other settings, or for another Pod CIDR.
func (b *backend) contradictsSelf(has kernelState, self overlay.Peer) bool {
	device, there := has.devices[b.config.Description.Device]
	if !there {
		return false
	}

	wanted := hostnet.WantedAddresses(self)
	for a := range has.addresses {
		if _, ok := wanted[a]; !ok && a.IsSingleIP() {
			return true
		}
	}

	link := b.config.Device(self)
	return link != nil && !strings.HasPrefix(device, b.alias(link))
}

// contradicts reports whether writing a peer's entries would redirect packets. That includes taking over part of a
// larger Pod CIDR.
func (s kernelState) contradicts(want *desired) bool {
	for cidr := range want.routes {
		for bits := range cidr.Bits() {
			if _, there := s.routes[netip.PrefixFrom(cidr.Addr(), bits).Masked()]; there {
				return true
			}
		}
	}

	return differ(want.routes, s.routes) || differ(want.neighbors, s.neighbors) || differ(want.fdb, s.fdb)
}

// differ reports whether both maps have a key with different values.
func differ[K, V comparable](want, has map[K]V) bool {
	for key, w := range want {
		if h, there := has[key]; there && h != w {
			return true
		}
	}
	return false
}
