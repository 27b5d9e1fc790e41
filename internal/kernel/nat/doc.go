// Package nat keeps the nftables tables of the plugins: masquerading, host ports, and the check of source MAC
// addresses.
//
// A table has a few rules that never change. Each attachment adds set elements whose comments name it, so the cost of
// an ADD does not depend on the number of containers, and a DEL needs neither the result nor the container's
// namespace. The tables are in the network namespace of the calling thread.
//
// For host ports, a mapping is the map element that DNATs a port to a container. A claim records that an attachment
// wants such a mapping. Several attachments may claim the same port, and the best claim gets it.
//
// A plugin masquerades like this:
//
//	m, err := nat.OpenMasquerade("")
//	...
//	defer m.Close() // last, see there
//	owner := nat.Owner{Network: r.Network, ContainerID: r.ContainerID, IfName: r.IfName}
//
//	err = m.Add(owner, addresses...)   // ADD: with prefix lengths; an undo step opens the table again and calls Delete
//	err = m.Check(owner, addresses...) // CHECK: the error names the missing parts
//	err = m.Delete(owner)              // DEL: before the addresses are given back
//	err = m.GC(r.Network, valid...)    // GC: deletes the elements of invalid owners
//
// With KeepRecords and Record, a plugin also stores the elements in a file, from which Repair restores them
// for a node agent.
package nat
