package vxlan_test

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/routed"
	"github.com/cnikit/cnikit/reconcile"
)

// This file ports a network that package vxlan doesn't fit: its device has GBP, its nodes have their own tunnel IPs,
// and it sends some traffic to exit nodes through routing tables of their own.

// These are the settings of the last release's device.
const (
	exitDevice = "exit0"
	exitVNI    = 77
	exitPort   = 7790
	exitMTU    = 1400
)

// newExitBackend describes the device as the last release created it.
func newExitBackend() (overlay.Backend, error) {
	return routed.New(routed.Config{
		Name: "exit", RouteProtocol: routeProtocol, Overhead: 50, MTU: exitMTU,
		Description: overlay.Description{
			Device: exitDevice, DeviceKind: "vxlan", Packets: overlay.Packets{Port: exitPort, VNI: exitVNI},
		},
		Device: func(self overlay.Peer) netlink.Link {
			return &netlink.Vxlan{
				LinkAttrs: netlink.LinkAttrs{HardwareAddr: self.MAC.HardwareAddr()},
				VxlanId:   exitVNI, Port: exitPort, GBP: true, SrcAddr: self.Underlay.AsSlice(),
			}
		},
		Adopt: func(link netlink.Link) bool {
			old, ok := link.(*netlink.Vxlan)
			return ok && old.VxlanId == exitVNI
		},
		NextHop: func(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error) {
			sameFamily := func(p netip.Prefix) bool { return p.Addr().Is4() == cidr.Addr().Is4() }
			tunnelIP := peer.PodCIDRs[slices.IndexFunc(peer.PodCIDRs, sameFamily)] // topologyOf lists those first
			if !tunnelIP.IsSingleIP() {
				return netip.Addr{}, overlay.MAC{}, errors.New("the node has no tunnel IP in this family; give it one")
			}
			return tunnelIP.Addr(), peer.MAC, nil
		},
	})
}

// A member is a node as the project already stores it.
type member struct {
	Name      string
	IP        netip.Addr
	MAC       overlay.MAC
	TunnelIPs []netip.Addr   // one for each IP family
	Subnets   []netip.Prefix // behind the node; optional
	ExitTable int            // the table whose default routes lead to this node; 0: it is no exit
}

// topologyOf returns the network as the node with this name sees it.
func topologyOf(name string, members []member) (t overlay.Topology) {
	for _, m := range members {
		peer := overlay.Peer{Name: m.Name, Underlay: m.IP, MAC: m.MAC}
		for _, ip := range m.TunnelIPs {
			peer.PodCIDRs = append(peer.PodCIDRs, netip.PrefixFrom(ip, ip.BitLen()))
		}

		if m.Name == name {
			t.Self = &peer // without its subnets, or the device would get an address in each
			continue
		}
		peer.PodCIDRs = append(peer.PodCIDRs, m.Subnets...)
		t.Peers = append(t.Peers, peer)
	}
	return t
}

// An exitController keeps this node's tunnel and exit routes in step with the members.
type exitController struct {
	name    string // of this node
	list    func(context.Context) ([]member, error)
	backend overlay.Backend
	exits   *reconcile.Table[exitKey, netip.Addr]
	agent   *overlay.Agent
}

func newExitController(name string, o overlay.RunOptions,
	list func(context.Context) ([]member, error),
) (*exitController, error) {
	backend, err := newExitBackend()
	if err != nil {
		return nil, err
	}

	description := backend.Describe()
	exits := reconcile.NewTable("default routes", exitRoutes{}, reconcile.TableOptions[exitKey, netip.Addr]{
		Phase: 10,                    // after the backend's neighbors
		After: description.Essential, // the routes vanish with the device
	})

	o.Engine.Targets = append(o.Engine.Targets, exits)
	agent, err := overlay.NewAgent(nil, backend, o)
	if err != nil {
		return nil, err
	}
	return &exitController{name: name, list: list, backend: backend, exits: exits, agent: agent}, nil
}

// Start programs the kernel and repairs drift until ctx ends.
func (c *exitController) Start(ctx context.Context) error { return c.agent.Run(ctx) }

// Reconcile returns nil once the kernel has the state for the current members. Calls must not overlap.
func (c *exitController) Reconcile(ctx context.Context) error {
	members, err := c.list(ctx)
	if err != nil {
		return err
	}

	topology := topologyOf(c.name, members)
	if topology.Self == nil {
		return errors.New("this node is not among the members") // an incomplete list must not remove the others
	}
	if err := c.backend.SetTopology(topology); err != nil {
		return err
	}
	c.exits.Replace(exitsOf(c.name, members))

	return converge(ctx, c.agent)
}

// exitsOf returns the gateways of the default routes that the node with this name needs.
func exitsOf(name string, members []member) map[exitKey]netip.Addr {
	gateways := map[exitKey]netip.Addr{}
	for _, m := range members {
		if m.ExitTable == 0 || m.Name == name {
			continue
		}
		for _, ip := range m.TunnelIPs {
			gateways[exitKey{Table: m.ExitTable, IPv6: ip.Is6()}] = ip
		}
	}
	return gateways
}

// An exitKey identifies a default route.
type exitKey struct {
	Table int
	IPv6  bool
}

// exitRoutes is the store of the default routes into the tunnel in the tables 700 to 799. A value is the gateway.
type exitRoutes struct{}

func (exitRoutes) Observe(context.Context) (map[exitKey]netip.Addr, error) {
	device, err := netlink.LinkByName(exitDevice)
	if err != nil {
		return nil, err
	}

	inAnyTable := &netlink.Route{LinkIndex: device.Attrs().Index}
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_ALL, inAnyTable, netlink.RT_FILTER_TABLE|netlink.RT_FILTER_OIF)
	if err != nil {
		return nil, err
	}

	seen := map[exitKey]netip.Addr{}
	for _, r := range routes {
		gateway, ok := netip.AddrFromSlice(r.Gw)
		if ok && r.Table >= 700 && r.Table <= 799 && r.Dst.IP.IsUnspecified() {
			seen[exitKey{Table: r.Table, IPv6: r.Family == netlink.FAMILY_V6}] = gateway.Unmap()
		}
	}
	return seen, nil
}

func (exitRoutes) Apply(_ context.Context, key exitKey, gateway netip.Addr, _ *netip.Addr) error {
	device, err := netlink.LinkByName(exitDevice)
	if err != nil {
		return err
	}

	return netlink.RouteReplace(&netlink.Route{
		Table: key.Table, Gw: gateway.AsSlice(), LinkIndex: device.Attrs().Index, Flags: unix.RTNH_F_ONLINK,
	})
}

func (exitRoutes) Delete(_ context.Context, key exitKey, gateway netip.Addr) error {
	err := netlink.RouteDel(&netlink.Route{Table: key.Table, Gw: gateway.AsSlice()})
	if errors.Is(err, unix.ESRCH) {
		return nil
	}
	return err
}
