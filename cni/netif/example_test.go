package netif_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni/netif"
)

// An ADD creates an interface of a container on the bridge cni0, with an address and a default
// route. This needs root and a namespace, so the example is compiled but not run.
func Example() {
	attach := func(ctx context.Context, node, pod *netif.Namespace, owner netif.Owner) error {
		bridge, _, err := node.EnsureBridge(netif.Bridge{Name: "cni0"})
		if err != nil {
			return err
		}
		name := netif.HostName(owner.ContainerID, owner.IfName)
		end, peer, err := node.CreateVeth(netif.Veth{Name: name, Alias: owner.Alias(), Peer: owner.IfName}, pod)
		if err != nil {
			return err
		}
		host, eth0 := node.On(end), pod.On(peer)
		address := netip.MustParsePrefix("10.244.1.2/24")
		route := netif.Route{Dst: netip.MustParsePrefix("0.0.0.0/0"), Via: netip.MustParseAddr("10.244.1.1")}
		for _, step := range []func() error{
			func() error { return host.SetPort(node.On(bridge), netif.PortOptions{}) },
			func() error { return eth0.AddAddresses(address) },
			func() error { return eth0.SetUp() },
			func() error { return eth0.AddRoutes(route) },
			func() error { return host.SetUp() }, // last: packets do not pass before
			func() error { return eth0.WaitRunning(ctx) },
			func() error { return eth0.Announce(address.Addr()) },
		} {
			if err := step(); err != nil {
				return errors.Join(err, host.Delete()) // and all settings of the pair
			}
		}
		return nil
	}

	node, err := netif.Current()
	if err != nil {
		fmt.Println(err)
		return
	}
	defer node.Close()
	pod, err := netif.Open("/run/netns/4f1d2a")
	if err != nil {
		fmt.Println(err)
		return
	}
	defer pod.Close()
	owner := netif.Owner{Plugin: "my-plugin", Network: "pods", ContainerID: "4f1d2a", IfName: "eth0"}
	fmt.Println(attach(context.Background(), node, pod, owner))
}

// A GC deletes the interfaces of attachments that are not in the runtime's list, which is the
// field Valid of a cni.Request.
func ExampleNamespace_Stale() {
	node, err := netif.Current()
	if err != nil {
		fmt.Println(err)
		return
	}
	defer node.Close()
	valid := map[string]bool{"4f1d2a eth0": true}
	stale, err := node.Stale(netif.Owner{Plugin: "my-plugin", Network: "pods"}, func(o netif.Owner) bool {
		return valid[o.ContainerID+" "+o.IfName]
	})
	for _, link := range stale {
		err = errors.Join(err, node.Named(link.Name).Delete())
	}
	fmt.Println(err)
}

// A plugin behind other plugins in a chain adds routes to the existing interface, verifies them on
// CHECK and deletes them on DEL. The program examples/static-route is such a plugin.
func ExampleInterface_AddRoutes() {
	pod, err := netif.Open("/run/netns/4f1d2a")
	if err != nil {
		fmt.Println(err)
		return
	}
	defer pod.Close()
	route := netif.Route{Dst: netip.MustParsePrefix("192.0.2.0/24"), Via: netip.MustParseAddr("10.244.1.9"), MTU: 1400}

	var conflict *netif.RouteConflict
	eth0 := pod.Named("eth0")
	err = eth0.AddRoutes(route)
	if errors.As(err, &conflict) {
		fmt.Println("the container has another route there:", conflict.Has)
	}
	routes, err := eth0.Routes()
	fmt.Println("it is there:", slices.ContainsFunc(routes, route.Equal), err)
	fmt.Println("it is gone again:", eth0.DeleteRoutes(route))
}

// Validate a configuration before you change anything.
func ExampleRoute_Validate() {
	for _, route := range []netif.Route{
		{Dst: netip.MustParsePrefix("192.0.2.0/24"), Via: netip.MustParseAddr("10.244.1.9"), MTU: 1400},
		{Dst: netip.MustParsePrefix("192.0.2.7/24")},
		{Dst: netip.MustParsePrefix("192.0.2.0/24"), Via: netip.MustParseAddr("fd00::1")},
	} {
		if err := route.Validate(); err != nil {
			fmt.Println(err)
			continue
		}
		fmt.Println(route)
	}
	// Output:
	// 192.0.2.0/24 via 10.244.1.9 mtu 1400
	// dst=192.0.2.7/24: has host bits set; write 192.0.2.0/24
	// gw=fd00::1: is not of the address family of 192.0.2.0/24; use a gateway of the same family
}

// An omitted default equals an explicit one.
func ExampleRoute_Equal() {
	table, scope := 254, 253
	short := netif.Route{Dst: netip.MustParsePrefix("10.5.0.0/16")}
	long := netif.Route{Dst: netip.MustParsePrefix("10.5.0.0/16"), Table: &table, Scope: &scope}
	fmt.Println(short.Equal(long))
	// Output: true
}
