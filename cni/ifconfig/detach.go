package ifconfig

import (
	"context"
	"errors"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// Detach runs the two steps of a DEL in the right order: remove, which takes the interface from the container, and the
// DEL of the IPAM plugin of the type ipam. An empty type stands for a network without one.
//
// An address is released only after remove has succeeded, so that no two containers have it. A plugin with "dhcp" in
// its type runs first instead, because it sends its release through the interface. remove then runs even if that
// fails, since the lease expires by itself.
func Detach[C any](ctx context.Context, r *cni.Request[C], ipam string, remove func() error) error {
	if strings.Contains(ipam, "dhcp") {
		err := r.Delegate(ipam).Del(ctx)
		return errors.Join(err, remove())
	}

	if err := remove(); err != nil || ipam == "" {
		return err
	}
	return r.Delegate(ipam).Del(ctx)
}
