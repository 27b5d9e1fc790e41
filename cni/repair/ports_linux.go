package repair

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/neighbor"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/ipam"
)

// recheckAfter is how long a port without events counts as protected.
const recheckAfter = time.Minute

// A podPort is a port of the bridge that leads to a pod.
type podPort struct {
	link *netlink.LinkAttrs
	end  nl.FarEnd

	addrs      []netip.Addr // the pod's IPs; empty: unknown
	leased     bool         // they are those of its own leases
	linkLocals []netip.Addr // of its pinned MAC addresses

	checked bool // its entries and its flooding were in order, and no event has come since
}

func (p *podPort) device() netlink.Link { return &netlink.Device{LinkAttrs: *p.link} }

// A bridgeLook is one look at the bridge and its ports.
type bridgeLook struct {
	*neighbors
	conn     *nl.Conn
	view     *nl.View
	recorded map[string][]netip.Addr // in the table, by the name of the port

	links        []netlink.Link
	bridge       int                  // the index
	pods         []*podPort           // the oldest first
	gateways     []netip.Addr         // the node's addresses on the bridge
	gatewayLinks []int                // the links that may have them
	vlanPorts    map[int]neighbor.MAC // by the index of its port, each interface that is the gateway of a VLAN
	hasUplink    bool

	leases  *leases  // nil until they are needed
	changes []change // of forwarding entries and flooding
}

func (b *bridgeLook) isGateway(addr netip.Addr) bool { return slices.Contains(b.gateways, addr) }

// read finds the pods, and what their ports lack.
func (b *bridgeLook) read(ctx context.Context) (err error) {
	b.forgetChanged()
	if b.links, err = b.view.Links(b.conn); err != nil {
		return err
	}

	i := slices.IndexFunc(b.links, func(l netlink.Link) bool { return l.Attrs().Name == b.config.Bridge })
	if i < 0 || b.links[i].Type() != "bridge" {
		b.ports = nil
		return nil
	}
	b.bridge = b.links[i].Attrs().Index
	b.watchPorts()

	if err := b.readGateways(); err != nil {
		return err
	}
	if err := b.readPods(ctx); err != nil {
		return err
	}
	return b.checkPorts()
}

// forgetChanged makes this look check the ports that have had an event.
func (b *bridgeLook) forgetChanged() {
	b.mu.Lock()
	defer b.mu.Unlock()

	all := b.changed[0] || time.Since(b.checkedAt) > recheckAfter
	if all {
		b.checkedAt = time.Now()
	}
	for index, p := range b.ports {
		p.checked = p.checked && !all && !b.changed[index]
	}
	clear(b.changed)
}

// watchPorts selects the links whose events matter. It runs before their entries are read, so that none is missed.
func (b *bridgeLook) watchPorts() {
	watched := map[int]string{b.bridge: ""}
	for _, link := range b.links {
		if a := link.Attrs(); a.MasterIndex == b.bridge && isPair(link) {
			watched[a.Index] = a.Name
		}
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	b.watched = watched
}

func isPair(link netlink.Link) bool { return netif.Link{Kind: link.Type()}.Paired() }

// readGateways finds the node's addresses on the bridge and in its VLANs.
func (b *bridgeLook) readGateways() error {
	b.gatewayLinks = []int{b.bridge}
	b.vlanPorts = map[int]neighbor.MAC{}
	for _, link := range b.links {
		a := link.Attrs()
		if a.Alias == bridgeMark && a.MasterIndex != b.bridge && b.isPort(a.ParentIndex) {
			b.gatewayLinks = append(b.gatewayLinks, a.Index)
			b.vlanPorts[a.ParentIndex] = neighbor.MAC(a.HardwareAddr)
		}
	}

	addrs, err := b.view.Addrs(b.conn, nil, netlink.FAMILY_ALL)
	for _, a := range addrs {
		if slices.Contains(b.gatewayLinks, a.LinkIndex) {
			b.gateways = append(b.gateways, inet.Addr(a.IP))
		}
	}
	return err
}

func (b *bridgeLook) isPort(index int) bool {
	return slices.ContainsFunc(b.links, func(l netlink.Link) bool {
		return l.Attrs().Index == index && l.Attrs().MasterIndex == b.bridge
	})
}

// readPods tells pods from other ports, and finds their IPs.
func (b *bridgeLook) readPods(ctx context.Context) error {
	ends, err := b.farEnds()
	if err != nil {
		return err
	}

	ports := map[int]*podPort{}
	unsettled := false
	for _, link := range b.links {
		a := link.Attrs()
		end, found := ends[a.Index]
		if _, ofVLAN := b.vlanPorts[a.Index]; a.MasterIndex != b.bridge || !found || ofVLAN {
			continue
		}
		if !isPair(link) || a.NetNsID == -1 {
			b.hasUplink = true
			continue
		}
		if !b.hasStarted(link) {
			continue
		}

		p := b.ports[a.Index]
		if p == nil {
			p = &podPort{}
		}
		p.link, p.end = a, end
		b.identify(ctx, p)

		unsettled = unsettled || len(p.addrs) == 0
		if b.isPod(p) {
			ports[a.Index] = p
			b.pods = append(b.pods, p)
		} else {
			b.hasUplink = true
		}
	}

	vacated := b.ports == nil // a pod may have gone before the first look
	for index := range b.ports {
		vacated = vacated || ports[index] == nil
	}
	if vacated {
		b.requestSearch()
	}

	b.ports = ports
	b.unsettled.Store(unsettled)
	return nil
}

// farEnds describes the other side of each port, by its index.
func (b *bridgeLook) farEnds() (map[int]nl.FarEnd, error) {
	known := map[int]nl.FarEnd{}
	for index, p := range b.ports {
		if p.checked && len(p.addrs) > 0 {
			known[index] = p.end
		}
	}

	ends, err := b.view.FarEnds(b.conn, b.config.Bridge, known)
	byIndex := make(map[int]nl.FarEnd, len(ends))
	for _, end := range ends {
		byIndex[end.Index] = end
	}
	return byIndex, err
}

// hasStarted is false for the link of an unfinished ADD, which has never had a carrier.
func (b *bridgeLook) hasStarted(link netlink.Link) bool {
	if link.Attrs().OperState == netlink.OperUp || b.ports[link.Attrs().Index] != nil {
		return true
	}

	started, _ := b.conn.HadCarrier(link) // the pod may have been deleted
	return started
}

// isPod reports whether a pair leads to a pod, and not to a switch or another host. Other plugins set no alias.
func (b *bridgeLook) isPod(p *podPort) bool {
	_, marked := netif.ParseOwner(p.link.Alias)
	return marked || len(p.addrs) > 0 || b.hasNameOfPod(p)
}

// hasNameOfPod reports whether the conflist has another project's plugin, which may have named the port.
func (b *bridgeLook) hasNameOfPod(p *podPort) bool {
	return !b.addrs.Load().plugin.marksPorts() && strings.HasPrefix(p.link.Name, "veth")
}

// identify finds a pod's IPs. It trusts the addresses in its namespace last and only once, because a pod can give
// itself any, and a sandbox or a VM takes them away.
func (b *bridgeLook) identify(ctx context.Context, p *podPort) {
	owner, marked := netif.ParseOwner(p.link.Alias)
	if len(p.addrs) == 0 && marked && owner.Network == b.config.Network {
		p.addrs = b.addrs.Load().leasesOf(ctx, owner)
		p.leased = len(p.addrs) > 0
	}
	if p.leased {
		return
	}

	recorded := slices.DeleteFunc(slices.Clone(b.recorded[p.link.Name]), netip.Addr.IsLinkLocalUnicast)
	switch {
	case len(recorded) > 0 && p.link.Group == neighbor.Group:
		p.addrs = recorded
	case len(p.addrs) == 0:
		p.addrs = b.findIPs(ctx, p)
	}
}

// findIPs returns the addresses in a pod's namespace that it may own, and the other leases of their holder. The plugin
// may still be adding the latter.
func (b *bridgeLook) findIPs(ctx context.Context, p *podPort) (ips []netip.Addr) {
	for _, addr := range p.end.Addrs {
		if !b.mayOwn(ctx, p, addr) {
			continue
		}

		ips = append(ips, addr)
		if holder := b.leases.holders[addr]; holder != (ipam.Owner{}) {
			ips = append(ips, b.leases.byOwner[holder]...)
		}
	}

	slices.SortFunc(ips, netip.Addr.Compare)
	return slices.DeleteFunc(slices.Compact(ips), func(addr netip.Addr) bool { return !b.mayOwn(ctx, p, addr) })
}

// mayOwn reports whether an address in the namespace of a pod without known leases can be its IP.
func (b *bridgeLook) mayOwn(ctx context.Context, p *podPort, addr netip.Addr) bool {
	addrs := b.addrs.Load()
	if b.leases == nil {
		all, _ := addrs.readLeases(ctx, b.config.Network) // without them, the ranges decide
		b.leases = &all
	}

	_, marked := netif.ParseOwner(p.link.Alias)
	holder, leased := b.leases.holders[addr]
	switch {
	case b.isGateway(addr) || b.isRecordedForAnother(p, addr):
		return false
	case leased && holder != ipam.Owner{}:
		return !marked && !b.hasPortOf(holder)
	case !marked && !b.hasNameOfPod(p):
		return false
	}

	_, inRange := addrs.subnetOf(addr)
	hasSibling := slices.ContainsFunc(p.end.Addrs, func(a netip.Addr) bool { return a != addr && a.Is4() == addr.Is4() })
	return inRange || (len(addrs.subnets) == 0 && !hasSibling) // the second is for DHCP
}

// isRecordedForAnother reports whether the table gives the address to a running pod in another namespace.
func (b *bridgeLook) isRecordedForAnother(p *podPort, addr netip.Addr) bool {
	return slices.ContainsFunc(b.links, func(l netlink.Link) bool {
		return l.Attrs().NetNsID != p.link.NetNsID && slices.Contains(b.recorded[l.Attrs().Name], addr)
	})
}

// hasPortOf reports whether a link has the alias of a lease's holder.
func (b *bridgeLook) hasPortOf(holder ipam.Owner) bool {
	return slices.ContainsFunc(b.links, func(l netlink.Link) bool {
		owner, marked := netif.ParseOwner(l.Attrs().Alias)
		return marked && owner.ContainerID == holder.ContainerID
	})
}

// leasesOf returns the leases of an attachment, as far as they can be read.
func (a *addressing) leasesOf(ctx context.Context, o netif.Owner) (addrs []netip.Addr) {
	if !a.plugin.ipam.UsesStore(o.Network) {
		return nil
	}

	store, err := a.plugin.ipam.Store(o.Network)
	if err != nil {
		return nil
	}

	_ = store.View(ctx, func(tx ipam.ReadTx) error {
		owned, err := tx.Owned(ipam.Owner{ContainerID: o.ContainerID, IfName: o.IfName})
		for _, r := range owned {
			addrs = append(addrs, r.Address)
		}
		return err
	})
	return addrs
}
