// Package ifconfig connects packages cni and netif: it gives a container its interface and takes it away,
// finds the interfaces of earlier plugins, sets the addresses and routes of a result on an interface, and adds
// interfaces to a result. Its functions undo their changes when the ADD fails. In a DEL they find renamed
// interfaces, and leave another container alone that has got the path of the namespace.
//
//	the container's interface is   ADD           DEL            GC
//	one end of a pair              CreatePair    DeletePair     DeleteStalePairs
//	a macvlan, ipvlan or vlan      CreateLink    DeleteLink
//	an interface of the node       BorrowLink    ReturnLinks    ReturnLinks
//
// A chained plugin calls [InContainer] and [HostEnd]. The ADD of a plugin with a pair needs little else than:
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
// The programs point-to-point, macvlan, host-device and static-route in examples are complete plugins.
package ifconfig
