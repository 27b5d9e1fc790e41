//go:build !linux

package repair

import (
	"errors"

	"github.com/cnikit/cnikit/cni/netif"
)

func readNode([]netif.Link) (nodeState, error) { return nodeState{}, errors.ErrUnsupported }
