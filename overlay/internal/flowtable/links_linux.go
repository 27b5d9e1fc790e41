package flowtable

import (
	"errors"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
)

// readHost finds the links in the kernel, so it does not depend on the plugin's notices.
func (k *kernel) readHost(n network) (h host, err error) {
	err = k.open(func(c *nl.Conn, w *nft.Conn) (err error) {
		if h.constraints, err = k.readConstraints(c, w); err != nil {
			return err
		}
		if err := k.readLinks(c, n, &h); err != nil {
			return err
		}

		known := h.constraints
		k.known = &known
		return nil
	})
	return h, err
}

// readLinks fills in h's bridge, its pods and the links that lead to other nodes.
func (k *kernel) readLinks(c *nl.Conn, n network, h *host) error {
	view := k.view.Load()
	all, err := view.Links(c)
	if err != nil {
		return err
	}
	uplinks, err := linksWith(view, c, n.uplinks)
	if err != nil {
		return err
	}

	marked, masters := map[int]bool{}, map[int]bool{}
	for _, l := range all {
		if a := l.Attrs(); k.isPodLink(l) {
			marked[a.Index], masters[a.MasterIndex] = true, true
		}
	}

	for _, l := range all {
		found := link{name: l.Attrs().Name, index: l.Attrs().Index}
		if found.name == k.Backend.Device || uplinks[found.index] {
			h.outside = append(h.outside, found)
		}
		if found.name != k.Backend.Device && k.isTunnel(l) {
			h.secondTunnel = found.name
		}
		if masters[found.index] && l.Type() == "bridge" {
			h.bridge = found
		}
	}

	hasIFB := slices.ContainsFunc(all, func(l netlink.Link) bool { return l.Type() == "ifb" })
	ends, err := view.FarEnds(c, h.bridge.name, nil) // afresh: changes inside a pod do not cause events here
	if err != nil {
		return err
	}
	for _, end := range ends {
		if marked[end.Index] {
			l := link{name: end.Name, index: end.Index, mac: string(end.MAC)}
			h.pods = append(h.pods, pod{link: l, bridged: end.Port, addrs: end.Addrs, limited: hasIFB && isRedirected(c, l)})
		}
	}
	return nil
}

// isPodLink reports whether a plugin has created the link for a pod of the network.
func (k *kernel) isPodLink(l netlink.Link) bool {
	owner, ok := netif.ParseOwner(l.Attrs().Alias)
	return ok && owner.Network == k.Network
}

// isTunnel reports whether one of our backends has created the link for the network.
func (k *kernel) isTunnel(l netlink.Link) bool {
	alias := l.Attrs().Alias
	if alias == "cnikit vxlan "+k.Network || alias == "cnikit wireguard "+k.Network {
		return true
	}

	// By default, a VXLAN backend names the network after its device.
	isBackend := func(o tunnels.Owner) bool { return o.Device == k.Backend.Device }
	return alias == "cnikit vxlan "+k.Backend.Device || slices.ContainsFunc(tunnels.Owners(l.Attrs().AltNames), isBackend)
}

// isRedirected reports whether a tc ingress filter redirects a link's packets to another link, as bandwidth plugins do.
func isRedirected(c *nl.Conn, l link) bool {
	filters, _ := c.Filters(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: l.index}}, netlink.HANDLE_MIN_INGRESS)
	return slices.ContainsFunc(filters, func(f netlink.Filter) bool { // none if the link is gone
		u32, ok := f.(*netlink.U32)
		return ok && u32.RedirIndex != 0
	})
}

// linksWith returns the indexes of the links that have one of the addresses.
func linksWith(view *nl.View, c *nl.Conn, addrs []netip.Addr) (map[int]bool, error) {
	found := map[int]bool{}
	if len(addrs) == 0 {
		return found, nil
	}

	all, err := view.Addrs(c, nil, netlink.FAMILY_ALL)
	for _, a := range all {
		if slices.Contains(addrs, inet.Addr(a.IP)) {
			found[a.LinkIndex] = true
		}
	}
	return found, err
}

// isGone reports whether a link has been deleted or renamed.
func isGone(c *nl.Conn, l link) bool {
	found, err := c.BriefLinkByIndex(l.index)
	if err != nil {
		return errors.Is(err, nl.ErrNotFound)
	}
	return found.Attrs().Name != l.name
}

func isSticky(entry netlink.Neigh) bool { return entry.Flags&netlink.NTF_STICKY != 0 }

// isGuarded reports whether a port gets no flooded frames. It then depends on its sticky entries, which package
// cni/repair maintains.
func isGuarded(c *nl.Conn, port int) bool {
	floods, err := c.Floods(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: port}})
	return err == nil && !floods
}

// pins has a bridge's sticky FDB entries, which pin a MAC address to a port.
type pins struct {
	conn   *nl.Conn
	dumped map[link]bool // by index and MAC address
}

func readPins(c *nl.Conn, bridge int) pins {
	p := pins{c, map[link]bool{}}
	if bridge != 0 {
		entries, _ := c.BridgeFDB(bridge) // the repair reports a lasting error
		p.recordSticky(entries)
	}
	return p
}

func (p pins) recordSticky(entries []netlink.Neigh) {
	for _, e := range entries {
		if isSticky(e) {
			p.dumped[link{index: e.LinkIndex, mac: string(e.HardwareAddr)}] = true
		}
	}
}

// has reports whether the bridge has a sticky entry for a link's MAC address, or the link needs none.
func (p pins) has(l link) bool {
	l.name = ""
	if l.mac == "" || p.dumped[l] || isGuarded(p.conn, l.index) {
		return true
	}

	entries, _ := p.conn.FDB(l.index) // a long dump may miss an entry while others change
	p.recordSticky(entries)
	return p.dumped[l]
}

func (p pins) add(l link) error {
	if p.has(l) {
		return nil
	}
	return p.conn.SetFDB(&netlink.Neigh{
		LinkIndex: l.index, HardwareAddr: []byte(l.mac),
		State: netlink.NUD_NOARP, Flags: netlink.NTF_MASTER | netlink.NTF_STICKY,
	})
}

// unpin deletes the sticky FDB entries of the pods that can do without. The bridge learns their addresses again.
func (k *kernel) unpin(c *nl.Conn) error {
	all, err := c.Links()
	for _, l := range all {
		if !k.isPodLink(l) || l.Attrs().MasterIndex == 0 || isGuarded(c, l.Attrs().Index) {
			continue
		}

		entries, _ := c.FDB(l.Attrs().Index) // an entry that we miss goes away with its pod
		for _, e := range entries {
			if isSticky(e) {
				e.Flags = netlink.NTF_MASTER
				err = errors.Join(err, c.DelFDB(&e))
			}
		}
	}
	return err
}
