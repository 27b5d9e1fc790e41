//go:build !linux

package wireguard

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

var errUnsupported = fmt.Errorf("wireguard needs Linux: %w", errors.ErrUnsupported)

type kernel struct{}

func newKernel(Config, *wanted) *kernel { return &kernel{} }

func (k *kernel) mtu() int                                { return 0 }
func (k *kernel) obstacles() error                        { return errUnsupported }
func (k *kernel) findings() reconcile.Findings            { return nil }
func (k *kernel) settings() (settings, error)             { return settings{}, errUnsupported }
func (k *kernel) sysctlConn() (hostnet.SysctlConn, error) { return nil, errUnsupported }
func (k *kernel) close()                                  {}

func (k *kernel) stores() stores {
	return stores{
		devices: unsupported[string, device](), keys: unsupported[string, identity](),
		addresses: unsupported[netip.Prefix, hostnet.Address](),
		peers:     unsupported[wgtypes.Key, peer](), routes: unsupported[netip.Prefix, route](),
		blackholes: unsupported[netip.Prefix, blackhole](), guard: unsupported[guarded, struct{}](),
	}
}

func unsupported[K comparable, V any]() batch.Store[K, V] { return batch.Failing[K, V](errUnsupported) }

// Watch is not supported on this platform.
func (b *Backend) Watch(context.Context, func(...reconcile.Target)) error { return errUnsupported }

// Present is not supported on this platform.
func (b *Backend) Present(context.Context) (bool, error) { return false, errUnsupported }

// Cleanup is not supported on this platform.
func (b *Backend) Cleanup(context.Context) error { return errUnsupported }
