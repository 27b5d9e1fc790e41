package vxlan_test

import (
	"context"
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// This program connects the nodes in a file with VXLAN, masquerades traffic that leaves the network, and protects
// the tunnel.
func Example() {
	tunnel, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}
	backend, err := filter.New(tunnel, filter.Config{Network: "pods"})
	if err != nil {
		panic(err)
	}
	source := file.New("/etc/pods/topology.json", file.Options{})
	options := overlay.RunOptions{Tracker: overlay.TrackerOptions{Local: overlay.Local{NodeName: "node-a"}}}
	if err := overlay.Run(context.Background(), source, backend, options); err != nil {
		panic(err)
	}
}

// New validates the configuration before any change, and the error contains a fix.
func ExampleNew() {
	_, err := vxlan.New(vxlan.Config{VNI: 1 << 24})
	fmt.Println(err)

	backend, err := vxlan.New(vxlan.Config{VNI: 42})
	fmt.Println(backend.Name(), backend.Overhead(), err)
	for _, target := range backend.Targets() {
		fmt.Println(target.Name())
	}
	// Output:
	// configure vxlan: vni=16777216: not a VXLAN network identifier; use 1 to 16777215
	// vxlan 50 <nil>
	// vxlan device
	// vxlan sysctls
	// vxlan listener
	// vxlan addresses
	// vxlan forwarding entries
	// vxlan neighbours
	// vxlan routes
}

// The metric depends only on the Pod CIDR, so a Pod CIDR that moves to another node
// keeps its place in the routing table.
func ExampleMetric() {
	fmt.Println(vxlan.Metric(netip.MustParsePrefix("10.244.1.0/24")))
	fmt.Println(vxlan.Metric(netip.MustParsePrefix("10.244.2.0/24")))
	fmt.Println(vxlan.Metric(netip.MustParsePrefix("fd00:10:244:1::/64")))
	// Output:
	// 26635448
	// 28299876
	// 1024
}
