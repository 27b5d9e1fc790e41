package routed

import (
	"errors"
	"fmt"
	"math"
	"net/netip"
	"regexp"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// minMTU is the smallest MTU of a link with IPv4 (RFC 791).
const minMTU = 68

// Config describes a backend. Its functions must not do I/O, and may be called from any goroutine.
type Config struct {
	// Name is the name of the backend, and marks its device: up to 63 letters, digits, "-", "_" and ".".
	Name string
	// RouteProtocol is the protocol and the metric of the routes, from 5 to 255. Choose one that no other program on
	// the node uses; see /etc/iproute2/rt_protos. Keep it when you add a tunnel, so that the old routes are replaced.
	RouteProtocol int

	// NextHop returns the gateway for a Pod CIDR of a peer. Without a device, it must be on a link of the node.
	// With a device, it can be any address, and a MAC address other than zero makes it a permanent neighbor. A VXLAN
	// device also learns that the MAC address is at the peer's Underlay.
	//
	// After an error, the Pod CIDR gets no route. The error, which should name the fix, becomes an [overlay.Problem] of
	// the kind "no-next-hop", as does an unusable gateway. One that is not on a link has the kind "off-link".
	NextHop func(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error)

	// Device returns a new value for this node's tunnel device, such as a [netlink.Iptun]; nil: the backend has
	// no tunnel. The backend sets its name to Description.Device, and its MTU.
	Device func(self overlay.Peer) netlink.Link
	// Adopt reports whether an existing link is your tunnel device, such as the one that your last release created. It is
	// asked about a link that has the device's name and no alias; nil: the backend refuses such a link.
	//
	// The backend marks the link and keeps it, with its index, its traffic and its routes in other tables. It refuses a
	// link of another kind than Device returns, and a VXLAN link with another VxlanId, Port, GBP or FlowBased. It sets
	// the MAC address and the MTU. Any other setting stays until the device is next created, so let Device return it too.
	// See the package comment for the link's addresses and entries.
	Adopt func(netlink.Link) bool
	// MTU is the MTU of the device and the largest MTU of pods, in bytes. By default it follows the link with the node's
	// address, less the overhead. A value that is too large for that link is refused. With one below 1280,
	// SetTopology fails if the local node has an IPv6 prefix.
	MTU int
	// Overhead is the number of bytes that the tunnel adds to a packet over IPv4. Over IPv6, the backend adds 20.
	Overhead int
	// Description needs Device, DeviceKind and Packets for a tunnel. The backend sets TunnelAddresses, and adds its own
	// targets, problems, findings and contradicted nodes. It refuses Encrypted, because it does not drop the packets
	// that miss the device.
	Description overlay.Description
}

func (c Config) validate() error {
	var errs []error
	refuse := func(bad bool, key string, value any, reason string) {
		if bad {
			errs = append(errs, fmt.Errorf("%s=%#v: %s", key, value, reason))
		}
	}

	d := c.Description
	refuse(!regexp.MustCompile(`^[\w.-]{1,63}$`).MatchString(c.Name), "Name", c.Name,
		`not a name; use 1 to 63 letters, digits, "-", "_" and "."`)
	refuse(c.RouteProtocol < 5 || c.RouteProtocol > 255, "RouteProtocol", c.RouteProtocol,
		"reserved or out of range; use 5 to 255")
	refuse(c.NextHop == nil, "NextHop", nil, "missing; return the gateway for a Pod CIDR")
	refuse(d.Encrypted, "Description.Encrypted", true, "packets without a route to the device would leave unencrypted; "+
		"wrap the backend in one that drops them, and set it in the wrapper's Describe")

	if c.Device == nil {
		refuse(d.Device != "" || c.Overhead != 0 || c.MTU != 0 || c.Adopt != nil, "Device", nil,
			"missing; return the tunnel device, or omit Description.Device, Overhead, MTU and Adopt")
		return errors.Join(errs...)
	}

	refuse(c.Overhead <= 0, "Overhead", c.Overhead, "not positive; use the size of the tunnel's headers")
	maxMTU := hostnet.InnerMTU(math.MaxUint16, c.Overhead)
	refuse(c.MTU != 0 && (c.MTU < minMTU || c.MTU > maxMTU), "MTU", c.MTU,
		fmt.Sprintf("not an MTU that the tunnel can use; use %d to %d, or 0 to follow the underlay", minMTU, maxMTU))

	reason := names.Interface(d.Device)
	refuse(reason != "", "Description.Device", d.Device, reason+"; name the tunnel device")
	refuse(d.DeviceKind == "", "Description.DeviceKind", "", `missing; name it as in "ip link add type ipip"`)
	refuse(d.Packets.Port == 0 && d.Packets.Protocol == 0, "Description.Packets", d.Packets,
		"does not describe a tunnel; set its UDP Port or its IP Protocol")
	return errors.Join(errs...)
}

// checkIPv6 returns a fault if the configured MTU is so small that the kernel turns off IPv6 on the device.
func (c Config) checkIPv6() *hostnet.Fault {
	if c.MTU == 0 || c.MTU >= hostnet.MinIPv6MTU {
		return nil
	}
	return &hostnet.Fault{
		Reason: fmt.Sprintf("IPv6 needs an MTU of %d, but MTU=%d", hostnet.MinIPv6MTU, c.MTU),
		Fix:    "raise Config.MTU, or use only IPv4 in the tunnel",
	}
}

// checkDevice checks that the link is of the declared kind. It also accepts the IPv6 variants of tunnels, such as
// ip6gre for gre, or ip6tnl for sit.
func (c Config) checkDevice(link netlink.Link) error {
	if link == nil {
		return errors.New("function Device returned nil; return the tunnel device")
	}
	if kind := link.Type(); kind != c.Description.DeviceKind && !strings.HasPrefix(kind, "ip6") {
		return fmt.Errorf("Description.DeviceKind=%q: Device returned the kind %q; set it to that kind",
			c.Description.DeviceKind, kind)
	}

	mac := link.Attrs().HardwareAddr
	if len(mac) == len(overlay.MAC{}) && !hostnet.Unicast(overlay.MAC(mac)) {
		return fmt.Errorf("function Device returned the MAC address %v, which is not a unicast address; "+
			"if it is the local node's, set that Peer's MAC", mac)
	}
	return nil
}
