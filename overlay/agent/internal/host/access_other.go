//go:build !linux

package host

import "errors"

func writable(string) error { return errors.ErrUnsupported }
