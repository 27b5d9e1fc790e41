// Package underlay tells the planner how this host reaches the other nodes, and which networks it has itself.
package underlay

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net/netip"
	"reflect"
	"slices"
	"sync/atomic"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/reconcile"
)

// Settings choose the addresses of nodes and the paths between them.
type Settings struct {
	Family string
	Within cli.Prefixes
	Link   string
	Direct string

	SkipPodCIDRs bool // A secondary agent sets it.
}

// Flags defines the flags of the settings.
func (s *Settings) Flags(f *flag.FlagSet) {
	f.StringVar(&s.Family, "underlay-family", "prefer-ipv4",
		"address `family` between nodes, the same everywhere: prefer-ipv4, prefer-ipv6, ipv4 or ipv6")
	f.Var(&s.Within, "underlay-cidrs", "reach each node at its address in these comma-separated `prefixes`, "+
		"preferred first (default: its first address)")
	f.StringVar(&s.Link, "underlay-interface", "", "`name` of the interface to other nodes; the agent advertises its "+
		"addresses, or else uses its subnets as -underlay-cidrs")
	f.StringVar(&s.Direct, "direct", "never",
		"`when` packets bypass the tunnel, the same on all nodes: never, same-link or always")
}

func families() map[string]overlay.Family {
	return map[string]overlay.Family{
		"prefer-ipv4": overlay.PreferIPv4, "prefer-ipv6": overlay.PreferIPv6,
		"ipv4": overlay.OnlyIPv4, "ipv6": overlay.OnlyIPv6,
	}
}

// Validate returns an error for the first invalid flag.
func (s Settings) Validate() error {
	switch _, known := families()[s.Family]; {
	case !known:
		return cli.Invalid("-underlay-family", s.Family, "is not known", "use prefer-ipv4, prefer-ipv6, ipv4 or ipv6")
	case !slices.Contains([]string{"never", "same-link", "always"}, s.Direct):
		return cli.Invalid("-direct", s.Direct, "is not known", "use never, same-link or always")
	case s.Link != "" && len(s.Within) > 0:
		return errors.New("-underlay-interface: cannot be combined with -underlay-cidrs; omit one of them")
	}
	return nil
}

// Policy returns the planner's policy for node IPs within these prefixes.
func (s Settings) Policy(within []netip.Prefix) overlay.Policy {
	return overlay.Policy{
		DirectOnLink: s.Direct == "same-link", AlwaysDirect: s.Direct == "always", SkipPodCIDRs: s.SkipPodCIDRs,
		Address: &overlay.AddressPolicy{Family: families()[s.Family], Within: within},
	}
}

// An Observer tells a tracker about this host. Call [Observer.Observe] and [Observer.Follow] only at startup and from
// the engine's rounds; the other methods are safe for concurrent use.
type Observer struct {
	Settings
	Node           string
	Bridge, Device string         // the links of this network; empty: none
	Advertised     bool           // other nodes learn the addresses of Link
	Inherited      []netip.Prefix // Pod CIDRs of an earlier agent
	Tracker        *overlay.Tracker
	Log            *slog.Logger

	local     overlay.Local  // as last passed to the planner
	existing  []netip.Prefix // Pod CIDRs that an earlier agent has set up
	observed  bool
	public    netip.Addr                     // the local node's public IP behind NAT, as last logged
	linkAddrs atomic.Pointer[[]netip.Prefix] // addresses of Link
}

// Follow reads the addresses of -underlay-interface. Unless they are advertised, it passes their subnets to the
// planner. After an error the last addresses stay in use.
func (o *Observer) Follow() error {
	if o.Link == "" {
		return nil
	}

	has, err := stableAddresses(o.Link)
	if err != nil || len(has) == 0 {
		return reconcile.Finding{
			Code: codes.UnderlayInterface, Subject: o.Link,
			Message: fmt.Sprintf("-underlay-interface=%q: %v", o.Link, cmp.Or(err, errors.New("has no IP address"))),
			Fix:     "set it to the interface that leads to the other nodes",
		}
	}

	before := o.linkAddrs.Swap(&has)
	if !o.Advertised && (before == nil || !slices.Equal(has, *before)) {
		o.Tracker.SetPolicy(o.Policy(subnets(has)))
	}
	return nil
}

// Addresses returns the first address of each family that -underlay-interface has.
func (o *Observer) Addresses() (found []netip.Addr) {
	for _, p := range *cmp.Or(o.linkAddrs.Load(), new([]netip.Prefix)) {
		if !slices.ContainsFunc(found, func(first netip.Addr) bool { return first.Is4() == p.Addr().Is4() }) {
			found = append(found, p.Addr())
		}
	}
	return found
}

// stableAddresses returns a link's stable addresses, with /32 and /128 last because those often move between nodes.
func stableAddresses(link string) ([]netip.Prefix, error) {
	ns, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer ns.Close()

	has, err := ns.StableAddresses(link)
	withSubnet := slices.DeleteFunc(slices.Clone(has), netip.Prefix.IsSingleIP)
	single := slices.DeleteFunc(has, func(p netip.Prefix) bool { return !p.IsSingleIP() })
	return append(withSubnet, single...), err
}

// NotDirect returns an error if the node cannot honor -direct=always. Call it only at startup and from rounds.
func (o *Observer) NotDirect() error {
	t, _ := o.Tracker.Summary()
	if o.Direct != "always" || t.Self == nil || !slices.Contains(o.local.OffLink, t.Self.Underlay) {
		return nil
	}
	return reconcile.Finding{
		Code: codes.NotDirect, Subject: t.Self.Underlay.String(),
		Message: fmt.Sprintf("-direct=always: the node's address %v is on a loopback or dummy interface, "+
			"so packets take the tunnel", t.Self.Underlay),
		Fix: "use -direct=never, or give all nodes an address in a shared subnet",
	}
}

// Observe passes the networks of this host to the planner, so that a Pod CIDR of another node
// does not replace them. It omits routes through a gateway or a VPN, and routes to single pods: the
// kernel uses the longest prefix, and the backend warns of the routes that win.
// Observe runs at the start, and after each round of the engine that observed the kernel, so at
// the latest after a resync.
func (o *Observer) Observe(ctx context.Context) {
	ns, err := netif.Current()
	if err != nil {
		o.Log.Warn("cannot read this host's networks", "error", err)
		return
	}
	defer ns.Close()

	addresses, offLink, err := o.hostAddresses(ctx, ns)
	all, listErr := allAddresses(ctx)
	if err := cmp.Or(err, listErr); err != nil {
		o.Log.Warn("cannot read this host's networks", "error", err)
		return
	}

	if !o.observed {
		o.existing = o.existingCIDRs(ns)
	}
	defer o.logNAT()

	networks := subnets(slices.Concat(addresses...))
	if _, known := o.Tracker.Summary(); !known {
		networks = slices.DeleteFunc(networks, func(p netip.Prefix) bool {
			return slices.ContainsFunc(o.existing, p.Overlaps)
		})
	}

	local := overlay.Local{
		NodeName: o.Node, HostRoutes: networks, OnLink: o.onLink(addresses), Addresses: all, OffLink: offLink,
	}
	if o.observed && reflect.DeepEqual(local, o.local) {
		return
	}

	o.observed = true
	o.local = local
	o.Tracker.SetLocal(o.local)
}

// logNAT logs when the node is assumed to be behind NAT, because a node IP that the host lacks by mistake looks the
// same.
func (o *Observer) logNAT() {
	t, _ := o.Tracker.Summary()
	if t.Self == nil || t.Self.Public == o.public {
		return
	}

	o.public = t.Self.Public
	if o.public.IsValid() {
		o.Log.Info("this host does not have the node's address, so the agent assumes that it is behind NAT",
			"public", o.public, "private", t.Self.Underlay)
	}
}

// onLink returns the subnets of the link with the node's address. Before the node is known, it
// returns the subnets of all links, so that a restart does not move direct routes into the tunnel.
func (o *Observer) onLink(links [][]netip.Prefix) []netip.Prefix {
	t, _ := o.Tracker.Summary()
	if t.Self == nil || o.Direct != "same-link" {
		return subnets(slices.Concat(links...))
	}

	for _, addresses := range links {
		if slices.ContainsFunc(addresses, func(p netip.Prefix) bool { return p.Addr() == t.Self.Underlay }) {
			return subnets(addresses)
		}
	}
	return o.local.OnLink
}

// hostAddresses returns the addresses of each link of the host, without the links of this network
// and of other overlays. offLink has the addresses of loopback and dummy interfaces.
func (o *Observer) hostAddresses(
	ctx context.Context, ns *netif.Namespace,
) (found [][]netip.Prefix, offLink []netip.Addr, _ error) {
	const loopback = 1 // its index in every namespace
	links, err := ns.Snapshot(ctx)
	if err != nil {
		return nil, nil, err
	}

	for _, link := range links {
		if !link.Up || link.Master != 0 || link.Kind == "vxlan" || link.Name == o.Bridge || link.Name == o.Device {
			continue
		}
		if segment.IsBridge(link.Name, link.Group) { // It has no addresses, and a node may have a thousand of them.
			continue
		}
		if _, ofPod := netif.ParseOwner(link.Alias); ofPod || o.isFormerBridge(link, links) {
			continue
		}

		addresses, err := ns.On(link).Addresses()
		if errors.Is(err, netif.ErrNotFound) {
			continue // deleted since the listing
		}
		if err != nil {
			return nil, nil, err
		}

		for _, p := range addresses {
			if (link.Index == loopback || link.Kind == "dummy") && p.Addr().IsGlobalUnicast() {
				offLink = append(offLink, p.Addr())
			}
		}
		found = append(found, slices.DeleteFunc(addresses, func(p netip.Prefix) bool { return !isHostNetwork(p) }))
	}
	return found, offLink, nil
}

// allAddresses returns the sorted addresses that a node may have in its record, also of links that are down.
func allAddresses(ctx context.Context) (found []netip.Addr, _ error) {
	all, err := host.Addresses(nl.ViewOf(ctx))
	for address := range all {
		if address.IsGlobalUnicast() {
			found = append(found, address)
		}
	}
	slices.SortFunc(found, netip.Addr.Compare)
	return found, err
}

// subnets returns the sorted subnets of addresses.
func subnets(addresses []netip.Prefix) (found []netip.Prefix) {
	for _, p := range addresses {
		found = append(found, p.Masked())
	}
	slices.SortFunc(found, func(a, b netip.Prefix) int {
		return cmp.Or(a.Addr().Compare(b.Addr()), cmp.Compare(a.Bits(), b.Bits()))
	})
	return slices.Compact(found)
}

// isHostNetwork is false for loopback and link-local prefixes, which every host has, and for single IPs.
func isHostNetwork(p netip.Prefix) bool {
	return !p.IsSingleIP() && !p.Addr().IsLinkLocalUnicast() && !p.Addr().IsLoopback()
}

// existingCIDRs returns the Pod CIDRs that an earlier agent has set up. They work, so the agent
// keeps them even if the host has joined an overlapping network. As soon as there is a topology,
// the tracker resolves the conflict.
func (o *Observer) existingCIDRs(ns *netif.Namespace) []netip.Prefix {
	existing := slices.Clone(o.Inherited)
	if gateways, err := ns.Named(o.Bridge).Addresses(); err == nil {
		for _, p := range gateways {
			existing = append(existing, p.Masked())
		}
	}
	if routes, err := ns.Named(o.Device).Routes(); err == nil {
		for _, r := range routes {
			existing = append(existing, r.Dst)
		}
	}
	return existing
}

// isFormerBridge reports whether a link is the bridge of an earlier pod network: another bridge that is the gateway of
// a Pod CIDR of this node, and lacks an uplink. Its subnet is not a network of the host. The plugin skips the addresses
// of its pods, and gives each new pod a route.
func (o *Observer) isFormerBridge(link netif.Link, all []netif.Link) bool {
	uplink := func(port netif.Link) bool { return port.Master == link.Index && !port.Paired() }
	isOtherBridge := link.Kind == "bridge" && link.Name != o.Bridge && !segment.IsBridge(link.Name, link.Group)
	if !isOtherBridge || !link.Up || slices.ContainsFunc(all, uplink) {
		return false
	}

	has, _ := host.LinkAddresses(link) // after an error, it counts as a network of the host
	return slices.ContainsFunc(o.assignedCIDRs(), func(cidr netip.Prefix) bool {
		gateway := install.Subnet{Prefix: cidr}.FirstGateway()
		return slices.Contains(has, netip.PrefixFrom(gateway, cidr.Bits()))
	})
}

// assignedCIDRs returns the Pod CIDRs of this node, including those that overlap a network of the host.
func (o *Observer) assignedCIDRs() (cidrs []netip.Prefix) {
	t, _ := o.Tracker.Summary()
	if t.Self != nil {
		cidrs = slices.Clone(t.Self.PodCIDRs)
	}
	for _, p := range t.Problems {
		if cidr, err := netip.ParsePrefix(p.Value); err == nil && p.Node == o.Node && p.Kind == overlay.HostOverlap {
			cidrs = append(cidrs, cidr)
		}
	}
	return cidrs
}

// FormerBridges returns a finding for each bridge of an earlier pod network or plugin.
func (o *Observer) FormerBridges(links []netif.Link, podName func(netif.Link) string) (found reconcile.Findings) {
	for _, link := range links {
		if o.isFormerBridge(link, links) {
			found = append(found, o.formerBridgeFinding(link, links, podName))
		}
	}
	return found
}

func (o *Observer) formerBridgeFinding(
	link netif.Link, all []netif.Link, podName func(netif.Link) string,
) reconcile.Finding {
	f := reconcile.Finding{Code: codes.FormerBridge, Subject: link.Name}
	ours := link.Alias == bridge.Mark
	firstPort := slices.IndexFunc(all, func(port netif.Link) bool { return port.Master == link.Index })
	if ours && firstPort < 0 {
		f.Level = reconcile.Note
		f.Message = link.Name + ": this network no longer uses the bridge, and no pods are left on it"
		f.Fix = "run ip link delete " + link.Name + ", or let the next reboot remove it"
		return f
	}

	owner, pods := "another network with this node's Pod CIDR", "its pods"
	if ours {
		port := all[firstPort]
		owner = "this network's former plugin configuration"
		pods = fmt.Sprintf("its pods, such as %s at %s,", podName(port), port.Name)
	}
	f.Message = fmt.Sprintf("%s is the bridge of %s, and %s cannot reach the pods of %s",
		link.Name, owner, pods, cmp.Or(o.Bridge, "the current plugin"))
	f.Fix = "recreate the pods on that bridge, including those of DaemonSets, then run ip link delete " + link.Name
	return f
}
