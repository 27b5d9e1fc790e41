package gateways

import (
	"context"
	"errors"
	"net/netip"
	"syscall"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

type backend struct {
	routes *reconcile.Table[netip.Prefix, netip.Addr]
}

// New returns the backend. It works in the network namespace of the calling thread.
func New() overlay.Backend {
	return backend{reconcile.NewTable("routes", kernel{}, reconcile.TableOptions[netip.Prefix, netip.Addr]{})}
}

func (backend) Name() string                  { return "gateways" }
func (backend) Overhead() int                 { return 0 }
func (backend) Describe() overlay.Description { return overlay.Description{} } // without a tunnel or a device
func (b backend) Targets() []reconcile.Target { return []reconcile.Target{b.routes} }

func (b backend) SetTopology(t overlay.Topology) error {
	routes := map[netip.Prefix]netip.Addr{}
	for _, peer := range t.Peers {
		for _, cidr := range peer.PodCIDRs {
			if via := peer.Address(cidr.Addr()); via.IsValid() {
				routes[cidr] = via
			}
		}
	}
	b.routes.Replace(routes)
	return nil
}

// Watch leaves drift to the resync of the engine.
func (backend) Watch(ctx context.Context, _ func(...reconcile.Target)) error {
	<-ctx.Done()
	return nil
}

func (backend) Cleanup(ctx context.Context) error {
	routes, err := kernel{}.Observe(ctx)
	for cidr, via := range routes {
		err = errors.Join(err, kernel{}.Delete(ctx, cidr, via))
	}
	return err
}

// kernel is a [reconcile.Store] of the routes that have the mark.
type kernel struct{}

const mark = 156 // protocol and metric: the backend neither sees nor replaces other routes

func (kernel) Observe(context.Context) (map[netip.Prefix]netip.Addr, error) {
	marked := &netlink.Route{Protocol: mark}
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_ALL, marked, netlink.RT_FILTER_PROTOCOL)
	seen := map[netip.Prefix]netip.Addr{}
	for _, r := range routes {
		if cidr, err := netip.ParsePrefix(r.Dst.String()); err == nil && r.Priority == mark {
			seen[cidr], _ = netip.AddrFromSlice(r.Gw)
		}
	}
	return seen, err
}

func (kernel) Apply(ctx context.Context, cidr netip.Prefix, via netip.Addr, _ *netip.Addr) error {
	host, err := netif.Current()
	if err != nil {
		return err
	}
	defer host.Close()
	if err := host.EnableForwarding(ctx, cidr); err != nil {
		return err
	}
	return netlink.RouteReplace(route(cidr, via))
}

// Delete names no gateway, because it may have changed since the last observation.
func (kernel) Delete(_ context.Context, cidr netip.Prefix, _ netip.Addr) error {
	if err := netlink.RouteDel(route(cidr, netip.Addr{})); !errors.Is(err, syscall.ESRCH) {
		return err
	}
	return nil
}

func route(cidr netip.Prefix, via netip.Addr) *netlink.Route {
	dst, _ := netlink.ParseIPNet(cidr.String())
	return &netlink.Route{Dst: dst, Gw: via.AsSlice(), Protocol: mark, Priority: mark}
}
