//go:build !linux

package hostnet

import (
	"context"
	"errors"
	"net/netip"
	"time"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/batch"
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

// Entries are not supported on this platform.
type Entries struct{}

// Addresses returns a store that fails.
func (Entries) Addresses() batch.Store[netip.Prefix, Address] {
	return batch.Failing[netip.Prefix, Address](errors.ErrUnsupported)
}

// Neighbors returns a store that fails.
func (Entries) Neighbors() batch.Store[IP, Neighbor] {
	return batch.Failing[IP, Neighbor](errors.ErrUnsupported)
}

// FDB returns a store that fails.
func (Entries) FDB() batch.Store[FDBKey, FDBEntry] {
	return batch.Failing[FDBKey, FDBEntry](errors.ErrUnsupported)
}

// Routes cannot be read on this platform. The Linux file documents the methods.
type Routes struct{}

// WithRoutes is not supported on this platform.
func WithRoutes(string, func(*Routes) error) error { return errors.ErrUnsupported }

func (*Routes) Links(context.Context) ([]Link, error) { return nil, errors.ErrUnsupported }

func (*Routes) To(netip.Addr) Exit { return Exit{} }

func (*Routes) IsLocal(netip.Addr) bool { return false }

func (*Routes) LinkHas(string, netip.Addr) bool { return false }

func (*Routes) FiltersBridge(string, bool) bool { return false }

func (*Routes) HasStrictRPFilter(string) bool { return false }

func (*Routes) HasConntrackEntries() bool { return false }
