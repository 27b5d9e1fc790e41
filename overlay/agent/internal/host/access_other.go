//go:build !linux

package host

import "errors"

// Writable is not supported on this platform.
func Writable(string) error { return errors.ErrUnsupported }
