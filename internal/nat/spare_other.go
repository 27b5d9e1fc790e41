//go:build !linux

package nat

import "net/netip"

// Spare is not supported on this platform.
func (m *Masquerade) Spare(Owner, netip.Addr, ...netip.Prefix) error { return errUnsupported }
