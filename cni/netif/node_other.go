//go:build !linux

package netif

import "net/netip"

// StableAddresses is not supported on this platform.
func (n *Namespace) StableAddresses(string) ([]netip.Prefix, error) { return nil, errUnsupported }

// ResizePairs is not supported on this platform.
func (n *Namespace) ResizePairs(int, []string, []string) ([]string, error) {
	return nil, errUnsupported
}
