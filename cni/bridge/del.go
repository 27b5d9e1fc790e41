package bridge

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
)

func del(ctx context.Context, a *pair.Attachment, r *cni.Request[Config]) error {
	if r.Config.Segment { // No other plugin has served a segment, so a link without our alias is another network's.
		return a.Del(ctx, func(netif.Link) bool { return false })
	}

	served := func(host netif.Link) bool { return isPort(a, r, host) }
	return a.Del(ctx, served, func() error { return deleteHostRoutes(a, r.Config) })
}

// isPort reports whether the interface is a port of the network's bridge, or of the bridge in
// the previous result. Before CNI 0.4.0, whose runtimes never send a result, any bridge matches.
func isPort(a *pair.Attachment, r *cni.Request[Config], host netif.Link) bool {
	if host.Master == 0 {
		return false
	}

	master, err := a.Node.LinkByIndex(host.Master)
	if err != nil || master.Kind != "bridge" {
		return false
	}

	return master.Name == r.Config.bridge() || r.CNIVersion < "0.4.0" ||
		slices.ContainsFunc(a.HostSide(), func(i cni.Interface) bool { return i.Name == master.Name })
}

// Cleanup removes the bridge that the plugin created, with its addresses, when a node is retired. It also removes the
// plugin's nftables tables, unless a container has rules there. A missing bridge is not an error. Cleanup fails, and
// keeps the bridge, if the plugin did not create it or it still has ports; the error for an interface that is not a
// bridge matches [netif.ErrWrongKind]. It works on the network namespace of the calling thread.
func Cleanup(ctx context.Context, name string) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()

	unlock, err := node.Lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	link, err := node.Link(name)
	switch {
	case errors.Is(err, netif.ErrNotFound):
		return pair.RetireRules()
	case err != nil:
		return err
	case link.Kind != "bridge":
		return fmt.Errorf("remove bridge %q: it is not a bridge but a %s: %w",
			name, link.Kind, netif.ErrWrongKind)
	case !ownBridge(link):
		return fmt.Errorf("remove bridge %q: refused because it is not marked as created by this plugin", name)
	}

	gone, err := deleteBridge(node, name)
	if err == nil && !gone {
		return fmt.Errorf("remove bridge %q: refused because containers are attached to it", name)
	}
	return errors.Join(err, pair.RetireRules())
}
