package routed_test

import (
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/routed"
)

const mark = 201

// newVXLAN returns a backend with a device, addresses, routes, neighbors and forwarding entries.
func newVXLAN(vni int) (overlay.Backend, error) {
	return routed.New(routed.Config{
		Name: "mynet", RouteProtocol: mark, Overhead: 50,
		Description: overlay.Description{
			Device: "mynet0", DeviceKind: "vxlan", Packets: overlay.Packets{Port: 4790, VNI: vni},
		},
		Device: func(self overlay.Peer) netlink.Link {
			return &netlink.Vxlan{
				LinkAttrs: netlink.LinkAttrs{HardwareAddr: self.MAC[:]},
				VxlanId:   vni, Port: 4790, SrcAddr: self.Underlay.AsSlice(),
			}
		},
		NextHop: func(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error) {
			return cidr.Addr(), peer.MAC, nil // the peer's tunnel address
		},
	})
}

// newIPIP returns a backend for IPv4 whose tunnel has no ports.
func newIPIP() (overlay.Backend, error) {
	return routed.New(routed.Config{
		Name: "ipip", RouteProtocol: 203, Overhead: 20,
		Description: overlay.Description{Device: "ipip0", DeviceKind: "ipip", Packets: overlay.Packets{Protocol: 4}},
		Device: func(self overlay.Peer) netlink.Link {
			return &netlink.Iptun{Local: self.Underlay.AsSlice()}
		},
		NextHop: func(peer overlay.Peer, _ netip.Prefix) (netip.Addr, overlay.MAC, error) {
			return peer.Underlay, overlay.MAC{}, nil // a device without a remote address sends to the gateway
		},
	})
}

func Example_ipip() {
	backend, err := newIPIP()
	fmt.Println(backend.Name(), backend.Overhead(), err)
	// Output: ipip 20 <nil>
}

func Example() {
	backend, err := newVXLAN(7)
	if err != nil {
		panic(err)
	}
	for _, target := range backend.Targets() {
		fmt.Println(target.Name())
	}
	// Output:
	// mynet device
	// mynet addresses
	// mynet neighbors
	// mynet forwarding entries
	// mynet sysctls
	// mynet routes
}

// A backend without a tunnel needs only the gateways.
func ExampleNew() {
	backend, err := routed.New(routed.Config{
		Name: "direct", RouteProtocol: 202,
		NextHop: func(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error) {
			return peer.Address(cidr.Addr()), overlay.MAC{}, nil
		},
	})
	fmt.Println(backend.Name(), backend.Overhead(), err)
	// Output: direct 0 <nil>
}
