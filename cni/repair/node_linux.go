package repair

import (
	"context"
	"errors"
	"net/netip"
	"syscall"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// readNode reads the state of some links. It dumps addresses and routes once, because the kernel walks all routes for
// each link that is asked for.
func readNode(ctx context.Context, links []netif.Link) (nodeState, error) {
	node := nodeState{links: make(map[int]*linkState, len(links)), routed: map[netip.Prefix]bool{}}
	conn, err := nl.Open()
	if err != nil {
		return node, err
	}
	defer conn.Close()

	forwarding, _ := conn.Forwarding(syscall.AF_INET)
	for _, link := range links {
		forwards, dumped := forwarding[link.Index]
		if !dumped {
			forwards, _ = conn.Forwards(syscall.AF_INET, link.Index) // the pod may have been deleted
		}
		node.links[link.Index] = &linkState{forwards: forwards}
	}
	node.forwardsIPv6, _ = conn.Forwards(syscall.AF_INET6, nl.AllLinks) // the kernel may lack IPv6

	if err := node.readAddresses(nl.ViewOf(ctx), conn); err != nil {
		return node, err
	}
	return node, node.readRoutes()
}

// readAddresses accepts a dump that ADDs and DELs have interrupted: adding an address that exists is harmless.
func (n nodeState) readAddresses(view *nl.View, conn *nl.Conn) error {
	addrs, err := view.Addrs(conn, nil, syscall.AF_UNSPEC)
	if err != nil && !errors.Is(err, nl.ErrPartial) {
		return err
	}

	for _, a := range addrs {
		if link := n.links[a.LinkIndex]; link != nil {
			link.addrs = append(link.addrs, inet.Prefix(a.IPNet))
		}
	}
	return nil
}

// readRoutes records the host routes of the main table.
func (n nodeState) readRoutes() error {
	bulk, err := openBulk()
	if err != nil {
		return err
	}
	defer bulk.Close()

	for _, family := range []int{syscall.AF_INET, syscall.AF_INET6} {
		err := bulk.EachRoute(family, syscall.RT_TABLE_MAIN, func(r *nl.Route) {
			if !r.Dst.IsSingleIP() {
				return
			}
			n.routed[r.Dst] = true
			if link := n.links[r.Link]; link != nil {
				link.routes = append(link.routes, r.Dst)
			}
		})
		if err != nil && !errors.Is(err, nl.ErrPartial) {
			return err
		}
	}
	return nil
}

// openBulk opens the host's namespace for reading and writing routes.
func openBulk() (*nl.Bulk, error) {
	host, err := netns.Current()
	if err != nil {
		return nil, err
	}
	defer func() { _ = host.Close() }()

	return nl.OpenBulk(host)
}
