//go:build !linux

package conntrack

import (
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

var errNoConntrack = fmt.Errorf("connection tracking needs Linux: %w", errors.ErrUnsupported)

// Delete is not supported on this platform.
func Delete(*netns.NS, func(Flow) bool, ...Filter) error { return errNoConntrack }

// Flush is not supported on this platform.
func Flush(*netns.NS, ...Filter) error { return errNoConntrack }

// ReversePickedUp is not supported on this platform.
func ReversePickedUp(*netns.NS, func(Flow) bool) error { return errNoConntrack }
