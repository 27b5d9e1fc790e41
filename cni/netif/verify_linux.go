package netif

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
)

// Verify compares an interface of the namespace at path netns with its wanted state: it is
// up, it has the addresses without a duplicate on the link, and the namespace has
// routes to the destinations. The error lists every fault.
//
// The other end of a pair must be up, too. Any other interface may lack a carrier, which ADD does not control:
// a NIC may be on standby or still negotiating. So may a pair that was borrowed from the node, as its alias shows.
//
// Verify tolerates the changes of later plugins: the MAC address, the MTU, further addresses
// and routes, and the gateway, interface, table and priority of a route. An IPv6 address that
// is still being checked for duplicates is accepted.
//
// Verify fits cni.CheckWith.
func Verify(ctx context.Context, netns, ifName string, addrs, routes []netip.Prefix) error {
	if err := ctx.Err(); err != nil {
		return err
	}

	n, err := Open(netns)
	if err != nil {
		return err
	}
	defer n.Close()

	link, err := n.find(ifName)
	if err != nil {
		return err
	}
	return errors.Join(verifyLink(linkOf(link)), n.verifyAddresses(link, addrs), n.verifyRoutes(ifName, routes))
}

func verifyLink(link Link) error {
	switch {
	case !link.Up:
		return fmt.Errorf("interface %q is down", link.Name)
	case !link.Carrier && link.Paired() && link.Alias == "":
		return fmt.Errorf("interface %q has no carrier: its other end is down", link.Name)
	}
	return nil
}

// verifyAddresses reports each wanted address that is missing or has failed duplicate address detection.
func (n *Namespace) verifyAddresses(link netlink.Link, wanted []netip.Prefix) error {
	has, err := n.conn.Addrs(link, unix.AF_UNSPEC)
	if err != nil {
		return err
	}
	failed := map[netip.Prefix]bool{}
	for _, addr := range has {
		if p := inet.Prefix(addr.IPNet); p.IsValid() {
			failed[p] = addr.Flags&unix.IFA_F_DADFAILED != 0
		}
	}

	var errs []error
	for _, addr := range wanted {
		duplicate, present := failed[addr]
		switch {
		case !present:
			errs = append(errs, fmt.Errorf("interface %q has lost its address %s", link.Attrs().Name, addr))
		case duplicate:
			errs = append(errs, fmt.Errorf("interface %q: another host on the link has its address %s", link.Attrs().Name, addr))
		}
	}
	return errors.Join(errs...)
}

// verifyRoutes reports each destination that has no unicast route in any table, through any interface. ifName only
// appears in the message.
func (n *Namespace) verifyRoutes(ifName string, wanted []netip.Prefix) error {
	if len(wanted) == 0 {
		return nil
	}

	has, err := n.conn.Routes(&netlink.Route{Table: unix.RT_TABLE_UNSPEC}, netlink.RT_FILTER_TABLE, unix.AF_UNSPEC)
	if err != nil {
		return err
	}
	present := map[netip.Prefix]bool{}
	for _, r := range has {
		if r.Type == unix.RTN_UNICAST {
			present[routeDst(r)] = true
		}
	}

	var errs []error
	for _, dst := range wanted {
		if !present[dst.Masked()] {
			errs = append(errs, fmt.Errorf("the route to %s, set up with interface %q, is gone", dst, ifName))
		}
	}
	return errors.Join(errs...)
}

// CheckVacant checks that the names are free in the namespace at path netns. The error for the first
// name that is taken matches [ErrExists]. Call it before a delegate creates the interfaces
// of a container: the undo of a failed ADD would delete an interface of another network.
func CheckVacant(netns string, names ...string) error {
	n, err := Open(netns)
	if err != nil {
		return err
	}
	defer n.Close()

	for _, name := range names {
		_, err := n.find(name)
		if err == nil {
			return fmt.Errorf("interface %q: %w", name, ErrExists)
		}
		if !errors.Is(err, ErrNotFound) {
			return err
		}
	}
	return nil
}
