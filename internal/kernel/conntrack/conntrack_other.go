//go:build !linux

package conntrack

import (
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// Delete is not supported on this platform.
func Delete(*netns.NS, func(Flow) bool, ...Filter) error {
	return fmt.Errorf("connection tracking needs Linux: %w", errors.ErrUnsupported)
}
