// Package guard ties addresses to pods, because the rules of package policy identify a pod by its address.
//
// A [Guard] lets the node's end of a pod admit only the addresses of this pod, and takes a reused address out of the
// rules for its earlier owner. The package does not link the engine, so that a plugin can do both while the node agent
// is away: the plugin calls [Guard.Restrict] and [Guard.Release] before it switches a link on, and the agent calls
// [Guard.Keep] after each change.
//
// A restricted port of a bridge also drops ARP and neighbour advertisements for other addresses, router advertisements,
// redirects, frames with a VLAN tag, and protocols besides IP and ARP. It admits any address of fe80::/64,
// duplicate address detection and MLD. It does not check MAC addresses; the key "macspoofchk" of cni/bridge does.
package guard
