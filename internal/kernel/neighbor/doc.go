// Package neighbor keeps the pods on a bridge from taking each other's traffic. The bridge plugin calls [Protect] for a
// new pod, and package cni/repair keeps the rest up to date. A pod's port has three protections:
//
//   - Its MAC addresses have static, sticky forwarding entries, which neither age nor move to another port.
//   - The bridge does not flood unicast frames to it. It still learns, so that the agent can pin further addresses.
//   - A [Table] drops its ARP and neighbor discovery for the addresses of others.
//
// The first two end with the link. The table outlives it, so its rules apply only to the links in [Group], which a new
// link with the same name, index or IP has not joined yet.
package neighbor
