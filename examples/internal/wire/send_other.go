//go:build !linux

package wire

import (
	"errors"
	"net/netip"
)

func send(netip.AddrPort) error { return errors.ErrUnsupported }
