//go:build !linux

package bandwidth

import (
	"errors"

	"github.com/cnikit/cnikit/cni/netif"
)

func (shaping) install() error { return errors.ErrUnsupported }

func (shaping) verify() error { return errors.ErrUnsupported }

func clearEnd(*netif.Namespace, int) error { return errors.ErrUnsupported }
