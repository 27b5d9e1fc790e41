//go:build !linux

package hostlocal

import "errors"

func (host) Identify(string) uint64                { return 0 }
func (host) IsLocal(string) bool                   { return false }
func (host) Attribute(_, _ string) (string, error) { return "", errors.ErrUnsupported }
func (host) SetAttribute(_, _, _ string) error     { return errors.ErrUnsupported }
