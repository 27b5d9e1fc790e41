//go:build !linux

package flowtable

import (
	"context"
	"errors"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

type kernel struct {
	Config
	wanted func() layout
	refuse func(error)
}

func newKernel(c Config) *kernel { return &kernel{Config: c} }

func chains(string) map[string]nft.Chain { return nil }

func (k *kernel) probe() error { return errors.ErrUnsupported }

func (k *kernel) readHost(network) (host, error) { return host{}, errors.ErrUnsupported }

func (k *kernel) watch(context.Context, func() error, func()) error { return errors.ErrUnsupported }

func (k *kernel) Observe(context.Context) (map[string]layout, error) { return nil, nil }

func (k *kernel) Apply(context.Context, string, layout, *layout) error { return errors.ErrUnsupported }

func (k *kernel) Delete(context.Context, string, layout) error { return errors.ErrUnsupported }
