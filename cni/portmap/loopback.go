package portmap

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"syscall"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nat"
)

// routeLocalnet lets packets from 127.0.0.1 leave the node through an interface, once they are masqueraded.
// It also lets packets to 127.0.0.1 in, so it is on only while the table has the rule that drops these.
const routeLocalnet = "ipv4/conf/route_localnet"

// loopbackAddr returns the address of a container that must be reachable from 127.0.0.1, if there is one.
func loopbackAddr(targets []nat.Target) (netip.Addr, bool) {
	loopback := netip.MustParseAddr("127.0.0.1")
	hasLoopback := func(r addrSet) bool { return len(r.within(addrSet{{First: loopback, Last: loopback}})) > 0 }
	atLoopback := func(p nat.PortMapping) bool { return hasLoopback(p.At) }

	for _, t := range targets {
		if t.Addr.Is4() && hasLoopback(t.Masquerade) && slices.ContainsFunc(t.Ports, atLoopback) {
			return t.Addr, true
		}
	}
	return netip.Addr{}, false
}

// loopbackLink returns the node's interface to a container that must be reachable from 127.0.0.1.
// It returns "" if no container must be, or if the node does not have a route to it.
func (n node) loopbackLink(targets []nat.Target) (string, error) {
	addr, ok := loopbackAddr(targets)
	if !ok {
		return "", nil
	}

	link, err := n.LinkTo(addr)
	if err != nil && !isUnreachable(err) {
		return "", fmt.Errorf("find the interface to the container: %w", err)
	}
	return link.Name, nil
}

// isUnreachable reports whether the error of a route lookup stands for no route, or one of the types unreachable,
// prohibit and blackhole.
func isUnreachable(err error) bool {
	noRoute := []error{syscall.ENETUNREACH, syscall.EHOSTUNREACH, syscall.EACCES, syscall.EINVAL}
	return slices.ContainsFunc(noRoute, func(errno error) bool { return errors.Is(err, errno) })
}

// openLoopback enables route_localnet on the interface to the container. The table must exist.
func (n node) openLoopback(r *request, targets []nat.Target) error {
	addr, ok := loopbackAddr(targets)
	if !ok {
		return nil
	}

	routed, err := n.loopbackLink(targets)
	if err != nil {
		return err
	}
	if err := n.openLink(routed); err != nil {
		return err
	}

	uplink, _ := n.LinkTo(nat.Elsewhere(addr)) // fails without a default route
	if routed != "" && routed != uplink.Name {
		return nil
	}

	// Another program may have flushed the route to the container. This plugin enables route_localnet only in ADD, so
	// enable it on the link that the route will use when it returns.
	return n.openLink(n.gatewayLink(r))
}

// gatewayLink returns the node's end of the container's pair, or the bridge that this end is a port of. It returns ""
// unless that interface has an IPv4 address: without one, the node is probably not meant to route to the container.
func (n node) gatewayLink(r *request) string {
	end := n.hostEnd(r)
	if end.Index == 0 {
		return ""
	}

	link, err := n.LinkByIndex(end.Index)
	if err == nil && link.Master != 0 {
		link, err = n.LinkByIndex(link.Master)
	}
	if err != nil {
		return ""
	}

	addrs, _ := n.Named(link.Name).Addresses() // none after an error
	if !slices.ContainsFunc(addrs, func(addr netip.Prefix) bool { return addr.Addr().Is4() }) {
		return ""
	}
	return link.Name
}

// openLink enables route_localnet, and records that for closeLoopback. It does nothing for an empty name.
func (n node) openLink(link string) error {
	if link == "" {
		return nil
	}
	if value, err := n.Named(link).Setting(routeLocalnet); err != nil || value == "1" {
		return err
	}

	if err := n.ports.NoteOpened(link); err != nil {
		return err
	}
	_, err := n.Named(link).SetSetting(routeLocalnet, "1")
	return err
}

// closeLoopback disables route_localnet again after the last mapping, unless the reference plugin needs it.
// It forgets interfaces that are gone. The leaving one, such as ptp's link in a DEL, loses the setting in any case;
// "" names none.
func (n node) closeLoopback(leaving string) error {
	links, needed, err := n.ports.Opened()
	if len(links) == 0 {
		return err
	}

	needed = needed || err != nil

	// With ptp there is an interface for each container. A DEL that closes its own leaves nothing behind, so it need not
	// look for those that are gone.
	if needed && slices.Contains(links, leaving) {
		links = []string{leaving}
	}

	besideReference := sync.OnceValue(n.ports.BesideReference) // it may read all rules of iptables
	for _, link := range links {
		_, linkErr := n.Link(link)
		if linkErr == nil && needed && link != leaving {
			continue
		}

		if linkErr == nil && !besideReference() {
			_, linkErr = n.Named(link).SetSetting(routeLocalnet, "0")
		}
		if linkErr == nil || errors.Is(linkErr, netif.ErrNotFound) {
			linkErr = n.ports.NoteClosed(link)
		}
		err = errors.Join(err, linkErr)
	}
	return err
}

// guardLoopback restores the rules that protect 127.0.0.1 if they are gone while route_localnet is still on.
// After the DEL of the last container, no CHECK would report that.
func (n node) guardLoopback(targets []nat.Target) error {
	link, _ := n.loopbackLink(targets) // a DEL does not fail for a network that is gone
	if link == "" {
		return nil
	}
	if value, _ := n.Named(link).Setting(routeLocalnet); value != "1" {
		return nil
	}

	return n.ports.Guard()
}

func (n node) checkLoopback(targets []nat.Target) error {
	link, err := n.loopbackLink(targets)
	if link == "" {
		return err
	}

	value, err := n.Named(link).Setting(routeLocalnet)
	if err == nil && value != "1" {
		return fmt.Errorf("the ports cannot be reached at 127.0.0.1: route_localnet of %s is %s; set it to 1", link, value)
	}
	return err
}
