package pair

import (
	"errors"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/segment"
)

// PrepareForSegment makes the node's end, which is still down, fit to be a port of a segment's bridge. The agent's
// rules match its group, and its alternative name tells the agent where it belongs.
func (a *Attachment) PrepareForSegment(bridge netif.Link) error {
	conn, err := nl.Open()
	if err != nil {
		return err
	}
	defer conn.Close()

	port := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Name: a.Host.Name(), Index: a.Host.Index()}}
	if err := conn.SetGroup(port, int(bridge.Group)); err != nil {
		return err
	}
	id, _ := segment.ParseAlias(bridge.Alias)
	if err := conn.AddAltName(port, id.PortName(port.Name)); err != nil {
		return err
	}

	// If the bridge is deleted, the port is a plain link of the node, which would answer for the node's IPs.
	if err := conn.SetARP(port, false); err != nil {
		return err
	}

	// With IPv6, the node's end would send its own frames to the container.
	_, err = a.Host.SetSetting("ipv6/conf/disable_ipv6", "1")
	if errors.Is(err, errors.ErrUnsupported) { // The kernel has no IPv6, or the MTU is too small for it.
		return nil
	}
	if err := a.unlessReadOnly("the node may send multicast listener reports to the container", err); err != nil {
		return err
	}

	// This also holds after a write to net.ipv6.conf.all.disable_ipv6, which overrides the setting of each link.
	return conn.SetNoLinkLocal(port)
}
