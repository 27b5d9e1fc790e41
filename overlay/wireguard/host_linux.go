package wireguard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/reconcile"
)

// underlay returns the link with the node's address, or nil.
func (k *kernel) underlay(c *conn) (netlink.Link, error) {
	own, family := k.wanted.own().Underlay, netlink.FAMILY_V4
	if !own.IsValid() {
		return nil, nil
	}
	if own.Is6() {
		family = netlink.FAMILY_V6
	}
	addrs, err := c.Addrs(nil, family)
	i := slices.IndexFunc(addrs, func(a netlink.Addr) bool { return a.IP.Equal(own.AsSlice()) })
	if i < 0 {
		k.parent.Store(0)
		return nil, err
	}
	k.parent.Store(int64(addrs[i].LinkIndex))
	return c.BriefLinkByIndex(addrs[i].LinkIndex)
}

func noUnderlay(own netip.Addr) error {
	return &FieldError{
		Key: "underlay", Value: own, Reason: "no link of this node has the address",
		Fix: "give the node the address that the other nodes use for it, or correct the node's record",
	}
}

// fit returns the MTU that the device must have, or 0 while no link has the node's address. WireGuard lets the kernel
// fragment its packets, so a narrower path costs only speed.
func (k *kernel) fit(c *conn) (int, error) {
	link, err := k.underlay(c)
	if link == nil || err != nil {
		return 0, err
	}
	self := k.wanted.own()
	outer := usableMTU(c, link, self.Underlay)
	if link.Attrs().RawFlags&unix.IFF_LOOPBACK != 0 || link.Type() == "dummy" {
		if link, outer, err = narrowestCard(c, self.Underlay); err != nil {
			return 0, err
		}
	}
	overhead := overheadOver(self.Underlay)
	most := min(outer, 65535) - overhead
	switch {
	case link != nil && k.config.MTU > most:
		return 0, &FieldError{
			Key: "mtu", Value: k.config.MTU,
			Reason: fmt.Sprintf("the underlay %s has an MTU of %d and the tunnel adds %d", link.Attrs().Name, outer, overhead),
			Fix:    fmt.Sprintf("use at most %d, or 0 to follow the underlay", most),
		}
	case source(self, netip.IPv6Unspecified()).IsValid():
		most = max(most, minMTU)
	}
	return cmp.Or(k.config.MTU, most), nil
}

// usableMTU returns the MTU of a link for a family. Router advertisements lower it only for IPv6.
func usableMTU(c *conn, l netlink.Link, family netip.Addr) int {
	mtu := l.Attrs().MTU
	if family.Is6() {
		text, _ := c.Sysctl("net/ipv6/conf/" + l.Attrs().Name + "/mtu")
		advertised, _ := strconv.Atoi(text)
		mtu = min(mtu, cmp.Or(advertised, mtu))
	}
	return mtu
}

// narrowestCard is for a node whose address is not on a link to other nodes. It returns the link with the least MTU of
// those that look like network cards, or nil and the MTU of Ethernet. Pods have veth links, too, but with an alias.
func narrowestCard(c *conn, family netip.Addr) (card netlink.Link, mtu int, _ error) {
	links, err := c.Links()
	kinds := []string{"device", "bond", "team", "vlan", "macvlan", "ipvlan", "veth"}
	for _, l := range links {
		attrs := l.Attrs()
		if attrs.RawFlags&(unix.IFF_UP|unix.IFF_LOOPBACK) != unix.IFF_UP || attrs.MasterIndex != 0 ||
			!slices.Contains(kinds, l.Type()) || l.Type() == "veth" && attrs.Alias != "" {
			continue
		}
		if usable := usableMTU(c, l, family); card == nil || usable < mtu {
			card, mtu = l, usable
		}
	}
	return card, cmp.Or(mtu, 1500), err
}

func (k *kernel) mtu() int {
	c, err := k.connect()
	if err != nil {
		return 0
	}
	mtu, _ := k.fit(c) // the device reports the error
	return mtu
}

// warnings returns the reasons why the host loses packets although all targets have converged.
func (k *kernel) warnings() (found []string) {
	c, err := k.connect()
	own := k.wanted.own().Underlay
	if err != nil || !own.IsValid() {
		return nil
	}
	switch link, err := k.underlay(c); {
	case err != nil:
	case link == nil:
		found = append(found, noUnderlay(own).Error())
	case link.Attrs().RawFlags&unix.IFF_UP == 0:
		found = append(found, fmt.Sprintf("%s: the link to the other nodes is down; "+
			"set it up, as by \"ip link set %[1]s up\"",
			link.Attrs().Name))
	case link.Attrs().RawFlags&unix.IFF_RUNNING == 0:
		found = append(found, link.Attrs().Name+": the link to the other nodes has no carrier; "+
			"check its cable, its switch, or its member links")
	}
	if rival := k.rival.Load(); rival != nil && *rival != "" {
		found = append(found, *rival)
	}
	return found
}

// observeAddresses returns the addresses of the device, except IPv6 link-local ones.
func (k *kernel) observeAddresses() (map[netip.Prefix]address, error) {
	c, link, err := k.device()
	if link == nil {
		return nil, err
	}
	addrs, err := c.LinkAddrs(link, netlink.FAMILY_ALL)
	seen := map[netip.Prefix]address{}
	for _, a := range addrs {
		if addr := a.Prefix.Addr(); addr.Is4() || !addr.IsLinkLocalUnicast() {
			var have address
			have.Flaws.add(a.Flags&(unix.IFA_F_TENTATIVE|unix.IFA_F_DADFAILED) != 0, "but unusable")
			seen[a.Prefix] = have
		}
	}
	return seen, partial(err)
}

func (k *kernel) writeAddress(_ context.Context, c *conn, w reconcile.Write[netip.Prefix, address]) error {
	_, link, err := k.present()
	if err != nil {
		return err
	}
	addr := &netlink.Addr{IPNet: ipNet(w.Key)}
	if w.Observed != nil { // also for a change: the kernel cannot clear the flags of an address
		err = c.DelAddr(link, addr)
	}
	if err != nil || w.Op == reconcile.Remove {
		return err
	}
	if w.Key.Addr().Is6() {
		addr.Flags = unix.IFA_F_NODAD
	} else if err := endBroadcast(c, w.Key.Addr()); err != nil {
		return err
	}
	return c.ReplaceAddr(link, addr)
}

// endBroadcast removes a route of Linux before 5.14. There the first address of the pods' subnet is a broadcast
// address, which hides the tunnel address if the bridge of the pods is older than the device.
func endBroadcast(c *conn, addr netip.Addr) error {
	return c.DelRoute(&netlink.Route{
		Dst: ipNet(hostPrefix(addr)), Table: unix.RT_TABLE_LOCAL, Type: unix.RTN_BROADCAST,
		Protocol: unix.RTPROT_KERNEL, Scope: netlink.SCOPE_NOWHERE,
	})
}

// observeSysctls reads only the wanted settings. A missing filter counts as a loose one.
func (k *kernel) observeSysctls() (map[string]string, error) {
	c, err := k.connect()
	if err != nil {
		return nil, err
	}
	seen := map[string]string{}
	for key := range k.config.sysctls(k.wanted.own()) {
		value, err := c.Sysctl(key)
		if err == nil && strings.HasSuffix(key, "/rp_filter") {
			var all string
			if all, err = c.Sysctl(linkSysctl("all", "rp_filter")); max(all, value) != rpStrict { // the greater one counts
				value = rpLoose
			}
		}
		if errors.Is(err, nl.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		seen[key] = value
	}
	return seen, nil
}

// writeSysctl does not change a setting back, because other programs may now depend on it.
func (k *kernel) writeSysctl(_ context.Context, c *conn, w reconcile.Write[string, string]) error {
	if w.Op == reconcile.Remove {
		return nil
	}
	if w.Key == ipv6Forwarding { // which would end the host's routes from router advertisements
		if err := c.KeepAdvertisements(); err != nil {
			return err
		}
	}
	_, err := c.SetSysctl(w.Key, w.Desired)
	return err
}
