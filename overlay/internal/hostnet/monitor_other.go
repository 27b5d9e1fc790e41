//go:build !linux

package hostnet

import (
	"context"
	"errors"
	"time"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// A RouteMonitor is not supported on this platform.
type RouteMonitor struct {
	Device, Bridge, NetNS string
	Resync                time.Duration
}

// Update does nothing on this platform.
func (*RouteMonitor) Update(*overlay.Peer, overlay.Change) {}

// Findings returns nil on this platform.
func (*RouteMonitor) Findings() reconcile.Findings { return nil }

// Run is not supported on this platform.
func (*RouteMonitor) Run(context.Context, func()) error { return errors.ErrUnsupported }

// Scan is not supported on this platform.
func (*RouteMonitor) Scan() error { return errors.ErrUnsupported }
