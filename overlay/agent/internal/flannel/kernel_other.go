//go:build !linux

package flannel

import (
	"context"
	"errors"
	"net/netip"
)

func (*State) readRoutes(map[netip.Addr]netip.Prefix) error { return errors.ErrUnsupported }
func (State) steer(map[netip.Addr]netip.Prefix, bool) error { return errors.ErrUnsupported }
func (State) removeLinks() error                            { return errors.ErrUnsupported }
func sendsByFlannel(string) error                           { return errors.ErrUnsupported }
func findRules() []string                                   { return nil }
func removeRules(bool) error                                { return errors.ErrUnsupported }

// Watch is not supported on this platform.
func Watch(context.Context, func()) error { return errors.ErrUnsupported }
