//go:build !linux

package flannel

import (
	"context"
	"errors"
	"net/netip"

	"github.com/cnikit/cnikit/overlay"
)

func (*State) readRoutes(map[netip.Addr]netip.Prefix) error { return errors.ErrUnsupported }
func (State) steer(overlay.Topology, bool) error            { return errors.ErrUnsupported }
func (State) removeLinks() error                            { return errors.ErrUnsupported }
func sendsByFlannel(string) error                           { return errors.ErrUnsupported }
func findRules() []string                                   { return nil }
func removeRules(bool) error                                { return errors.ErrUnsupported }

// watch is not supported on this platform.
func watch(context.Context, func()) error { return errors.ErrUnsupported }
