package gateways

import (
	"net/netip"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/routed"
)

// mark is the protocol and the metric of the routes. The backend neither sees nor replaces other routes, so keep
// it when you change the backend of a running network.
const mark = 156

// New returns the backend. It works in the network namespace of the thread that first runs it. For a tunnel, add
// Device, Overhead and Description to the configuration.
func New() overlay.Backend {
	backend, err := routed.New(routed.Config{Name: "gateways", RouteProtocol: mark, NextHop: nextHop})
	if err != nil {
		panic(err) // the configuration is constant
	}
	return backend
}

// nextHop returns no MAC address, so the kernel resolves the gateway.
func nextHop(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error) {
	return peer.Address(cidr.Addr()), overlay.MAC{}, nil
}
