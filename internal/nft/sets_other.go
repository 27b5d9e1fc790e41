//go:build !linux

package nft

import "errors"

// HasRules is not supported on this platform.
func HasRules(byte, string, ...string) (bool, error) { return false, errors.ErrUnsupported }
