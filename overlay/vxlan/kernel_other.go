//go:build !linux

package vxlan

import (
	"context"
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

var errUnsupported = fmt.Errorf("vxlan needs Linux: %w", errors.ErrUnsupported)

type kernel struct{ paths paths }

type paths struct{}

func (paths) replace(overlay.Peer, []overlay.Peer) {}
func (paths) change(overlay.Change)                {}

func newKernel(Config, *hostnet.PodIndex, *tunnels.Set) *kernel { return &kernel{} }

func (k *kernel) mtu() int                                { return 0 }
func (k *kernel) strictFilters() []string                 { return nil }
func (k *kernel) findings() reconcile.Findings            { return nil }
func (k *kernel) learnedMTUFindings() reconcile.Findings  { return nil }
func (k *kernel) sysctlConn() (hostnet.SysctlConn, error) { return nil, errUnsupported }
func (k *kernel) entries() hostnet.Entries                { return hostnet.Entries{} }
func (k *kernel) subnets() (subnets, error)               { return subnets{}, errUnsupported }
func (k *kernel) isForeign(string) bool                   { return false }
func (k *kernel) close() error                            { return nil }

// unsupported returns the store of all targets on this platform.
func unsupported[K comparable, V any]() batch.Store[K, V] { return batch.Failing[K, V](errUnsupported) }

func deviceStore(*kernel) batch.Store[string, device]   { return unsupported[string, device]() }
func listenerStore(*kernel) batch.Store[string, device] { return unsupported[string, device]() }
func routeStore(*kernel) batch.Store[routeKey, route]   { return unsupported[routeKey, route]() }

// Obstacles is not supported on this platform.
func (b *Backend) Obstacles() error { return errUnsupported }

// Watch is not supported on this platform.
func (b *Backend) Watch(context.Context, func(...reconcile.Target)) error { return errUnsupported }

// Cleanup is not supported on this platform.
func (b *Backend) Cleanup(context.Context) error { return errUnsupported }
