package hostfirewall

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// refreshAdmission updates the parts of the admission that have changed. The caller holds f.mu.
func (f *Forwarding) refreshAdmission(ctx context.Context, want forwardState) error {
	if want.bridges != "" {
		f.admission = firewall.Admission{Bridges: want.bridges + "+"}
		return nil
	}

	n, podCIDRs := f.network.Nodes(), want.podCIDRs
	if len(podCIDRs) == 0 || n == nil {
		f.admission, f.nodes = firewall.Admission{}, nil
		return nil
	}

	a := f.admission
	a.PodCIDRs = podCIDRs
	if f.network.Tunnel.Known() { // otherwise the device may carry other traffic
		// When a NodePort or load balancer leads to another node's pod, neither address is in this node's Pod CIDRs.
		a.Tunnel = f.network.Tunnel.Device
	}

	inside := f.network.InsideLinks()
	if !f.knowsLinks || !slices.Equal(podCIDRs, f.admission.PodCIDRs) || !slices.Equal(inside, f.inside) {
		err := hostnet.WithRoutes(f.network.NetNS, func(r *hostnet.Routes) error {
			all, err := r.Links(ctx)
			a.PodLinks, a.Uplinks, a.Addresses = f.sortLinks(all, a, inside, exitLinks(r, n))
			return err
		})
		if err != nil {
			return err
		}
	}

	if n != f.nodes {
		senders := firewall.Senders(sync.OnceValues(func() (_, _ []nft.Range) { return f.senders(n.Self, a.Tunnel != "") }))
		a.Senders = &senders
	}

	f.admission, f.nodes = a, n
	f.inside, f.knowsLinks = inside, true
	return nil
}

// senders implements [firewall.Senders].
func (f *Forwarding) senders(self overlay.Peer, hasTunnel bool) (toPorts, toPods []nft.Range) {
	// All nodes have the same configuration, so it tells whether their pods reach this node with their own addresses.
	unmasqueraded := !f.network.Masquerades || slices.ContainsFunc(f.network.KeepSource, func(p netip.Prefix) bool {
		return p.Contains(self.Underlay) || p.Contains(self.Alternate)
	})

	for _, p := range f.network.Peers() {
		var addresses, pods []nft.Range
		for _, a := range []netip.Addr{p.Underlay, p.Public, p.Alternate} {
			if a.IsValid() {
				addresses = append(addresses, nft.Range{First: a, Last: a})
			}
		}
		for _, cidr := range p.PodCIDRs {
			if cidr.IsValid() {
				pods = append(pods, nft.RangeOf(cidr))
			}
		}

		toPorts = append(toPorts, addresses...)
		if unmasqueraded {
			toPorts = append(toPorts, pods...)
		}
		if !hasTunnel || p.Path == overlay.Direct {
			toPods = append(append(toPods, addresses...), pods...)
		}
	}
	return nft.Merge(toPorts), nft.Merge(toPods)
}

// exitLinks returns the links that lead to the internet and to other nodes.
func exitLinks(r *hostnet.Routes, n *Nodes) []string {
	all := []string{r.To(firewall.InternetAddress(true)).Link, r.To(firewall.InternetAddress(false)).Link}
	return slices.Concat(all, r.LinksTo(n.TunnelSamples), r.LinksTo(n.DirectSamples))
}

// sortLinks returns the patterns for the links of pods, the links on which external hosts arrive, and the host's
// addresses. A bridge that pods share with the node's address is in both lists of links.
//
// Unlike the filter's set of uplinks, it counts a virtual link without an address as a pod's, because an unknown plugin
// may have created it.
func (f *Forwarding) sortLinks(all []hostnet.Link, a firewall.Admission, inside, exits []string) (
	podLinks, uplinks []string, addresses []netip.Addr,
) {
	bridges, hasPods := map[int]bool{}, map[int]bool{}
	for _, l := range all {
		bridges[l.Index] = l.Kind == "bridge"
		hasPods[l.Master] = hasPods[l.Master] || f.network.IsPodAlias(l.Alias)
	}

	isOwnPod := func(addr netip.Addr) bool {
		return slices.ContainsFunc(a.PodCIDRs, func(cidr netip.Prefix) bool { return cidr.Contains(addr) })
	}

	// The rules are ready for the first pod of our plugins.
	podLinks = slices.Clone(inside)
	generated := []string{routedPodLink}
	for _, l := range all {
		if bridges[l.Master] || l.Kind == "ifb" || l.Name == nat.IPVSLink || l.Name == a.Tunnel {
			continue
		}

		foreign := slices.DeleteFunc(slices.Clone(l.Addrs), isOwnPod)
		addresses = append(addresses, foreign...)
		isExit := slices.Contains(exits, l.Name)
		leadsOut := !f.network.IsPodAlias(l.Alias) && (isExit || len(foreign) > 0)
		hasGateway := len(foreign) < len(l.Addrs)
		servesPods := hasGateway && (!isExit || l.Kind == "bridge") // an uplink may have a tunnel address
		isSpareNIC := l.Kind == "device" && l.Up && l.Master == 0
		ofOnePod := l.Paired() || l.Kind == "tuntap" || f.network.IsPodAlias(l.Alias)

		switch {
		case l.Name == "lo" || l.Kind == "dummy":
			continue
		case slices.Contains(inside, l.Name):
		case ofOnePod && !leadsOut:
			generated = append(generated, l.Name)
		case hasPods[l.Index], servesPods:
			podLinks = append(podLinks, l.Name)
		case isSpareNIC:
			leadsOut = true
		}
		if leadsOut {
			uplinks = append(uplinks, l.Name)
		}
	}

	for _, name := range generated {
		podLinks = append(podLinks, patternOf(name, uplinks))
	}

	slices.Sort(podLinks)
	slices.Sort(uplinks)
	slices.SortFunc(addresses, netip.Addr.Compare)
	return slices.Compact(podLinks), uplinks, slices.Compact(addresses)
}

// patternOf returns a pattern for a pod's link that matches no uplink. If possible, it also matches the next pod's.
func patternOf(name string, uplinks []string) string {
	length := 3 // a longer prefix might include a generated part
	if strings.HasPrefix(name, "veth") {
		length = len("veth")
	}

	for ; length < len(name); length++ {
		if !slices.ContainsFunc(uplinks, func(uplink string) bool { return strings.HasPrefix(uplink, name[:length]) }) {
			return name[:length] + "+"
		}
	}
	return name
}
