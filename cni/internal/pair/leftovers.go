package pair

import (
	"context"
	"errors"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nat"
)

// When a container gets the address of an earlier one, it must not inherit that one's host ports. The portmap
// plugin cannot ensure that alone: once it is removed from the conflist, it sees neither the DEL nor the next ADD.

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
