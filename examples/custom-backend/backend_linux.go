package main

import (
	"context"
	"errors"
	"net/netip"
	"syscall"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// gateways is an [overlay.Backend] without a tunnel: each Pod CIDR is routed via the address of its node.
type gateways struct {
	routes *reconcile.Table[netip.Prefix, netip.Addr]
}

func newBackend() (overlay.Backend, error) {
	return gateways{reconcile.NewTable("routes", kernel{}, reconcile.TableOptions[netip.Prefix, netip.Addr]{})}, nil
}

func (gateways) Name() string                  { return "gateways" }
func (gateways) Overhead() int                 { return 0 }
func (g gateways) Targets() []reconcile.Target { return []reconcile.Target{g.routes} }

func (g gateways) SetTopology(t overlay.Topology) error {
	routes := map[netip.Prefix]netip.Addr{}
	for _, peer := range t.Peers {
		for _, cidr := range peer.PodCIDRs {
			if via := peer.Address(cidr.Addr()); via.IsValid() {
				routes[cidr] = via
			}
		}
	}
	g.routes.Replace(routes)
	return nil
}

// Watch leaves drift to the resync of the engine.
func (gateways) Watch(ctx context.Context, _ func(...reconcile.Target)) error {
	<-ctx.Done()
	return nil
}

func (gateways) Cleanup(ctx context.Context) error {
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
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_ALL, &netlink.Route{Protocol: mark}, netlink.RT_FILTER_PROTOCOL)
	seen := map[netip.Prefix]netip.Addr{}
	for _, r := range routes {
		if cidr, err := netip.ParsePrefix(r.Dst.String()); err == nil && r.Priority == mark {
			seen[cidr], _ = netip.AddrFromSlice(r.Gw)
		}
	}
	return seen, err
}

func (kernel) Apply(_ context.Context, cidr netip.Prefix, via netip.Addr, _ *netip.Addr) error {
	return netlink.RouteReplace(route(cidr, via))
}

func (kernel) Delete(_ context.Context, cidr netip.Prefix, via netip.Addr) error {
	if err := netlink.RouteDel(route(cidr, via)); !errors.Is(err, syscall.ESRCH) {
		return err
	}
	return nil
}

func route(cidr netip.Prefix, via netip.Addr) *netlink.Route {
	dst, _ := netlink.ParseIPNet(cidr.String())
	return &netlink.Route{Dst: dst, Gw: via.AsSlice(), Protocol: mark, Priority: mark}
}
