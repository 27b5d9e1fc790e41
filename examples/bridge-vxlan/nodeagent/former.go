package nodeagent

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
)

// isFormerBridge reports whether a link is the bridge of an earlier pod network: another bridge that is the gateway of a Pod CIDR of
// this node, and has no uplink. Its subnet is not a network of the host. The plugin skips the addresses of its pods, and gives
// each new pod a route.
func (a *agent) isFormerBridge(host *netif.Namespace, link netif.Link, all []netif.Link) bool {
	uplink := func(port netif.Link) bool { return port.Master == link.Index && !port.Paired() }
	if link.Kind != "bridge" || link.Name == a.opts.bridge || !link.Up || slices.ContainsFunc(all, uplink) {
		return false
	}
	has, _ := host.Addresses(link.Name) // after an error, it counts as a network of the host
	return slices.ContainsFunc(a.assignedCIDRs(), func(cidr netip.Prefix) bool {
		return slices.Contains(has, netip.PrefixFrom(install.Subnet{Prefix: cidr}.FirstGateway(), cidr.Bits()))
	})
}

// assignedCIDRs returns the Pod CIDRs of this node, including those that overlap a network of the host.
func (a *agent) assignedCIDRs() (cidrs []netip.Prefix) {
	t, _ := a.tracker.Summary()
	if t.Self != nil {
		cidrs = slices.Clone(t.Self.PodCIDRs)
	}
	for _, p := range t.Problems {
		if cidr, err := netip.ParsePrefix(p.Value); err == nil && p.Node == a.opts.node && p.Kind == overlay.HostOverlap {
			cidrs = append(cidrs, cidr)
		}
	}
	return cidrs
}

// formerBridgeWarnings returns a warning for each bridge of an earlier pod network.
func (a *agent) formerBridgeWarnings(host *netif.Namespace) (warnings []string) {
	links, _ := host.Links() // the target bridge reports the error
	for _, link := range links {
		if a.isFormerBridge(host, link, links) {
			warnings = append(warnings, fmt.Sprintf("%s: is the bridge of another network with this node's Pod CIDR, and its pods do not reach the pods of %s; "+
				"create them again, then run ip link delete %[1]s", link.Name, a.opts.bridge))
		}
	}
	return warnings
}
