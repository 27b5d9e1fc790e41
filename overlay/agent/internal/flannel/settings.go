package flannel

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// The agent adopts none of flannel's settings by itself, because subnet.env and the devices are gone after a reboot or
// the last step. Its errors name the flag to set instead, which then stays in the operator's Helm values.

// A Choice is the value of a Boolean flag, and whether it was set explicitly.
type Choice struct{ On, Given bool }

// settings are the choices of flannel's operator that can be seen on a node.
type settings struct {
	self    *overlay.Peer // nil: the local node is not known yet
	env     env
	tunnels []tunnel
	uplinks []string // the links over which flannel reaches other nodes

	// These destinations are in flannel's networks, but in no Pod CIDR.
	orphans   []netip.Prefix // flannel routes them
	neighbors []netip.Prefix // the host does
}

// A tunnel is a VXLAN device of flannel.
type tunnel struct {
	name           string
	port, vni, mtu int
	source         netip.Addr
	gbp, noOffload bool
}

// hasFamily reports whether flannel's pods may have addresses of the family of p.
func (e env) hasFamily(p netip.Prefix) bool {
	sameFamily := func(subnet netip.Prefix) bool { return subnet.Addr().Is4() == p.Addr().Is4() }
	return len(e.subnets) == 0 || slices.ContainsFunc(e.subnets, sameFamily)
}

// NewFamilies returns the node's Pod CIDRs of the families that flannel does not use. The node must be known.
func (s State) NewFamilies() []netip.Prefix {
	return slices.DeleteFunc(slices.Clone(s.self.PodCIDRs), s.env.hasFamily)
}

// SendsFrom reports whether flannel has a tunnel with this address and port.
func (s State) SendsFrom(at netip.AddrPort) bool {
	return slices.ContainsFunc(s.tunnels, func(t tunnel) bool { return t.source == at.Addr() && t.port == int(at.Port()) })
}

// Dependents returns what would stop working if flannel were deleted, joined.
func (c Config) Dependents(s State) error {
	c.Step = Remove
	err := c.lostSettings(s)
	if len(s.orphans) > 0 {
		err = errors.Join(err, fmt.Errorf("only flannel routes %v, which is not the Pod CIDR of a usable node; "+
			"register its machine as a Node, or delete the route if the machine is gone", s.orphans[0]))
	}
	return err
}

// lostSettings returns an error for each setting of flannel that the step would change, joined.
func (c Config) lostSettings(s State) error {
	if s.Conflist == nil || c.DeviceKind != "vxlan" {
		return nil
	}

	err := c.compareSources(s)
	if len(s.tunnels) > 0 {
		err = errors.Join(err, c.compareTunnels(s.tunnels))
	}
	if s.self != nil {
		err = errors.Join(err, s.compareSubnets(), c.comparePath(s))
	}
	return err
}

// compareSources returns an error if we would masquerade traffic that flanneld does not.
func (c Config) compareSources(s State) error {
	if s.env.keepsSources && c.Masquerade.On && !c.Masquerade.Given {
		return errors.New("-masquerade: flanneld does not masquerade (FLANNEL_IPMASQ=false); set -masquerade=false, or, " +
			"if flannel's plugin or another program masquerades instead, " +
			"set -masquerade=true and list its exceptions in -keep-source")
	}

	for _, p := range s.neighbors {
		if c.Masquerade.On && !inet.AnyCovers(c.KeepSource, p) {
			return fmt.Errorf(
				"-keep-source: flannel does not masquerade packets to %v, which is in its network; set -keep-source=%[1]v", p)
		}
	}
	return nil
}

// compareTunnels checks our UDP port, VNI and checksum offload against flannel's VXLAN devices.
func (c Config) compareTunnels(tunnels []tunnel) (err error) {
	switch t := tunnels[0]; { // the devices of both families have the same values
	case t.gbp && t.port == c.Port:
		err = fmt.Errorf("-port=%d: %s uses VXLAN GBP, so its port cannot be shared; "+
			"choose another -port (Helm value port), and allow it in your firewalls",
			c.Port, t.name)
	case !t.gbp && t.port != c.Port:
		err = fmt.Errorf("-port=%d: %s uses UDP port %d, which your firewalls already allow; "+
			"set -port=%[3]d (Helm value port)", c.Port, t.name, t.port)
	case t.port == c.Port && t.vni == c.VNI:
		err = fmt.Errorf("-vni=%d: %s already uses this VNI; choose another, such as -vni=%d (Helm value vni)",
			c.VNI, t.name, c.VNI%5000+1)
	}

	if i := slices.IndexFunc(tunnels, func(t tunnel) bool { return t.noOffload }); i >= 0 && c.Offloads {
		err = errors.Join(err, fmt.Errorf("-checksum-offload: it is off on %s; "+
			"set -checksum-offload=false, or SkipChecksumOffload in an agent without that flag", tunnels[i].name))
	}
	return err
}

func (s State) compareSubnets() error {
	for _, subnet := range s.env.subnets {
		if !slices.Contains(s.self.PodCIDRs, subnet) {
			return fmt.Errorf("flannel's subnet %v is not among the node's Pod CIDRs %v, as happens when flannel uses etcd; "+
				"correct the node, or migrate by draining the nodes; see %s", subnet, s.self.PodCIDRs, Page)
		}
	}
	return nil
}

// comparePath compares the link to the other nodes, and then the MTU, which depends on it.
func (c Config) comparePath(s State) error {
	from := s.self.Underlay
	link := host.LinkWith(from)
	if link.MTU == 0 { // the backend reports that
		return nil
	}

	sameAddress := func(t tunnel) bool { return t.source == cmp.Or(s.self.Public, from) || t.source == from }
	if len(s.uplinks) > 0 && !slices.Contains(s.uplinks, link.Name) && !slices.ContainsFunc(s.tunnels, sameAddress) {
		return fmt.Errorf("-underlay-interface: flannel reaches other nodes over %s, but this agent would use %v on %s; "+
			"set -underlay-interface=%[1]s, and also -advertise unless the Nodes already list their addresses on that interface",
			s.uplinks[0], from, link.Name)
	}

	most := link.MTU - 50 // VXLAN overhead over IPv4
	if from.Is6() {
		most -= 20 // the IPv6 header is that much longer
	}
	ours := min(most, cmp.Or(c.MTU, most))

	theirs := min(ours, cmp.Or(s.Conflist.Delegate.MTU, s.env.mtu, ours))
	for _, t := range s.tunnels {
		if t.source.Is4() == from.Is4() {
			theirs = min(theirs, t.mtu)
		}
	}
	if theirs < ours {
		return fmt.Errorf("-mtu: flannel uses an MTU of %d, but pods would get %d; set -mtu=%[1]d (Helm value mtu)",
			theirs, ours)
	}
	return nil
}
