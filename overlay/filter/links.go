package filter

import (
	"cmp"
	"context"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// uplinks has the names of the links that do not lead to pods. The rules treat every other link as a pod's link, so
// they also cover a pod that is newer than the last update.
type uplinks struct {
	names []string // sorted
	usual string   // the one on which packets of nodes are expected, or ""
}

// isPodAlias reports whether a plugin has created the link with this alias for a pod of the network.
func (f *Backend) isPodAlias(alias string) bool {
	owner, ok := netif.ParseOwner(alias)
	return ok && owner.Network == f.config.network
}

// leadsToPods reports whether the configuration or a plugin names a link as a link to pods.
func (f *Backend) leadsToPods(name, alias string) bool {
	return slices.Contains(f.config.inside, name) || f.isPodAlias(alias)
}

// selectUplinks returns the names of the links on which packets of other nodes may arrive, sorted. The usual one
// has the address of the node, unless that link does not receive packets.
func (f *Backend) selectUplinks(all []hostnet.Link, self *overlay.Peer) (names []string, usual string) {
	bridges := map[int]bool{}
	hasPorts, hasPods := map[int]bool{}, map[int]bool{} // by the master's ifindex
	for _, l := range all {
		bridges[l.Index] = l.Kind == "bridge"
		hasPorts[l.Master] = true
		hasPods[l.Master] = hasPods[l.Master] || f.isPodAlias(l.Alias)
	}

	isOwnPod := func(addr netip.Addr) bool {
		return slices.ContainsFunc(self.PodCIDRs, func(cidr netip.Prefix) bool { return cidr.Contains(addr) })
	}
	isUplink := func(l hostnet.Link) bool {
		switch {
		case f.leadsToPods(l.Name, l.Alias), bridges[l.Master]: // the rules see the bridge in place of its port
			return false
		case l.Kind == "ifb": // it returns packets to their link, and each pod with a bandwidth limit has one
			return false
		case l.Kind == "device", slices.Contains(l.Addrs, self.Underlay):
			return true
		case len(self.PodCIDRs) == 0: // Any other virtual link may lead to the pods of the primary network.
			return slices.Contains([]string{"bond", "team", "vlan"}, l.Kind)
		case hasPods[l.Index], slices.ContainsFunc(l.Addrs, isOwnPod):
			return false
		case len(l.Addrs) > 0:
			return true
		case l.Kind == "bridge": // a plugin may just have created it
			return hasPorts[l.Index]
		case l.Paired(), l.Kind == "tuntap": // likewise; a plugin sets the alias before it sets the link up
			return l.Up
		}
		return true
	}

	for _, l := range all {
		if !isUplink(l) {
			continue
		}
		names = append(names, l.Name)
		if slices.Contains(l.Addrs, self.Underlay) && l.Name != "lo" && l.Kind != "dummy" {
			usual = l.Name
		}
	}

	slices.Sort(names)
	return names, usual
}

// updateUplinks updates the desired uplinks. After an error they stay as they are.
func (f *Backend) updateUplinks(ctx context.Context) error {
	f.updating.Lock()
	defer f.updating.Unlock()

	if f.blocks.Load() == nil || !f.tunnel.known() {
		return nil
	}

	return hostnet.WithRoutes(f.netNS, func(r *hostnet.Routes) error {
		all, err := r.Links(ctx)
		if err != nil {
			return err
		}

		names, usual := f.selectUplinks(all, f.self.Load())
		old := cmp.Or(f.uplinks.Swap(&uplinks{names, usual}), &uplinks{})
		if !slices.Equal(old.names, names) || old.usual != usual {
			f.wantRules()
		}
		return nil
	})
}

// watchLinks updates the uplinks after each change of a link or an address, until ctx ends.
func (f *Backend) watchLinks(ctx context.Context) error {
	return hostnet.AfterLinkChanges(ctx, f.netNS, func() error { return f.updateUplinks(ctx) })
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
