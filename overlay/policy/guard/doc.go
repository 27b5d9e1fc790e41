// Package guard stops pods from spoofing IPs, which matters because [github.com/cnikit/cnikit/overlay/policy]
// identifies a pod by its address.
//
// A [Guard] restricts the host end of a pod's link to that pod's addresses, and removes a reused address from the rules
// for its previous owner. The package doesn't link the engine, so a plugin can do both while the node agent is down.
// [Notices] is that plugin, to chain behind any other. The agent calls [Guard.Keep] after each change.
//
// A restricted bridge port also drops ARP and neighbor advertisements for other addresses, router advertisements,
// redirects, VLAN-tagged frames, and protocols other than IP and ARP. It allows any source in fe80::/64, duplicate
// address detection and MLD. Package cni/repair protects the MAC and link-local addresses of its neighbors.
//
// The rules count the packets that they refuse, and [Guard.Spoofing] names the links that send them.
package guard
