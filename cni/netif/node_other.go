//go:build !linux

package netif

import "net/netip"

// StableAddresses is not supported on this platform.
func (n *Namespace) StableAddresses(string) ([]netip.Prefix, error) { return nil, errUnsupported }

// ResizePairs is not supported on this platform.
func (n *Namespace) ResizePairs(int, []string, []string) ([]string, error) {
	return nil, errUnsupported
}

// PeerAddresses is not supported on this platform.
func (n *Namespace) PeerAddresses(string) ([]netip.Addr, error) { return nil, errUnsupported }

// Holders is not supported on this platform.
func (n *Namespace) Holders(Reach) (func(netip.Addr) (Link, error), error) {
	return nil, errUnsupported
}

// LinkLocals is not supported on this platform.
func (i Interface) LinkLocals() ([]netip.Addr, error) { return nil, errUnsupported }
