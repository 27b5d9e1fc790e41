// Package netif creates and configures the interfaces of CNI plugins: bridges and their ports, veth pairs with one end
// in a container, macvlans and similar links, addresses, routes, routing rules, sysctls, forwarding and the
// announcement of new addresses.
//
// Start with a [Namespace]: [Current] returns the node's, [Open] the container's. An [Interface] is a handle on one of
// its interfaces, and a [Link] a snapshot. Methods take and return types of the standard library.
//
//	pod, err := netif.Open(netnsPath)
//	eth0, err := pod.Interface("eth0")
//	err = eth0.AddAddresses(netip.MustParsePrefix("10.244.1.2/24"))
//	err = eth0.SetUp()
//	err = eth0.AddRoutes(netif.Route{
//		Dst: netip.MustParsePrefix("0.0.0.0/0"), Via: netip.MustParseAddr("10.244.1.1"),
//	})
//
// Use [Namespace.Interface] for several steps on one interface: it looks the name up once, and the handle survives a
// rename. [Namespace.Named] suits a single step, such as pod.Named("lo").SetUp(), because it looks the name up on each
// call. [Namespace.On] turns a [Link] that another method returned into a handle, without a lookup. If you only want to
// read attributes such as the MTU or the MAC address, call [Namespace.Link].
//
// Give your interfaces the alias of an [Owner], so that DEL and GC find them. In a plugin,
// [github.com/cnikit/cnikit/cni/ifconfig] does that for you.
//
// A method that fails removes the interfaces, addresses, routes and rules that it created; [Namespace.WithUndo] undoes
// the earlier calls, too. Creating an existing object and deleting an absent one succeed where the method documents it.
// [Verify] compares an interface with its wanted state, for the CHECK command; [Interface.Routes] and [Route.Equal]
// compare routes in every detail.
//
// The package has no traffic control, neighbor entries, firewall rules, multipath routes, routes without an interface,
// rules that match ports, or bond, VRF and tap links. For those, [Namespace.Netlink] provides a
// [github.com/vishvananda/netlink.Handle], [Namespace.WithFd] the descriptor of the namespace, and [Namespace.Do] runs
// any code inside. If you create a link that way, give it the alias of an [Owner], so that ifconfig can delete it.
//
// The package does not depend on the CNI protocol, on configurations or results, and does not choose addresses or
// gateways. It works on Linux only; elsewhere everything but the pure functions returns an error that matches
// [errors.ErrUnsupported].
package netif
