// Package ifconfig connects packages cni and netif: it creates and deletes the pair of interfaces
// of an attachment, sets the addresses and routes of a result on an interface, and adds
// interfaces to a result. The ADD of a plugin needs little else:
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
// DEL calls [DeletePair], and GC [DeleteStalePairs]. The program examples/point-to-point is a
// complete plugin.
package ifconfig
