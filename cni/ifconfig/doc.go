// Package ifconfig does the interface work that most plugins share: it creates and deletes a container's interface,
// applies an IPAM result to it, and records it in the result. It connects packages [cni] and [netif], and the [guide]
// shows it in use.
//
// Its functions undo their changes when ADD fails. In DEL they find renamed interfaces, and leave a container alone
// that has reused the namespace's path. Choose them by the kind of interface:
//
//	the container's interface is   ADD           DEL            GC
//	one end of a pair              CreatePair    DeletePair     DeleteStalePairs
//	a macvlan, ipvlan or vlan      CreateLink    DeleteLink
//	an interface of the node       BorrowLink    ReturnLinks    ReturnLinks
//
// [Detach] combines the function for DEL with the IPAM plugin's. A chained plugin calls [InContainer] and [HostEnd].
// The ADD of a plugin with a pair needs little more than this:
//
//	pair, err := ifconfig.CreatePair(r, "mine", netif.Veth{})
//	…
//	defer pair.Close()
//	result, err := r.Delegate(r.Config.IPAM.Type).Add(ctx)
//	…
//	err = ifconfig.Apply(pair.Pod.On(pair.Container), result)
//	…
//	ifconfig.Record(result, r.NetNS.Path, pair.Container, pair.Host)
//	return cni.MergeResults(r.PrevResult, result), nil
//
// For complete plugins, see point-to-point, macvlan, host-device and static-route in the [examples].
//
// [guide]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/write-a-plugin.md
// [examples]: https://github.com/cnikit/cnikit/tree/main/examples
package ifconfig
