// Package repair lets a node agent keep the interfaces that plugins made for running pods. A plugin ends with its ADD,
// so nothing else restores them after a network manager has removed an address or switched a link off.
//
// Add the targets of a [Keeper] to an engine, and run [Keeper.Watch] beside it. Call [Keeper.SetPodCIDRs] when the Pod
// CIDRs of the node are known or change, and write the conflist once [Keeper.Essential] has converged. Then pass the
// conflist to [Keeper.SetConflist].
package repair
