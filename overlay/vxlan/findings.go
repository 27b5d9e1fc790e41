package vxlan

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	codeNoRouteToPeers = "no-route-to-peers"
	codeVNITaken       = "vni-taken"
)

// Warnings returns the reasons why this host loses packets of the network although all
// targets have converged; [Backend.Describe] has them as findings. Each is one line with the cause and the fix:
//
//   - no link has the node's underlay address, or a link to the peers is down;
//   - the path to a peer is too narrow for [Config].MTU, or for IPv6;
//   - foreign routes or routing rules redirect packets for pods;
//   - the underlay filters strictly by reverse path without [Config].Masqueraded, see [Backend.StrictFilters].
//
// The backend does not change these foreign causes. It keeps its own state, which works
// again when the cause is gone. Warnings is empty before the first topology. Routes and
// rules come from the last observation of the engine, which a kernel event triggers; a
// route that is older than the peer is found by the next resync. Warnings reads the other
// values from the kernel.
func (b *Backend) Warnings() []string { return b.findings().Strings() }

func (b *Backend) findings() reconcile.Findings {
	b.mu.Lock()
	known := b.self != nil
	b.mu.Unlock()
	if !known {
		return nil
	}
	found := b.kernel.findings()
	for _, link := range b.StrictFilters() {
		if link == b.config.Device || !b.config.Masqueraded {
			found = append(found, b.config.strictFilter(link))
		}
	}
	return found
}

// strictFilter returns the finding about a strict filter on a link.
func (c Config) strictFilter(link string) reconcile.Finding {
	lost := "packets of pods of other nodes to addresses of this node"
	switch {
	case link == c.Device && c.Masqueraded:
		lost = "connections from the addresses of other nodes to pods of this node"
	case link == c.Device:
		lost = "answers of other nodes to pods of this node"
	}
	return hostnet.StrictFilter(link, lost)
}

// StrictFilters returns the links, of those to the peers and the tunnel, on which the kernel filters
// strictly by reverse path (RFC 3704), and so drops packets between IPv4 pods and the
// addresses of other nodes. It is empty without IPv4 pods, and if all peers are direct.
// An unreadable filter counts as loose. StrictFilters may send requests to the kernel.
//
// A pod's packet to the address of another node leaves by the underlay, with the address
// of the pod, and the answer takes the tunnel: nodes route each other's Pod CIDRs
// through the tunnel, but not each other's addresses. Both ends therefore receive
// packets on a link by which they would not answer. Pods of different nodes use the
// tunnel in both directions and do not lose packets.
//
// With [Config].Masqueraded only connections from a node's IPv4 address to a pod of another node
// are at risk, because the replies are not masqueraded. Package overlay/filter saves them: on such
// a node it gives them the tunnel's address.
//
// The engine sets the filter of the backend's device. It does not change the filter of
// the underlay, because that protects the node. A net.ipv4.conf.LINK.rp_filter of 2 is a
// loose filter, which is sufficient; the kernel uses the greater of it and
// net.ipv4.conf.all.rp_filter. IPv6 does not have this setting.
func (b *Backend) StrictFilters() []string {
	b.mu.Lock()
	self, alone, tunneled := b.self, len(b.want.routes) == 0, b.want.tunneled > 0
	b.mu.Unlock()
	if self == nil || !slices.ContainsFunc(self.PodCIDRs, func(p netip.Prefix) bool { return p.Addr().Is4() }) {
		return nil
	}
	affected := tunneled || alone
	if b.config.Masqueraded {
		affected = tunneled && self.Address(netip.IPv4Unspecified()).IsValid()
	}
	if !affected {
		return nil
	}
	return b.kernel.strictFilters()
}
