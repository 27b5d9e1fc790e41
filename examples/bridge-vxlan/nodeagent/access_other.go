//go:build !linux

package nodeagent

import "errors"

func writable(string) error { return errors.ErrUnsupported }
