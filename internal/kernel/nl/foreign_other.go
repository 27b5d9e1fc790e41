//go:build !linux

package nl

import "net/netip"

// NamespaceAddrs is not supported on this platform.
func (c *Conn) NamespaceAddrs(string) ([]netip.Addr, error) { return nil, errUnsupported }
