//go:build !linux

package pair

import (
	"errors"

	"github.com/cnikit/cnikit/cni/netif"
)

// PrepareForSegment needs Linux.
func (a *Attachment) PrepareForSegment(netif.Link) error { return errors.ErrUnsupported }
