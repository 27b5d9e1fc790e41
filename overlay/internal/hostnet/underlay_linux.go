package hostnet

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/reconcile"
)

const ethernetMTU = 1500

// An Uplink is a link that may lead to other nodes. The zero value is a link that does not exist.
type Uplink struct {
	Index     int
	Name      string
	MTU       int
	UsableMTU int    // for the family of the tunnel: router advertisements lower it only for IPv6
	Flags     uint32 // IFF_UP and IFF_RUNNING
	OffLink   bool   // the loopback or a dummy, which does not lead to other nodes
}

// FindUnderlay returns the link that has the node's address, if there is one besides the tunnel device.
func FindUnderlay(conn Reader, own netip.Addr, tunnel int) (Uplink, error) {
	addrs, err := conn.SharedAddrs(familyOf(own))
	for _, a := range addrs {
		if a.LinkIndex != tunnel && inet.Addr(a.IP) == own {
			return ReadUplink(conn, a.LinkIndex, own)
		}
	}
	return Uplink{}, err
}

// ReadUplink reads a link for a tunnel in the same IP family as like. A missing link yields the zero Uplink.
func ReadUplink(conn Reader, index int, like netip.Addr) (Uplink, error) {
	link, err := conn.BriefLinkByIndex(index)
	if errors.Is(err, nl.ErrNotFound) {
		return Uplink{}, nil
	}
	if err != nil {
		return Uplink{}, err
	}
	return uplinkOf(conn, link, like)
}

// uplinkOf describes a link as an uplink for the IP family of like. IPv6 has its own MTU sysctl, which may be lower
// than the link's MTU.
func uplinkOf(conn Reader, link netlink.Link, like netip.Addr) (Uplink, error) {
	attrs := link.Attrs()
	u := Uplink{
		Index: attrs.Index, Name: attrs.Name, MTU: attrs.MTU, UsableMTU: attrs.MTU,
		Flags:   attrs.RawFlags & (unix.IFF_UP | unix.IFF_RUNNING),
		OffLink: attrs.RawFlags&unix.IFF_LOOPBACK != 0 || link.Type() == "dummy",
	}
	if like.Is4() {
		return u, nil
	}

	text, err := conn.Sysctl("net/ipv6/conf/" + u.Name + "/mtu")
	if err != nil && !errors.Is(err, nl.ErrNotFound) {
		return Uplink{}, err
	}
	mtu, _ := strconv.Atoi(text) // 0 without IPv6
	u.UsableMTU = LesserMTU(u.MTU, mtu)
	return u, nil
}

// LikelyUplink guesses the link to other nodes without reading routes. That is the underlay, unless it is off-link;
// then it is the NIC with the smallest MTU. If there is no NIC, only UsableMTU is set, to Ethernet's default.
func LikelyUplink(conn Reader, underlay Uplink, like netip.Addr) (Uplink, error) {
	if !underlay.OffLink {
		return underlay, nil
	}

	links, err := conn.SharedLinks()
	if err != nil {
		return Uplink{}, err
	}

	narrowest := Uplink{UsableMTU: ethernetMTU}
	for _, link := range links {
		if !isNIC(link) {
			continue
		}

		nic, err := uplinkOf(conn, link, like)
		if err != nil {
			return Uplink{}, err
		}
		if narrowest.Index == 0 || nic.UsableMTU < narrowest.UsableMTU {
			narrowest = nic
		}
	}
	return narrowest, nil
}

// isNIC reports whether a link is up and looks like a NIC. Pods have veth links, too, but with an alias.
func isNIC(link netlink.Link) bool {
	attrs := link.Attrs()
	if attrs.RawFlags&(unix.IFF_UP|unix.IFF_LOOPBACK) != unix.IFF_UP || attrs.MasterIndex != 0 {
		return false
	}

	if link.Type() == "veth" {
		return attrs.Alias == ""
	}
	return slices.Contains([]string{"device", "bond", "team", "vlan", "macvlan", "ipvlan"}, link.Type())
}

// UnderlayFindings returns the reasons why a result of [FindUnderlay] does not carry packets.
func UnderlayFindings(own netip.Addr, u Uplink) reconcile.Findings {
	if u.Index == 0 {
		return reconcile.Findings{NoUnderlay(own).Finding()}
	}
	return DownLinks(u)
}

// DownLinks returns a finding for each of the links to the other nodes that is down or has no carrier.
func DownLinks(uplinks ...Uplink) (found reconcile.Findings) {
	which := "the link"
	if len(uplinks) > 1 {
		which = "one of the links"
	}

	for _, l := range uplinks {
		var state, fix string
		switch {
		case l.Flags&unix.IFF_UP == 0:
			state, fix = "is down", fmt.Sprintf(`run "ip link set %s up"`, l.Name)
		case l.Flags&unix.IFF_RUNNING == 0:
			state, fix = "has no carrier", "check its cable, its switch, or its member links"
		default:
			continue
		}

		found = append(found, reconcile.Finding{
			Code: codes.UnderlayDown, Subject: l.Name,
			Message: fmt.Sprintf("%s: %s to the other nodes %s", l.Name, which, state), Fix: fix,
		})
	}
	return found
}
