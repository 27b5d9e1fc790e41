package routed

import (
	"cmp"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// local is the local node with its device. It decides which values of a peer are usable.
type local struct {
	config Config
	self   overlay.Peer
	link   netlink.Link // nil without a device

	addresses []netip.Addr // of the node and its device

	// These are settings of a VXLAN device, or zero if Config.Device omits them.
	source, group netip.Addr
	deviceMAC     overlay.MAC
}

func (c Config) localFor(self overlay.Peer) local {
	l := local{config: c, self: self, addresses: []netip.Addr{self.Underlay, self.Alternate}}
	if c.Device == nil {
		return l
	}

	l.link = c.Device(self)
	for _, cidr := range self.PodCIDRs {
		l.addresses = append(l.addresses, cidr.Addr())
	}

	if v, ok := l.link.(*netlink.Vxlan); ok {
		l.source, l.group = inet.Addr(v.SrcAddr), inet.Addr(v.Group)
		if len(v.HardwareAddr) == len(l.deviceMAC) {
			l.deviceMAC = overlay.MAC(v.HardwareAddr)
		}
	}
	return l
}

func (l *local) isVXLAN() bool { return l.config.Description.DeviceKind == "vxlan" }

// sendsIPv4 reports whether a VXLAN device's forwarding entries are for IPv4, given the address of a peer. The device's
// own addresses decide that. Without any, a new device uses IPv4, and an adopted one may use the node's family.
func (l *local) sendsIPv4(peer netip.Addr) bool {
	if a := cmp.Or(l.source, l.group); a.IsValid() {
		return a.Is4()
	}
	return l.self.Underlay.Is4() || peer.Is4()
}

// ownMAC returns the MAC address of a VXLAN device. An adopted one may have the node's without Config.Device saying so.
func (l *local) ownMAC() overlay.MAC { return cmp.Or(l.deviceMAC, l.self.MAC) }

// checkSelf refuses a local node that has no tunnel address, would get another one than its caller means, or can't
// have the device. [Config.checkDevice] checks the MAC address, because only the device shows whether that is used.
func (c Config) checkSelf(self overlay.Peer) error {
	if len(self.PodCIDRs) == 0 {
		return fmt.Errorf("PodCIDRs: %v", hostnet.NoPrefix())
	}

	checkPrefix := hostnet.CheckPrefix
	if c.Device != nil {
		checkPrefix = hostnet.CheckOwnPrefix
	}
	for _, cidr := range self.PodCIDRs {
		fault := checkPrefix(cidr)
		if fault == nil && cidr.Addr().Is6() {
			fault = c.checkIPv6()
		}
		if fault != nil {
			return fmt.Errorf("pod CIDR %v: %v", cidr, fault)
		}
	}

	if fault := hostnet.CheckAddress(self.Underlay); fault != nil && c.Device != nil {
		return fmt.Errorf("underlay address %v: %v", self.Underlay, fault)
	}
	return nil
}

// checkGateway returns the reason why the kernel would refuse the route to a Pod CIDR, or lose its packets; or nil.
// resolved means that the gateway gets a permanent neighbor.
func (l *local) checkGateway(cidr netip.Prefix, via netip.Addr, resolved bool) *hostnet.Fault {
	hasDevice := l.config.Device != nil
	wrongFamily := via.Is4() && cidr.Addr().Is6()
	mappedWorks := hasDevice && (resolved || cidr.Addr().Is6()) // as a neighbor, or as the IPv4 endpoint for sit

	switch {
	case !via.IsValid() || wrongFamily:
		return &hostnet.Fault{Reason: "not usable", Fix: "give the node an address in the family of its pods"}
	case !hasDevice && via.Is4():
		return hostnet.CheckRemote(via) // the node's own address is allowed, and means that the pods are on its link
	case via.Is6() && l.config.checkIPv6() != nil:
		return l.config.checkIPv6()
	case via.Is4In6() && mappedWorks:
		return nil
	case !hasDevice && via.IsLinkLocalUnicast():
		return &hostnet.Fault{Reason: "link-local, but the route names no link", Fix: "use a global address of the node"}
	}
	return hostnet.CheckRemote(via, l.addresses...)
}
