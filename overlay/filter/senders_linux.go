package filter

import (
	"encoding/binary"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// This file has the rules against senders that pass for a node. The guests of a host are those that it routes for
// besides our pods, such as Docker's containers and VMs.

// afterIPVS is the priority of an input chain that sees the backend that IPVS has picked, which happens at 99.
const afterIPVS = ruleset.PrioritySNAT + 1

// These are the comments of the rules whose packets count as [Drops].OfUnknownSources.
const (
	dropUnknownSources = "drop tunnel packets of unknown nodes"
	dropGuests         = "drop tunnel packets that nodes have not sent"
	dropRedirected     = "drop packets that a Service leads to the tunnel"
	dropForgedPods     = "drop packets of pods that bypass the tunnel"
)

// checksNodes reports whether the nodes may rely on the source addresses of tunnel packets. Beside an authenticated
// tunnel, some of them may still accept another one.
func (t *table) checksNodes() bool { return !t.config.admitAll || t.config.authenticated }

// excludeGuests drops the tunnel packets that this host would forward to a node, unless they come from a node. Another
// program's masquerading would give them this node's address. Other destinations may belong to a nested cluster.
func (t *table) excludeGuests(through ruleset.Chain) {
	if !t.checksNodes() {
		return
	}

	for _, f := range ruleset.Families() {
		through.Rule(dropGuests, inGroup(nodeGroup, f, f.Dest), nft.NotIn(nodeGroup.set(f), f.Source), nft.Drop())
	}
}

// excludeOtherAddresses drops tunnel packets to those addresses of this host that no node sends to. The other nodes
// don't know them, and so let their guests reach them. If this host reaches its peers through DNAT rules, theirs may
// lead to any of its addresses.
func (t *table) excludeOtherAddresses(toNode ruleset.Chain) {
	if !t.config.address.IsValid() || t.config.anyAddress {
		return
	}

	for i, f := range ruleset.Families() {
		others := f.Only()
		for _, own := range []netip.Addr{t.config.address, t.config.otherAddress} {
			if own.IsValid() && ruleset.FamilyOf(own) == i {
				others = append(others, nft.IsNot(f.Dest, own.AsSlice()...)...)
			}
		}
		toNode.Rule(dropGuests, others, nft.Drop())
	}
}

// excludeForgedNodes drops the tunnel packets of guests that take a node's address, which NET_RAW permits. The route to
// that node leads through another link. That is no proof on its own, because routing between nodes may be asymmetric,
// so the packet must also come from a bridge. The usual uplink has left prerouting by now.
func (t *table) excludeForgedNodes(prerouting, through ruleset.Chain) {
	if !t.checksNodes() {
		return
	}

	// The rules for pods drop and count what comes from their bridges, which are no uplinks.
	f := ruleset.Families()[ruleset.FamilyOf(t.config.address)]
	fromBridge := slices.Concat(nft.Is(nft.InLinkKind, nft.LinkName("bridge")...), nft.In(uplinksSet, nft.InLink),
		inGroup(nodeGroup, f, f.Source))
	for _, u := range t.forgeable() {
		prerouting.Rule("learn bridges that lead to nodes", u.packets(), fromBridge, fromItsRoute(),
			nft.Remember(learnedSet, nft.InLink))
		prerouting.Rule(dropGuests, u.packets(), fromBridge, nft.NotIn(learnedSet, nft.InLink), toThisHost(), nft.Drop())
	}

	// Packets that stay on their bridge pass: the host needs no route to the nodes that it bridges.
	if link := t.config.uplink; link != "" {
		through.Rule(dropGuests, fromBridge, nft.NotIn(learnedSet, nft.InLink), nft.In(nodeGroup.set(f), f.Dest),
			nft.IsNot(nft.InLink, nft.LinkName(link)...), leavesOn(link), nft.Drop())
	}
}

// fromItsRoute matches packets from the link through which the host routes to their source.
func fromItsRoute() nft.Expr { return nft.IsNot(nft.ReverseLink, 0, 0, 0, 0) }

func toThisHost() nft.Expr {
	return nft.Is(nft.DestType, binary.NativeEndian.AppendUint32(nil, unix.RTN_LOCAL)...)
}

// redirectable returns the tunnels that a Service can lead to.
func (t *table) redirectable() []tunnelID {
	if !t.config.hasConntrack {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(t.forgeable()), func(u tunnelID) bool { return u.Port == 0 })
}

// excludeRedirected drops tunnel packets for nodes that were sent to another port, such as a node port. They have
// passed the rules of the sender's node, and may have its address. IPVS picks a backend after the input chain, and then
// either delivers the packet or passes it to the output hook. kube-proxy has it keep conntrack entries.
func (t *table) excludeRedirected(output, through, lastInput ruleset.Chain) {
	for _, u := range t.redirectable() {
		// The direction comes first, because the tunnel's own packets are usually untracked, and so have none.
		redirected := slices.Concat(nft.Is(nft.Direction, 0), u.packets(),
			nft.IsNot(nft.OriginalPort, portBytes(u.Port)...))
		lastInput.Rule(dropRedirected, redirected, nft.Drop())

		f := ruleset.Families()[ruleset.FamilyOf(t.config.address)]
		for _, c := range []ruleset.Chain{output, through} {
			c.Rule(dropRedirected, redirected, inGroup(nodeGroup, f, f.Dest), nft.Drop())
		}
	}
}
