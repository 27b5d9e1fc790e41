package vxlan

import (
	"errors"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
)

// By default a device's name and alias contain the VNI, so after a change of the VNI the earlier device looks like that
// of a second backend. What tells them apart is the route protocol, which two backends cannot share. So each device
// records it in an alternative name, see [tunnels.Owner], and its successor replaces that name with its own.

// isNamedAfterVNI reports whether the configuration has the default names.
func (c Config) isNamedAfterVNI() bool {
	return c.Device == defaultDevice(c.VNI) && c.Network == c.Device
}

func (c Config) owner() tunnels.Owner {
	return tunnels.Owner{Device: c.Device, RouteProtocol: c.RouteProtocol}
}

// hasOurAltName reports whether a device is recorded as the backend's, whatever its alias.
func (k *kernel) hasOurAltName(v *netlink.Vxlan) bool {
	return k.config.isNamedAfterVNI() && slices.Contains(tunnels.Owners(v.AltNames), k.config.owner())
}

// wantedOwners returns the owners that the backend's devices should have as alternative names.
func (k *kernel) wantedOwners() []tunnels.Owner {
	if !k.config.isNamedAfterVNI() || k.lacksAltNames.Load() {
		return nil
	}
	return []tunnels.Owner{k.config.owner()}
}

// recordOwner gives a device the wanted alternative name, and then removes those of its earlier owners.
func (k *kernel) recordOwner(conn netConn, l netlink.Link) error {
	v, ok := l.(*netlink.Vxlan)
	if !ok {
		return k.nameTaken(l)
	}

	var wanted string
	if len(k.wantedOwners()) > 0 {
		wanted = k.config.owner().AltName(tunnelOf(v))
	}

	if wanted != "" && !slices.Contains(v.AltNames, wanted) {
		err := conn.AddAltName(v, wanted)
		if errors.Is(err, errors.ErrUnsupported) { // before Linux 5.5
			k.lacksAltNames.Store(true)
		} else if err != nil {
			return err
		}
	}

	for _, name := range v.AltNames {
		if _, isOwner := tunnels.ParseOwner(name); isOwner && name != wanted {
			if err := conn.DelAltName(v, name); err != nil {
				return err
			}
		}
	}
	return nil
}

// inherit takes over the devices that the backend has left with another VNI. They keep their alias for a rollback.
func (k *kernel) inherit(conn netConn) error {
	if len(k.wantedOwners()) == 0 {
		return nil
	}

	candidates, err := k.devicesOfOtherVNIs(conn)
	if err != nil {
		return err
	}

	for _, devices := range candidates {
		precedes, err := k.isPredecessor(conn, devices)
		if err != nil {
			return err
		}
		if !precedes {
			continue
		}

		for _, v := range devices {
			if err := k.recordOwner(conn, v); err != nil {
				return err
			}
		}
	}
	return nil
}

// devicesOfOtherVNIs returns the devices of other backends with default names, by the name of each one's main device.
func (k *kernel) devicesOfOtherVNIs(conn netConn) (map[string][]*netlink.Vxlan, error) {
	links, err := conn.Links()
	if err != nil {
		return nil, err
	}

	devices := map[string][]*netlink.Vxlan{}
	for _, l := range links {
		v, ours := k.ours(l)
		if v == nil || ours {
			continue
		}

		backend, isDefault := defaultDeviceIn(v.Alias)
		if owners := tunnels.Owners(v.AltNames); len(owners) > 0 {
			backend = owners[0].Device
		}
		if isDefault {
			devices[backend] = append(devices[backend], v)
		}
	}
	return devices, nil
}

// isPredecessor reports whether a backend's devices have one of this node's tunnel addresses, and show our route
// protocol and no other.
func (k *kernel) isPredecessor(conn netConn, devices []*netlink.Vxlan) (bool, error) {
	own := hostnet.WantedAddresses(k.pods.Self())
	hasOurAddress := false
	for _, v := range devices {
		addresses, err := conn.Addresses(v)
		if err != nil {
			return false, err
		}
		for a := range addresses {
			_, isOwn := own[hostnet.HostPrefix(a.Addr())]
			hasOurAddress = hasOurAddress || isOwn
		}
	}
	if !hasOurAddress {
		return false, nil
	}

	protocols, err := routeProtocols(conn, devices)
	switch {
	case err != nil:
		return false, err
	case len(protocols) == 0:
		return k.leadsToOurPeers(conn, devices)
	}
	return len(protocols) == 1 && protocols[k.config.RouteProtocol], nil
}

// leadsToOurPeers reports whether one of the devices has a neighbor for a Pod CIDR that we route. That is how an older
// release left a device when it moved the routes. A second backend cannot work that way, as it needs the same routes.
func (k *kernel) leadsToOurPeers(conn netConn, devices []*netlink.Vxlan) (found bool, _ error) {
	for _, v := range devices {
		err := conn.EachNeighbor(unix.AF_UNSPEC, v.Index, func(n *nl.Neighbor) {
			isTunnelAddress := k.pods.Remote(hostnet.HostPrefix(n.IP)).Addr() == n.IP
			found = found || (n.State == unix.NUD_PERMANENT && isTunnelAddress)
		})
		if err != nil {
			return false, err
		}
	}
	return found, nil
}

// routeProtocols returns the protocols that some devices record, and those of a backend's routes through them. An older
// release has left only the routes, and has not updated the record.
func routeProtocols(conn netConn, devices []*netlink.Vxlan) (map[int]bool, error) {
	protocols, indexes := map[int]bool{}, map[int]bool{}
	for _, v := range devices {
		indexes[v.Index] = true
		for _, owner := range tunnels.Owners(v.AltNames) {
			protocols[owner.RouteProtocol] = true
		}
	}

	err := hostnet.EachMainRoute(conn, func(r *nl.Route) {
		if indexes[r.Link] && r.Protocol >= minRouteProtocol && r.Metric == Metric(r.Dst) {
			protocols[r.Protocol] = true
		}
	})
	return protocols, err
}
