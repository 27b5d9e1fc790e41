package vxlan

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// contradicted implements [overlay.Description].Contradicted.
func (b *Backend) contradicted(ctx context.Context, t overlay.Topology) (names []string, _ error) {
	has, err := b.observe(ctx)
	if err != nil {
		return nil, fmt.Errorf("compare vxlan: %w", err)
	}
	if t.Self == nil {
		return nil, nil
	}

	want, _ := desiredState(b.config, *t.Self, t.Peers) // SetTopology reports invalid peers
	if has.contradictsSelf(want, b.config.Device) {
		return []string{t.Self.Name}, nil
	}
	if d := has.devices[b.config.Device]; d.Port != b.config.Port || d.VNI != b.config.VNI {
		return nil, nil // a new device needs all peers
	}

	for _, p := range t.Peers {
		if has.contradicts(want, p) {
			names = append(names, p.Name)
		}
	}
	return names, nil
}

// kernelState is the state that an earlier process has left in the kernel.
type kernelState struct {
	devices   map[string]device
	addresses map[netip.Prefix]hostnet.Address
	neighbors map[ip]neighbor
	fdb       map[fdbKey]fdbEntry
	routes    map[routeKey]route
	lengths   map[int]bool // the routes' prefix lengths
}

func (b *Backend) observe(ctx context.Context) (kernelState, error) {
	s, errs := kernelState{lengths: map[int]bool{}}, make([]error, 5)
	s.devices, errs[0] = deviceStore(b.kernel).Observe(ctx)
	s.addresses, errs[1] = b.kernel.entries().Addresses().Observe(ctx)
	s.neighbors, errs[2] = b.kernel.entries().Neighbors().Observe(ctx)
	s.fdb, errs[3] = b.kernel.entries().FDB().Observe(ctx)
	s.routes, errs[4] = routeStore(b.kernel).Observe(ctx)

	maps.DeleteFunc(s.routes, func(_ routeKey, r route) bool { return r.Blackhole }) // these belong to no node
	for key := range s.routes {
		s.lengths[int(key.Bits)] = true
	}

	isPartial := func(err error) bool { return errors.Is(err, reconcile.ErrPartial) }
	return s, errors.Join(slices.DeleteFunc(errs, isPartial)...)
}

// contradictsSelf reports whether the device was made for another UID, address or Pod CIDR.
func (s kernelState) contradictsSelf(want desired, name string) bool {
	for a := range s.addresses {
		if _, wanted := want.addresses[a]; !wanted && a.IsSingleIP() {
			return true
		}
	}
	return differs(want.devices, s.devices, name, func(a, b device) bool { return a.MAC == b.MAC && a.Local == b.Local })
}

// contradicts reports whether the entries of a peer would redirect packets.
func (s kernelState) contradicts(want desired, p overlay.Peer) bool {
	return differs(want.fdb, s.fdb, fdbKey{MAC: p.MAC}, equal) ||
		slices.ContainsFunc(p.PodCIDRs, func(cidr netip.Prefix) bool {
			return differs(want.neighbors, s.neighbors, ipOf(cidr.Addr()), equal) ||
				differs(want.routes, s.routes, keyFor(cidr), sameRoute) || s.covers(cidr)
		})
}

// sameRoute compares two routes. It accepts a lower observed MTU, which may come from the path to the peer.
func sameRoute(desired, observed route) bool {
	observed.PathMTU = observed.MTU
	return desired.equal(observed)
}

// covers reports whether a route to a larger Pod CIDR contains cidr.
func (s kernelState) covers(cidr netip.Prefix) bool {
	for bits := range s.lengths {
		if bits >= cidr.Bits() {
			continue
		}
		if _, there := s.routes[keyFor(netip.PrefixFrom(cidr.Addr(), bits).Masked())]; there {
			return true
		}
	}
	return false
}

// differs reports whether both maps have the key, with different values.
func differs[K comparable, V any](want, has map[K]V, key K, equal func(desired, observed V) bool) bool {
	w, wanted := want[key]
	h, there := has[key]
	return wanted && there && !equal(w, h)
}
