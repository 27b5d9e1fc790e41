//go:build !linux

package repair

import (
	"errors"
	"net/netip"
)

func readUnreachable(int, []netip.Prefix) (unreachableState, error) {
	return unreachableState{}, errors.ErrUnsupported
}

func writeUnreachable(_ int, _, _ []netip.Prefix) error { return errors.ErrUnsupported }
