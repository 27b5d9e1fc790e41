// Package netif creates and configures the interfaces of CNI plugins: bridges and their ports, veth pairs with one end
// in a container, addresses, routes, forwarding and the announcement of new addresses.
//
// Start with a [Namespace]: [Current] returns the node's, [Open] the container's. Its methods find interfaces by name,
// take and return types of the standard library, and return the resulting state in the kernel as a [Link].
//
//	pod, err := netif.Open(netnsPath)
//	err = pod.AddAddresses("eth0", netip.MustParsePrefix("10.244.1.2/24"))
//	err = pod.SetUp("eth0")
//	err = pod.AddRoutes("eth0", netif.Route{
//		Dst: netip.MustParsePrefix("0.0.0.0/0"), Via: netip.MustParseAddr("10.244.1.1"),
//	})
//
// An [Interface] has the same methods for one interface and saves the look-ups. A plugin
// marks its interfaces on the node with an [Owner], so that DEL and GC find them.
//
// A method that fails removes the interfaces, addresses and routes that it created. Creating an existing object and
// deleting an absent one succeed where the method documents it. [Verify] compares an interface with its wanted state,
// for the CHECK command; [Namespace.Routes] and [Route.Equal] compare routes in every detail.
//
// The package does not depend on the CNI protocol, on configurations or results, and does
// not choose addresses or gateways. It works on Linux only;
// elsewhere everything but the pure functions returns an error that matches
// [errors.ErrUnsupported].
package netif
