//go:build !linux

package repair

import (
	"context"
	"errors"

	"github.com/cnikit/cnikit/cni/netif"
)

func readNode(context.Context, []netif.Link) (nodeState, error) {
	return nodeState{}, errors.ErrUnsupported
}
