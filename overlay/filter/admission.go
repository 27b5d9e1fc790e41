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
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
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

	inside := f.insideLinks()
	if !c.knowsLinks || !slices.Equal(podCIDRs, c.admission.PodCIDRs) || !slices.Equal(inside, c.inside) {
		err := hostnet.WithRoutes(f.netNS, func(r *hostnet.Routes) error {
			all, err := r.Links(ctx)
			a.PodLinks, a.Uplinks, a.Addresses = f.sortLinks(all, a, inside, exitLinks(r, n))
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

	c.admission, c.nodes = a, n
	c.inside, c.knowsLinks = inside, true
	return nil
}

// insideLinks returns the links besides the tunnel that lead to pods, whether or not they exist. While the port or the
// VNI changes, the former device needs its rules before it is renamed.
func (f *Backend) insideLinks() []string {
	all := slices.DeleteFunc(slices.Clone(f.config.inside), func(name string) bool { return name == f.tunnel.device })
	for _, id := range f.tunnels.Others() {
		if id.VNI != 0 {
			all = append(all, id.Device())
		}
	}
	return all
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
func exitLinks(r *hostnet.Routes, n *nodes) []string {
	all := []string{r.To(firewall.InternetAddress(true)).Link, r.To(firewall.InternetAddress(false)).Link}
	return slices.Concat(all, r.LinksTo(n.samples[tunnelPath]), r.LinksTo(n.samples[directPath]))
}

// sortLinks returns the patterns for the links of pods, the links of strangers, and the host's addresses. Unlike
// [Backend.selectUplinks], it leaves a virtual link without an address to the pods, because an unknown plugin may have
// created it. A bridge that pods share with the node's address is in both lists.
func (f *Backend) sortLinks(all []hostnet.Link, a firewall.Admission, inside, exits []string) (
	podLinks, uplinks []string, addresses []netip.Addr,
) {
	bridges, hasPods := map[int]bool{}, map[int]bool{}
	for _, l := range all {
		bridges[l.Index] = l.Kind == "bridge"
		hasPods[l.Master] = hasPods[l.Master] || f.isPodAlias(l.Alias)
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
		leadsOut := !f.isPodAlias(l.Alias) && (isExit || len(foreign) > 0)
		hasGateway := len(foreign) < len(l.Addrs)
		servesPods := hasGateway && (!isExit || l.Kind == "bridge") // an uplink may have a tunnel address
		isSpareNIC := l.Kind == "device" && l.Up && l.Master == 0
		ofOnePod := l.Paired() || l.Kind == "tuntap" || f.isPodAlias(l.Alias)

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
