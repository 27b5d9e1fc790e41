//go:build !linux

package vxlan

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

var errUnsupported = fmt.Errorf("vxlan needs Linux: %w", errors.ErrUnsupported)

type kernel struct{ paths paths }

type paths struct{}

func (paths) replace(overlay.Peer, []overlay.Peer) {}
func (paths) change(overlay.Change)                {}

func newKernel(Config, *pods, *tunnels.Set) *kernel { return &kernel{} }

func (k *kernel) want(desired)            {}
func (k *kernel) mtu() int                { return 0 }
func (k *kernel) strictFilters() []string { return nil }
func (k *kernel) warnings() []string      { return nil }
func (k *kernel) close() error            { return nil }

// unsupported returns the store of all targets on this platform.
func unsupported[K comparable, V any]() batched[K, V] {
	return batched[K, V]{
		observe: func(context.Context) (map[K]V, error) { return nil, errUnsupported },
		write:   func(context.Context, []reconcile.Write[K, V]) error { return errUnsupported },
	}
}

func deviceStore(*kernel) batched[string, device]   { return unsupported[string, device]() }
func listenerStore(*kernel) batched[string, device] { return unsupported[string, device]() }
func sysctlStore(*kernel) batched[string, string]   { return unsupported[string, string]() }
func addressStore(*kernel) batched[netip.Prefix, address] {
	return unsupported[netip.Prefix, address]()
}
func neighborStore(*kernel) batched[ip, neighbor] { return unsupported[ip, neighbor]() }
func fdbStore(*kernel) batched[fdbKey, fdbEntry]  { return unsupported[fdbKey, fdbEntry]() }
func routeStore(*kernel) batched[routeKey, route] { return unsupported[routeKey, route]() }

// Watch is not supported on this platform.
func (b *Backend) Watch(context.Context, func(...reconcile.Target)) error { return errUnsupported }

// Cleanup is not supported on this platform.
func (b *Backend) Cleanup(context.Context) error { return errUnsupported }
