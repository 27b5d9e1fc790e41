// Package gateways is an [overlay.Backend] without a tunnel, short enough to copy: it routes each Pod CIDR via the
// address of its node. All nodes must be on one link; a node that isn't is reported as a problem of the kind
// "off-link". Start with [New].
package gateways
