//go:build !linux

package guard

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
)

var errUnsupported = fmt.Errorf("anti-spoofing needs Linux: %w", errors.ErrUnsupported)

// Restrict is not supported on this platform.
func (g *Guard) Restrict(Link) error { return errUnsupported }

// Keep is not supported on this platform.
func (g *Guard) Keep(func() []Link) error { return errUnsupported }

// Spoofing is not supported on this platform.
func (g *Guard) Spoofing() ([]string, error) { return nil, errUnsupported }

// Remove is not supported on this platform.
func (g *Guard) Remove() error { return errUnsupported }

// Watch is not supported on this platform.
func (g *Guard) Watch(context.Context, func()) error { return errUnsupported }

// Release is not supported on this platform.
func (g *Guard) Release(...netip.Addr) error { return errUnsupported }
