package netif

// Reach describes the place at which a new container gets its address, for [Namespace.Holders].
type Reach struct {
	// Bridge is the name of the container's bridge, which need not exist; empty without a bridge.
	Bridge string
	// VLAN is the container's VLAN on that bridge; 0: ports of all VLANs count.
	VLAN int
	// Routed is set if the namespace routes packets to the container, as its gateway.
	Routed bool
}
