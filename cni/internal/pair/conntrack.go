package pair

import (
	"context"
	"encoding/json"
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// A container must not inherit the conntrack entries of an earlier one with the same address. So DEL and GC flush them
// before the IPAM plugin releases the address. ADD does not, because that would double its CPU time on a busy node.
//
// If the addresses cannot be found, the entries stay until they time out. That never fails a command.

// tracked reports whether the node's conntrack sees the network's packets. A flush matches by address alone, and an
// isolated network may have the addresses of another one.
func (a *Attachment) tracked() bool { return a.Gateway || a.Masquerade }

// ownAddresses returns the container's addresses during a DEL, if the network is tracked. Call it while the pair
// exists. Unless they are from the previous result, they may be another container's: a runtime can reuse the path of a
// namespace, and a stale lease can name an address in use.
func (a *Attachment) ownAddresses(ctx context.Context) (addrs []netip.Addr, fromResult bool) {
	if !a.tracked() {
		return nil, false
	}
	if addrs := a.addressesInResult(); len(addrs) > 0 {
		return addrs, true
	}

	owner := ipam.Owner{ContainerID: a.Owner.ContainerID, IfName: a.Owner.IfName}
	addrs = a.addressesInNamespace()
	a.viewLeases(ctx, func(tx ipam.ReadTx) error {
		leases, err := tx.Owned(owner)
		for _, lease := range leases {
			if !slices.Contains(addrs, lease.Address) {
				addrs = append(addrs, lease.Address)
			}
		}
		return err
	})
	return addrs, false
}

func (a *Attachment) addressesInResult() (addrs []netip.Addr) {
	if a.prev == nil {
		return nil
	}

	for i, link := range a.prev.Interfaces {
		if link.Name == a.Owner.IfName && link.Sandbox != "" { // a DEL may lack the path of the namespace
			addrs = append(addrs, Hosts(a.prev.Addresses(i))...)
		}
	}
	return addrs
}

func (a *Attachment) addressesInNamespace() []netip.Addr {
	if a.netns.Gone {
		return nil
	}

	pod, err := netif.Open(a.netns.Path)
	if err != nil {
		return nil
	}
	defer pod.Close()

	has, _ := pod.Named(a.Owner.IfName).Addresses()
	return Hosts(has)
}

// staleAddresses returns the addresses that the IPAM plugin is about to release in a GC, if the network is tracked.
func (a *Attachment) staleAddresses(ctx context.Context, valid []cni.Attachment) (addrs []netip.Addr) {
	if !a.tracked() {
		return nil
	}

	keep := map[cni.Attachment]bool{}
	for _, v := range valid {
		keep[v] = true
		keep[cni.Attachment{ContainerID: v.ContainerID}] = true // old versions of host-local record no interface
	}

	a.viewLeases(ctx, func(tx ipam.ReadTx) error {
		for lease, err := range tx.All() {
			if err == nil && !keep[cni.Attachment{ContainerID: lease.Owner.ContainerID, IfName: lease.Owner.IfName}] {
				addrs = append(addrs, lease.Address)
			}
		}
		return nil
	})
	return addrs
}

// leaseTimeout limits the wait for the lock of the leases, so that a process that hangs with it cannot keep a DEL from
// deleting the link.
const leaseTimeout = 5 * time.Second

// viewLeases calls read if the IPAM plugin keeps its leases in the format of host-local. They are the only record of a
// dead container's addresses, and CNI has no command that asks for them.
func (a *Attachment) viewLeases(ctx context.Context, read func(ipam.ReadTx) error) {
	var config plugin.Config
	_ = json.Unmarshal(a.raw, &config) // DEL and GC work with invalid keys
	if !config.UsesStore(a.Owner.Network) {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, leaseTimeout)
	defer cancel()

	store, err := config.Store(a.Owner.Network)
	if err == nil {
		err = store.View(ctx, read)
	}
	if err != nil {
		a.Log.Warn("the leases cannot be read, so conntrack entries may remain until they time out", "error", err)
	}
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
