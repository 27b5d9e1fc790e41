package filter

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/overlay"
)

// refreshAdmission updates the parts of the admission that have changed. The caller holds f.forwardCheck.mu.
func (f *Backend) refreshAdmission(ctx context.Context, podCIDRs []netip.Prefix) error {
	c, n := &f.forwardCheck, f.cluster.nodes()
	if len(podCIDRs) == 0 || n == nil {
		c.admission, c.nodes = firewall.Admission{}, nil
		return nil
	}

	a := c.admission
	a.PodCIDRs = podCIDRs
	if f.tunnel.known() { // otherwise the device may carry other traffic
		// When a NodePort or load balancer leads to another node's pod, neither address is in this node's Pod CIDRs.
		a.Tunnel = f.tunnel.device
	}

	if !c.knowsLinks || !slices.Equal(podCIDRs, c.admission.PodCIDRs) {
		err := f.withRoutes(func(r *routes) error {
			all, err := r.allLinks(ctx)
			a.PodLinks, a.Uplinks, a.Addresses = f.sortLinks(all, podCIDRs, r.exitLinks(n))
			return err
		})
		if err != nil {
			return err
		}
	}

	if n != c.nodes {
		senders := firewall.Senders(sync.OnceValues(func() (_, _ []nft.Range) { return f.senders(n.self, a.Tunnel != "") }))
		a.Senders = &senders
	}
	c.admission, c.nodes, c.knowsLinks = a, n, true
	return nil
}

// senders implements [firewall.Senders].
func (f *Backend) senders(self overlay.Peer, hasTunnel bool) (toPorts, toPods []nft.Range) {
	f.cluster.mu.Lock()
	peers := slices.Collect(maps.Values(f.cluster.peers))
	f.cluster.mu.Unlock()

	// All nodes have the same configuration, so it tells whether their pods reach this node with their own addresses.
	unmasqueraded := f.config.keepSources || slices.ContainsFunc(f.exempt, func(m member) bool {
		return m.Contains(self.Underlay) || m.Contains(self.Alternate)
	})

	for _, p := range peers {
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
func (r *routes) exitLinks(n *nodes) []string {
	all := []string{r.to(firewall.InternetAddress(true)).link, r.to(firewall.InternetAddress(false)).link}
	for _, p := range slices.Concat(n.samples[tunnelPath], n.samples[directPath]) {
		all = append(all, r.to(p.Underlay).link)
	}
	return all
}

// sortLinks returns the patterns for the links of pods, the links of strangers, and the host's addresses. Unlike
// [Backend.selectUplinks], it leaves a virtual link without an address to the pods, because an unknown plugin may have
// created it. A bridge that pods share with the node's address is in both lists.
func (f *Backend) sortLinks(all []link, podCIDRs []netip.Prefix, exits []string) (
	podLinks, uplinks []string, addresses []netip.Addr,
) {
	bridges, hasPods := map[int]bool{}, map[int]bool{}
	for _, l := range all {
		bridges[l.Index] = l.Kind == "bridge"
		hasPods[l.Master] = hasPods[l.Master] || f.isPodAlias(l.Alias)
	}

	isOwnPod := func(addr netip.Addr) bool {
		return slices.ContainsFunc(podCIDRs, func(cidr netip.Prefix) bool { return cidr.Contains(addr) })
	}

	// The rules are ready for the first pod of our plugins.
	named, generated := slices.Clone(f.config.inside), []string{routedPodLink}
	for _, l := range all {
		if bridges[l.Master] || l.Kind == "ifb" || l.Name == nat.IPVSLink || l.Name == f.tunnel.device {
			continue
		}

		foreign := slices.DeleteFunc(slices.Clone(l.addrs), isOwnPod)
		addresses = append(addresses, foreign...)
		isExit := slices.Contains(exits, l.Name)
		leadsOut := !f.isPodAlias(l.Alias) && (isExit || len(foreign) > 0)
		hasGateway := len(foreign) < len(l.addrs)
		ofOnePod := l.Paired() || l.Kind == "tuntap" || f.isPodAlias(l.Alias)

		switch {
		case l.Name == "lo" || l.Kind == "dummy":
			continue
		case slices.Contains(named, l.Name):
		case ofOnePod && !leadsOut:
			generated = append(generated, l.Name)
		case hasPods[l.Index], hasGateway && (!isExit || l.Kind == "bridge"):
			named = append(named, l.Name)
		default:
			leadsOut = leadsOut || (l.Up && l.Master == 0 && l.Kind == "device")
		}
		if leadsOut {
			uplinks = append(uplinks, l.Name)
		}
	}

	podLinks = slices.DeleteFunc(named, func(name string) bool { return name == f.tunnel.device && f.tunnel.known() })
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
