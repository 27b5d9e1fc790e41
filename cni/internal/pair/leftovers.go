package pair

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nat"
)

// When a container gets the address of an earlier one, it must not inherit that one's host ports and conntrack
// entries. The portmap plugin cannot ensure that alone: once it is removed from the conflist, it sees neither the
// DEL nor the next ADD.

// removeStaleRules removes the host ports and the masquerading that earlier containers have left at the addresses.
// A container also starts if the tables cannot be read.
func (a *Attachment) removeStaleRules(ctx context.Context) error {
	if len(a.Layout.IPs) == 0 {
		return nil
	}

	missing := nat.Missing(nat.PortsTable, nat.MasqueradeTable)
	// With ipMasq there is nothing to delete, because the new element replaces the old one.
	if !missing[nat.MasqueradeTable] && !a.Masquerade && a.openRules() == nil {
		err := a.rules.Masquerade.DeleteStale(a.ruleOwner(), a.isGone, a.Layout.Addresses()...)
		if err := ignoreUnsupported(err); err != nil {
			a.Log.Warn("stale masquerade rules of a deleted container with the same IP may apply to this container",
				"error", err)
		}
	}

	if missing[nat.PortsTable] {
		return nil
	}

	var found bool
	owner := a.ruleOwner()
	addrs := Hosts(a.Layout.Addresses())
	err := a.withPorts(func(p *nat.PortMap) error {
		own, ownErr := p.Has(owner) // from before a reboot, as the pair is new
		others, otherErr := p.HasStale(owner, a.isGone, addrs...)
		found = own || others
		if !found {
			return errors.Join(ownErr, otherErr)
		}

		return p.Change(a.locker(ctx), func() error {
			return errors.Join(p.DeleteOwn(owner), p.DeleteStale(owner, a.isGone, addrs...))
		})
	})
	if err != nil && !found {
		a.Log.Warn("stale host ports of a deleted container with the same IP may forward to this container", "error", err)
		return nil
	}
	return err
}

// isGone reports whether an attachment of another network has lost its address to this one: the node routes the address
// here, and does not have the pair of the other attachment.
func (a *Attachment) isGone(o nat.Owner) bool {
	_, err := a.Node.Link(netif.HostName(o.ContainerID, o.IfName))
	return a.Gateway && errors.Is(err, netif.ErrNotFound)
}

func (a *Attachment) deletePorts(ctx context.Context) error {
	return a.withPorts(func(p *nat.PortMap) error {
		// The error can be ignored: the next ADD that gets the address removes any ports that we miss.
		if has, _ := p.Has(a.ruleOwner()); !has {
			return nil
		}
		return p.Change(a.locker(ctx), func() error { return p.DeleteOwn(a.ruleOwner()) })
	})
}

func (a *Attachment) collectPorts(ctx context.Context, valid []nat.Owner) error {
	if nat.Missing(nat.PortsTable)[nat.PortsTable] {
		return nil
	}
	return a.withPorts(func(p *nat.PortMap) error {
		return p.Change(a.locker(ctx), func() error { return p.GC(a.Owner.Network, valid...) })
	})
}

func (a *Attachment) withPorts(use func(*nat.PortMap) error) error {
	p, err := nat.OpenPortMap()
	if err != nil {
		return ignoreUnsupported(err)
	}
	defer p.Close()

	return ignoreUnsupported(use(p))
}

func (a *Attachment) locker(ctx context.Context) func() (func(), error) {
	return func() (func(), error) { return a.Node.Lock(ctx) }
}

// routedAddresses returns the container's addresses during a DEL, as far as they are known and the node routes them.
// Call it while the pair exists.
func (a *Attachment) routedAddresses() (addrs []netip.Addr) {
	if !a.Gateway && !a.Masquerade { // an isolated network may have the addresses of another one
		return nil
	}

	if a.prev != nil {
		for i, link := range a.prev.Interfaces {
			if link.Name == a.Owner.IfName && link.Sandbox != "" { // a DEL may lack the path of the namespace
				addrs = append(addrs, Hosts(a.prev.Addresses(i))...)
			}
		}
	}
	if len(addrs) > 0 || a.netns.Gone {
		return addrs
	}

	pod, err := netif.Open(a.netns.Path)
	if err != nil {
		return nil
	}
	defer pod.Close()

	has, _ := pod.Named(a.Owner.IfName).Addresses() // after an error the connections stay until they time out
	return Hosts(has)
}

// unusedAddresses returns the addresses that no container has now. A runtime may repeat a DEL after the next
// container has got them.
func (a *Attachment) unusedAddresses(addrs []netip.Addr) []netip.Addr {
	if len(addrs) == 0 {
		return nil
	}

	holderOf, err := a.Node.Holders(netif.Reach{Bridge: a.Bridge, Routed: true})
	if err != nil {
		return nil
	}

	return slices.DeleteFunc(addrs, func(addr netip.Addr) bool {
		holder, err := holderOf(addr)
		return err != nil || holder.Index != 0
	})
}

// flushConntrack deletes the conntrack entries of addrs, and of the addresses that the command stopped masquerading.
func (a *Attachment) flushConntrack(addrs []netip.Addr) {
	if a.rules != nil {
		freed := slices.DeleteFunc(a.rules.Masquerade.Freed(), func(addr netip.Addr) bool {
			return slices.Contains(addrs, addr)
		})
		addrs = append(addrs, a.unusedAddresses(freed)...)
	}

	if err := nat.DeleteFlowsOf(addrs...); err != nil {
		a.Log.Warn("the container's conntrack entries remain until they time out", "error", err)
	}
}
