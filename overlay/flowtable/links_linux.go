package flowtable

import (
	"errors"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// readHost finds the links in the kernel, so it does not depend on notices of the plugin.
func (k *kernel) readHost(n network) (h host, err error) {
	err = k.open(func(c *nl.Conn, w *nft.Conn) (err error) {
		if h.constraints, err = k.readConstraints(c, w); err != nil {
			return err
		}
		all, err := c.Links()
		if err != nil {
			return err
		}
		uplinks, err := linksWith(c, n.uplinks)
		if err != nil {
			return err
		}
		marked, masters := map[string]int{}, map[int]bool{}
		for _, l := range all {
			if a := l.Attrs(); k.marks(l) {
				marked[a.Name], masters[a.MasterIndex] = a.Index, true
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
		ends, err := c.FarEnds(h.bridge.name)
		if err != nil {
			return err
		}
		for _, end := range ends {
			if index, ours := marked[end.Name]; ours {
				l := link{end.Name, index, string(end.MAC)}
				h.pods = append(h.pods, pod{l, end.Port, end.Addrs, hasIFB && isRedirected(c, l)})
			}
		}
		known := h.constraints
		k.known = &known
		return nil
	})
	return h, err
}

// marks reports whether a plugin has created the link for a pod of the network.
func (k *kernel) marks(l netlink.Link) bool {
	owner, ok := netif.ParseOwner(l.Attrs().Alias)
	return ok && owner.Network == k.Network
}

// isTunnel reports whether one of our backends has created the link for the network.
func (k *kernel) isTunnel(l netlink.Link) bool {
	alias := l.Attrs().Alias
	return alias == "cnikit vxlan "+k.Network || alias == "cnikit wireguard "+k.Network
}

// isRedirected reports whether a filter leads the packets from a link to another one, as plugins for bandwidth do.
func isRedirected(c *nl.Conn, l link) bool {
	filters, _ := c.Filters(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: l.index}}, netlink.HANDLE_MIN_INGRESS)
	return slices.ContainsFunc(filters, func(f netlink.Filter) bool { // none if the link has ended
		u32, ok := f.(*netlink.U32)
		return ok && u32.RedirIndex != 0
	})
}

// linksWith returns the indexes of the links that have one of the addresses.
func linksWith(c *nl.Conn, addrs []netip.Addr) (map[int]bool, error) {
	found := map[int]bool{}
	if len(addrs) == 0 {
		return found, nil
	}
	all, err := c.Addrs(nil, netlink.FAMILY_ALL)
	for _, a := range all {
		if ip, ok := netip.AddrFromSlice(a.IP); ok && slices.Contains(addrs, ip.Unmap()) {
			found[a.LinkIndex] = true
		}
	}
	return found, err
}

func hasEnded(c *nl.Conn, l link) bool {
	found, err := c.BriefLinkByIndex(l.index)
	return errors.Is(err, nl.ErrNotFound) || err == nil && found.Attrs().Name != l.name
}

func isSticky(entry netlink.Neigh) bool { return entry.Flags&netlink.NTF_STICKY != 0 }

// isPinned reports whether the bridge has a fixed entry for the MAC address of a link, if the link needs one.
func isPinned(c *nl.Conn, l link) bool {
	if l.mac == "" {
		return true
	}
	entries, _ := c.FDB(l.index) // the repair reports a lasting error
	return slices.ContainsFunc(entries, func(e netlink.Neigh) bool {
		return isSticky(e) && string(e.HardwareAddr) == l.mac
	})
}

func pin(c *nl.Conn, l link) error {
	if isPinned(c, l) {
		return nil
	}
	return c.SetFDB(&netlink.Neigh{
		LinkIndex: l.index, HardwareAddr: []byte(l.mac),
		State: netlink.NUD_NOARP, Flags: netlink.NTF_MASTER | netlink.NTF_STICKY,
	})
}

// unpin deletes the fixed entries of all pods. The bridge learns their addresses again.
func (k *kernel) unpin(c *nl.Conn) error {
	all, err := c.Links()
	for _, l := range all {
		if !k.marks(l) || l.Attrs().MasterIndex == 0 {
			continue
		}
		entries, _ := c.FDB(l.Attrs().Index) // an entry that stays ends with its pod
		for _, e := range entries {
			if isSticky(e) {
				e.Flags = netlink.NTF_MASTER
				err = errors.Join(err, c.DelFDB(&e))
			}
		}
	}
	return err
}
