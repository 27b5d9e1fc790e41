//go:build !linux

package host

import "errors"

// RemoveTables is not supported on this platform.
func RemoveTables(string) error { return errors.ErrUnsupported }
