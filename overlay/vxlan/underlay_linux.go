package vxlan

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	// sampledPeers is how many peers an observation looks up while Watch is running and reports route changes.
	sampledPeers = 256

	// pollIPv6 is the time between two reads of the IPv6 MTUs of uplinks and paths, which change without an event.
	pollIPv6 = 2 * time.Second

	minIPv4MTU = 576
)

var errNoTopology = errors.New("no topology yet")

// underlay returns the link that has the node's address. The device is bound to it, which limits the device's MTU, but
// not the links by which its packets leave.
func (k *kernel) underlay(conn netConn) (hostnet.Uplink, error) {
	own := k.pods.Self().Underlay
	if !own.IsValid() {
		return hostnet.Uplink{}, errNoTopology
	}

	u, err := hostnet.FindUnderlay(conn, own, k.cachedLinks().tunnel)
	if err == nil && u.Index == 0 {
		err = obstacleError(hostnet.NoUnderlay(own))
	}
	return u, err
}

// underlayIfAny is like underlay, but a missing underlay is not an error and has the index 0.
func (k *kernel) underlayIfAny(conn netConn) (hostnet.Uplink, error) {
	u, err := k.underlay(conn)
	if errors.Is(err, errNoTopology) || errors.As(err, new(*FieldError)) {
		return u, nil
	}
	return u, err
}

// subnets returns the subnets of all links except the tunnel. It returns none while the node's address is missing, or
// on a link that can't have direct routes, because the targets report that.
func (k *kernel) subnets() (subnets, error) {
	conn, err := k.connect()
	if err != nil {
		return subnets{}, err
	}
	addrs, err := conn.SharedAddrs(netlink.FAMILY_ALL)
	if err != nil {
		return subnets{}, err
	}

	on, own := k.cachedLinks(), k.pods.Self().Underlay
	i := slices.IndexFunc(addrs, func(a netlink.Addr) bool { return a.LinkIndex != on.tunnel && inet.Addr(a.IP) == own })
	if i < 0 || on.offLink {
		return subnets{}, nil
	}

	var found subnets
	for _, a := range addrs {
		subnet := inet.Prefix(cmp.Or(a.Peer, a.IPNet)).Masked()
		noSubnet := a.Peer == nil && subnet.IsSingleIP() // the ptp plugin adds such an address with each pod
		switch {
		case a.LinkIndex == on.tunnel || noSubnet || subnet.Addr().IsLinkLocalUnicast():
		case a.LinkIndex == addrs[i].LinkIndex:
			found.underlay = append(found.underlay, subnet)
		default:
			found.others = append(found.others, subnet)
		}
	}
	return found, nil
}

// refreshPaths updates the cached underlay routes and path MTUs to the peers, whenever the engine reads the kernel.
func (k *kernel) refreshPaths(conn netConn, on links) error {
	if err := k.paths.readLinks(conn); err != nil {
		return err
	}

	// Without Watch, no event tells us which routes have changed.
	if k.watchers.Load() == 0 {
		k.paths.invalidateAll()
	}
	k.paths.invalidateSome(sampledPeers) // in case a change has caused no event
	if err := k.paths.lookUpPending(conn, on); err != nil {
		return err
	}
	return k.paths.learnMTUs(conn)
}

// followPaths calls changed after a change of the paths that concerns the targets, until ctx ends.
func (k *kernel) followPaths(ctx context.Context, conn netConn, changed func()) {
	var poll <-chan time.Time
	for {
		if poll == nil && k.pods.Self().Underlay.Is6() {
			poll = time.After(pollIPv6)
		}

		var err error
		select {
		case <-ctx.Done():
			return
		case <-k.paths.wake:
		case <-poll:
			poll = nil
			err = errors.Join(k.paths.readLinks(conn), k.paths.learnMTUs(conn))
		}

		err = errors.Join(err, k.paths.lookUpPending(conn, k.cachedLinks()))
		if k.paths.takeChange() || err != nil { // the observation reports the error
			changed()
		}
	}
}

// desiredMTU returns the MTU that the device must have. A configured MTU is only refused if the kernel would refuse it.
func (k *kernel) desiredMTU(conn netConn, u hostnet.Uplink) (int, error) {
	self := k.pods.Self()
	overhead := hostnet.VXLANOverhead(self.Underlay)
	maxMTU := hostnet.InnerMTU(u.MTU, overhead)
	if k.config.MTU > maxMTU {
		return 0, obstacleError(hostnet.MTUTooLarge(k.config.MTU, u.Name, u.MTU, overhead))
	}
	if k.config.MTU != 0 {
		return k.config.MTU, nil
	}

	if err := k.paths.lookUpPending(conn, k.cachedLinks()); err != nil {
		return 0, err
	}

	minMTU := minIPv4MTU
	if hostnet.TunnelAddress(self, netip.IPv6Unspecified()).IsValid() {
		minMTU = hostnet.MinIPv6MTU
	}
	inner := func(outer int) int { return min(max(outer-overhead, minMTU), maxMTU) }

	p := k.paths
	p.mu.Lock()
	defer p.mu.Unlock()

	// After a restart, start from the existing device's MTU.
	if p.mtu == 0 {
		_, found, err := k.device(conn)
		if err != nil {
			return 0, err
		}
		p.mtu = found
	}

	var fitting []int
	for _, hop := range p.nexthops {
		if outer := p.narrowest(hop); hop.usualUsers > 0 && p.intact(hop) {
			fitting = append(fitting, inner(outer))
		}
	}

	switch {
	case slices.Contains(fitting, p.mtu): // keep it, so that a peer on another path doesn't change the pods' MTU
	case len(fitting) > 0:
		p.mtu = slices.Max(fitting) // the routes to the other peers have their own MTU
	case p.mtu != 0 && (u.OffLink || len(p.known) > 0): // keep it, within limits, until there are routes
		p.mtu = inner(p.mtu + overhead)
	default:
		likely, err := hostnet.LikelyUplink(conn, u, self.Underlay)
		if err != nil {
			return 0, err
		}
		p.mtu = inner(likely.UsableMTU)
	}
	return p.mtu, nil
}

func (k *kernel) mtu() int {
	conn, err := k.connect()
	if err != nil {
		return 0
	}
	u, err := k.underlay(conn)
	if err != nil || k.paths.readLinks(conn) != nil {
		return 0
	}

	mtu, _ := k.desiredMTU(conn, u) // the device reports the error
	return mtu
}

// routeMTU returns the largest packet for a Pod CIDR that both the device and the path to its node carry; 0: unknown.
// With a configured MTU an IPv4 path does not count, because the kernel fragments the tunnel's packets.
func (k *kernel) routeMTU(cidr netip.Prefix, device int) int32 {
	own := k.pods.Self().Underlay
	outer := k.paths.mtuTo(k.pods.Owner(cidr))
	fragments := k.config.MTU != 0 && own.Is4()
	if outer == 0 || fragments {
		return int32(device)
	}

	minMTU := minIPv4MTU
	if cidr.Addr().Is6() {
		minMTU = hostnet.MinIPv6MTU
	}
	return int32(min(device, max(outer-hostnet.VXLANOverhead(own), minMTU)))
}

// uplinks returns the links that lead to the peers. It includes the link with the node's address, unless that is
// off-link or the routes use other links. With ignoreDefault, a default route doesn't rule that link out, because it
// takes over when the link is down.
func (k *kernel) uplinks(conn netConn, u hostnet.Uplink, ignoreDefault bool) (found []hostnet.Uplink) {
	p := k.paths
	_ = p.lookUpPending(conn, k.cachedLinks()) // the observation reports the error

	p.mu.Lock()
	indexes := p.linksOf(func(hop *nexthop) bool { return hop.usualUsers > 0 })
	proves := func(hop *nexthop) bool { return hop.usualUsers > 0 && (!ignoreDefault || !hop.isDefault) }
	elsewhere := len(p.linksOf(proves)) > 0
	p.mu.Unlock()
	if !u.OffLink && !elsewhere && !slices.Contains(indexes, u.Index) {
		indexes = append(indexes, u.Index)
	}

	for _, index := range indexes {
		if l, err := hostnet.ReadUplink(conn, index, k.pods.Self().Underlay); err == nil && l.Name != "" {
			found = append(found, l)
		}
	}
	return found
}

// findings returns the warnings that [Backend.Describe] lists, except for rp_filter.
func (k *kernel) findings() (found reconcile.Findings) {
	if conn, err := k.connect(); err == nil {
		found = k.underlayFindings(conn)
	}
	return append(found, k.conflicts.Findings()...)
}

// underlayFindings returns the reasons why packets cannot leave for other nodes.
func (k *kernel) underlayFindings(conn netConn) reconcile.Findings {
	u, err := k.underlay(conn)
	if err != nil {
		f := reconcile.Finding{Code: codes.UnderlayAddress, Message: err.Error()}
		errors.As(err, &f) // prefer the error's own finding, if it has one
		return reconcile.Findings{f}
	}

	found := hostnet.DownLinks(k.uplinks(conn, u, true)...) // ignore default routes

	p := k.paths
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(found) == 0 && u.OffLink && p.noneRouted() {
		found = append(found, reconcile.Finding{
			Code: codes.NoRouteToPeers, Subject: u.Name,
			Message: fmt.Sprintf("%v on %s: this host does not have a route to any other node", p.from, u.Name),
			Fix:     "check its uplinks and its routing daemon",
		})
	}
	return append(found, k.pathMTUFindings()...)
}

// strictFilters returns the links, among the uplinks and the tunnel device, that have a strict rp_filter.
func (k *kernel) strictFilters() []string {
	conn, err := k.connect()
	if err != nil {
		return nil
	}

	var links []string
	if u, err := k.underlay(conn); err == nil {
		for _, l := range k.uplinks(conn, u, false) { // default routes count, too
			links = append(links, l.Name)
		}
	}

	return slices.DeleteFunc(append(links, k.config.Device), func(link string) bool {
		strict, _ := hostnet.FiltersStrictly(conn, link)
		return !strict
	})
}

// noneRouted reports whether there are peers, but no route to any. It is called with p.mu held.
func (p *paths) noneRouted() bool {
	for _, hop := range p.nexthops {
		if hop.users > hop.usualUsers { // it is some peer's current nexthop
			return false
		}
	}
	return len(p.known) > 0 && p.departed == ""
}

// pathMTUFindings returns a finding if the narrowest path can't carry the configured MTU, or the minimum for IPv6 pods.
// It is called with k.paths.mu held.
func (k *kernel) pathMTUFindings() reconcile.Findings {
	p, self := k.paths, k.pods.Self()

	// Find the smallest path MTU, and the route or link that sets it.
	var outer int
	var link, limit string
	for _, key := range slices.Sorted(maps.Keys(p.nexthops)) {
		hop := p.nexthops[key]
		mtu := p.narrowest(hop)
		narrower := outer == 0 || mtu < outer
		if hop.usualUsers == 0 || !p.intact(hop) || !narrower {
			continue
		}

		outer, link = mtu, p.uplinks[hop.links[0]].Name
		limit = "the route to other nodes over " + link
		if i := slices.IndexFunc(hop.links, func(index int) bool { return p.uplinks[index].UsableMTU == mtu }); i >= 0 {
			link = p.uplinks[hop.links[i]].Name
			limit = "the link to other nodes, " + link + ","
		}
	}

	if learned := p.known[p.tightest].learned; learned != 0 && learned < outer {
		outer, link = learned, p.tightest
		limit = fmt.Sprintf("the path to node %q", p.tightest)
	}

	overhead := hostnet.VXLANOverhead(self.Underlay)
	podsHaveIPv6 := hostnet.TunnelAddress(self, netip.IPv6Unspecified()).IsValid()
	family, effect := "IPv4", "are fragmented, which is slow and fails where fragments are dropped"
	if self.Underlay.Is6() {
		family, effect = "IPv6", "are refused with an ICMP error"
	}
	cause := fmt.Sprintf("%s has an %s MTU of %d and the tunnel adds %d", limit, family, outer, overhead)
	maxMTU := outer - overhead

	f := reconcile.Finding{Code: codes.MTUTooLarge, Subject: link}
	switch {
	case outer == 0 || p.departed != "": // no path is known, or all peers have left
		return nil
	case self.Underlay.Is6() && podsHaveIPv6 && maxMTU < hostnet.MinIPv6MTU:
		f.Message = fmt.Sprintf("%s, so IPv6 packets of pods above %d bytes are lost", cause, maxMTU)
		f.Fix = fmt.Sprintf("raise that MTU to %d", hostnet.MinIPv6MTU+overhead)
	case k.config.MTU <= maxMTU:
		return nil
	case maxMTU < hostnet.MinIPv6MTU:
		f.Message = fmt.Sprintf("mtu=%d: %s, so packets above %d bytes %s", k.config.MTU, cause, maxMTU, effect)
		f.Fix = "raise that MTU, or use 0 to follow the underlay"
	default:
		f.Message = fmt.Sprintf("mtu=%d: %s, so larger packets %s", k.config.MTU, cause, effect)
		f.Fix = fmt.Sprintf("use at most %d, or 0 to follow the underlay", maxMTU)
	}
	return reconcile.Findings{f}
}

// learnedMTUFindings names the peer with the smallest learned MTU, if that limits its routes and has no warning.
func (k *kernel) learnedMTUFindings() reconcile.Findings {
	p := k.paths
	p.mu.Lock()
	defer p.mu.Unlock()

	overhead := hostnet.VXLANOverhead(p.from)
	peer, outer := "", cmp.Or(k.config.MTU, p.mtu)+overhead
	for name, known := range p.known {
		winsTie := known.learned == outer && name < peer
		if known.learned != 0 && (known.learned < outer || winsTie) {
			peer, outer = name, known.learned
		}
	}
	if peer == "" || len(k.pathMTUFindings()) > 0 {
		return nil
	}

	return reconcile.Findings{{
		Level: reconcile.Advisory, Code: codes.MTUTooLarge, Subject: peer,
		Message: fmt.Sprintf("a router has reported an MTU of %d on the path to node %q, which limits the routes to its "+
			"pods for about an hour", outer, peer),
		Fix: fmt.Sprintf("if that recurs, raise the path's MTU or use mtu=%d", max(outer-overhead, hostnet.MinIPv6MTU)),
	}}
}
