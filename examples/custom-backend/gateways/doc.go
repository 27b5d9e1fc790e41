// Package gateways is an [overlay.Backend] without a tunnel, short enough to copy: it routes each Pod CIDR via the
// address of its node, and switches forwarding on for the families of these routes. All nodes must be on one link.
//
// The backend does not watch the kernel, so the resync of the engine repairs its routes. Cleanup leaves forwarding on,
// because other programs may depend on it. Start with [New].
package gateways
