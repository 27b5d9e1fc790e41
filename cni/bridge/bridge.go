package bridge

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// join prepares the bridge and its addresses and makes the link a port, which is still down.
// It holds the node's lock, so that a concurrent ADD that fails does not remove a
// bridge or address that this ADD uses.
func (a *attachment) join(ctx context.Context) error {
	if a.config.Segment {
		return a.joinSegment()
	}
	if joined, err := a.joinReady(ctx); joined || err != nil {
		return err
	}

	unlock, err := a.Node.Lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	bridge, err := a.ensureBridge()
	if err != nil {
		return err
	}
	mtu, err := a.linkMTU(bridge)
	if err != nil {
		return err
	}
	if err := a.setGateways(bridge); err != nil {
		return err
	}

	return a.addPort(mtu)
}

// joinReady joins a bridge that needs no changes, concurrently with other ADDs. It reports
// false if the bridge needs a change.
func (a *attachment) joinReady(ctx context.Context) (joined bool, err error) {
	unlock, err := a.Node.RLock(ctx)
	if err != nil {
		return false, err
	}
	defer unlock()

	bridge, err := a.Node.Link(a.config.bridge())
	if err != nil || !bridge.Up || bridge.Alias != Mark {
		return false, nil //nolint:nilerr // join looks again
	}
	needsPromisc := a.config.PromiscMode && !bridge.Promiscuous
	if needsPromisc || a.config.hasVLANs() {
		return false, nil
	}

	a.bridge, a.gateway = a.Node.On(bridge), a.Node.On(bridge)
	if a.isGateway() {
		has, err := pair.GatewaysOf(a.bridge, a.Layout.Gateways())
		if err != nil || !sameAddresses(has, a.Layout.GatewaysBeside(has)) {
			return false, err
		}
		if missing, err := missingRoutes(a.bridge, a.Layout); err != nil || len(missing) > 0 {
			return false, err
		}
	}

	mtu, err := a.linkMTU(bridge)
	if err != nil {
		return false, err
	}
	return true, a.addPort(mtu)
}

func sameAddresses(has, wanted []netip.Prefix) bool {
	missing := func(in []netip.Prefix) func(netip.Prefix) bool {
		return func(p netip.Prefix) bool { return !slices.Contains(in, p) }
	}
	return !slices.ContainsFunc(has, missing(wanted)) && !slices.ContainsFunc(wanted, missing(has))
}

// addPort creates the pair and makes the node's end a port.
func (a *attachment) addPort(mtu int) error {
	if err := a.Plug(mtu); err != nil {
		return err
	}
	if err := a.setPort(a.config.HairpinMode && !a.lateHairpin()); err != nil {
		return err
	}

	if !a.config.hasVLANs() {
		return nil
	}
	return a.Host.SetVLANs(a.config.PreserveDefaultVLAN, a.config.portVLANs()...)
}

func (a *attachment) setPort(hairpin bool) error {
	return a.Host.SetPort(a.bridge, netif.PortOptions{Hairpin: hairpin, Isolated: a.config.PortIsolation})
}

// lateHairpin reports whether hairpin mode waits for the announcement of the addresses. The port would return the
// announcement of an IPv6 address to the container, whose kernel logs that as an address conflict.
func (a *attachment) lateHairpin() bool {
	ipv6 := slices.ContainsFunc(a.Layout.IPs, func(ip cni.IP) bool { return ip.Address.Addr().Is6() })
	return a.config.HairpinMode && (ipv6 || a.config.IPAM.needsLink())
}

// configureBridge configures the bridge for addresses that were assigned after the link was
// created.
func (a *attachment) configureBridge(ctx context.Context) error {
	unlock, err := a.Node.Lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	bridge, err := a.bridge.Link()
	if err != nil {
		return err
	}
	if err := a.checkBridgeMTU(bridge); err != nil {
		return err
	}

	a.portsBefore = nil // read the ports again, because they now include our own
	return a.setGateways(bridge)
}

// ensureBridge creates or configures the bridge. Until the first ADD succeeds, any ADD
// may be the last to fail and must then remove the bridge. The caller holds the node's
// lock.
func (a *attachment) ensureBridge() (netif.Link, error) {
	found, err := a.Node.Link(a.config.bridge())
	if err != nil && !errors.Is(err, netif.ErrNotFound) {
		return netif.Link{}, err
	}

	bridge, created := found, false
	if !found.Up || found.Alias != Mark {
		wanted := netif.Bridge{Name: a.config.bridge(), MTU: a.config.MTU, Alias: newBridgeAlias}
		bridge, created, err = a.Node.EnsureBridge(wanted)
		if err != nil {
			return netif.Link{}, err
		}
	}
	a.bridge = a.Node.On(bridge)

	if created {
		// A ready file means a cluster node, whose Services need bridge netfilter from the first container on.
		if a.config.ReadyFile != "" {
			if err := nl.EnableBridgeNetfilter(bridge.Name); err != nil {
				return netif.Link{}, errors.Join(err, a.bridge.Delete())
			}
		}
		if value, err := a.bridge.Setting("ipv6/conf/accept_ra"); err == nil && value != "0" {
			a.Log.Warn("cannot disable accept_ra (read-only sysctl), so containers can send the node IPv6 router advertisements",
				"interface", bridge.Name, "accept_ra", value)
		}
	}

	a.firstOnBridge = created || bridge.Alias == newBridgeAlias
	if a.firstOnBridge {
		a.Undo("remove the bridge", a.removeBridge)
	}
	if found.Name != "" {
		if err := a.restoreModesOnUndo(found); err != nil {
			return netif.Link{}, err
		}
	}

	return bridge, a.setModes(bridge)
}

// restoreModesOnUndo registers an undo step that sets the bridge down or disables its IPv6 again,
// if this ADD found it that way.
func (a *attachment) restoreModesOnUndo(before netif.Link) error {
	const ipv6 = "ipv6/conf/disable_ipv6"
	disabled, _ := a.bridge.Setting(ipv6) // empty without IPv6 in the kernel
	if before.Up && disabled != "1" {
		return nil
	}

	return a.undoUnlessJoined("set the bridge down", func(_ *netif.Namespace, bridge netif.Interface) error {
		var err error
		if disabled == "1" {
			_, err = bridge.SetSetting(ipv6, disabled)
		}
		if !before.Up {
			err = errors.Join(err, bridge.SetDown())
		}
		return err
	})
}

// setModes enables the modes of the bridge that the configuration needs. It never
// disables a mode: other networks may use the bridge.
func (a *attachment) setModes(bridge netif.Link) error {
	if a.config.PromiscMode && !bridge.Promiscuous {
		if err := a.enableMode("promiscuous mode", netif.Interface.SetPromiscuous); err != nil {
			return err
		}
	}

	if !a.config.hasVLANs() || bridge.VLANFiltering {
		return nil
	}
	return a.config.explainFiltering(a.enableMode("VLAN filtering", netif.Interface.SetVLANFiltering))
}

// enableMode enables a mode of the bridge, and registers an undo step that disables it.
func (a *attachment) enableMode(mode string, set func(netif.Interface, bool) error) error {
	if err := set(a.bridge, true); err != nil {
		return err
	}
	return a.undoUnlessJoined("disable "+mode+" on the bridge",
		func(_ *netif.Namespace, bridge netif.Interface) error {
			return set(bridge, false)
		})
}

// setGateways assigns the gateway addresses to the bridge, or to an interface in the VLAN
// of the containers.
func (a *attachment) setGateways(bridge netif.Link) (err error) {
	if !a.isGateway() {
		return nil
	}

	a.gateway = a.bridge
	if a.config.VLAN != 0 {
		if a.gateway, err = a.joinVLAN(bridge); err != nil {
			return err
		}
	}

	change, err := a.addGateways(bridge)
	if err != nil {
		return explainAddress(a.config, err)
	}
	if !change.Empty() {
		err = a.undoUnlessJoined("remove the gateway addresses", func(node *netif.Namespace, _ netif.Interface) error {
			return node.Named(a.config.gatewayName()).RevertAddresses(change)
		})
	}
	if err != nil {
		return err
	}

	return a.routeSubnets()
}

// joinVLAN returns the node's interface in the VLAN of the containers. It is one end of a
// pair whose other end is a port of the bridge, as in the reference plugin.
func (a *attachment) joinVLAN(bridge netif.Link) (netif.Interface, error) {
	name := a.config.gatewayName()
	found, err := a.Node.Link(name)
	if err == nil {
		end := a.Node.On(found)
		return end, end.SetUp()
	}
	if !errors.Is(err, netif.ErrNotFound) {
		return netif.Interface{}, err
	}

	veth := netif.Veth{Name: name, Alias: Mark, Peer: netif.HostName(bridge.Name, name), MTU: bridge.MTU}
	link, peer, err := a.Node.CreateVeth(veth, a.Node)
	if err != nil {
		return netif.Interface{}, err
	}
	end, port := a.Node.On(link), a.Node.On(peer)

	for _, setting := range []string{"accept_ra", "accept_dad"} { // best effort, as on a new bridge
		_, _ = end.SetSetting("ipv6/conf/"+setting, "0")
	}

	for _, step := range []func() error{
		func() error { return port.SetAlias(Mark) },
		func() error { return port.SetPort(a.bridge, netif.PortOptions{}) },
		func() error {
			return port.SetVLANs(a.config.PreserveDefaultVLAN, netif.VLAN{ID: a.config.VLAN, Access: true})
		},
		port.SetUp,
		end.SetUp,
		func() error {
			return a.undoUnlessJoined("remove "+name, func(node *netif.Namespace, _ netif.Interface) error {
				return node.Named(name).Delete()
			})
		},
	} {
		if err := step(); err != nil {
			return netif.Interface{}, errors.Join(err, end.Delete())
		}
	}
	return end, nil
}

// undoUnlessJoined registers an undo step on the bridge. The step is skipped if a port
// joined in the meantime, because its container needs the current bridge.
func (a *attachment) undoUnlessJoined(what string, fn func(*netif.Namespace, netif.Interface) error) error {
	if a.portsBefore == nil {
		ports, err := a.bridge.Ports()
		if err != nil {
			return err
		}
		a.portsBefore = append([]netif.Link{}, ports...) // not nil, even without ports
	}

	a.Undo(what, func(ctx context.Context, node *netif.Namespace) error {
		unlock, err := node.Lock(ctx)
		if err != nil {
			return err
		}
		defer unlock()

		bridge, err := node.Interface(a.config.bridge())
		if errors.Is(err, netif.ErrNotFound) {
			return nil
		}
		if err != nil {
			return err
		}

		current, err := bridge.Ports()
		if err == nil && containerJoined(a.portsBefore, current) {
			return nil
		}
		return errors.Join(err, fn(node, bridge))
	})
	return nil
}

// containerJoined reports whether current has a container's port that is not in before.
func containerJoined(before, current []netif.Link) bool {
	known := map[int]bool{}
	for _, port := range before {
		known[port.Index] = true
	}
	return slices.ContainsFunc(current, func(port netif.Link) bool { return !known[port.Index] && port.Alias != Mark })
}

func explainAddress(c Config, err error) error {
	var conflict *netif.AddressConflict
	if !errors.As(err, &conflict) {
		return err
	}
	return &cni.FieldError{Key: "bridge", Value: c.bridge(),
		Reason: fmt.Sprintf("%s has the address %s, which conflicts with the gateway %s",
			c.gatewayName(), conflict.Has, conflict.Wanted),
		Fix: "remove that address, use another bridge, or set forceAddress to true to replace it"}
}

// keepBridge marks the bridge as permanent at the end of a successful ADD.
func (a *attachment) keepBridge() error {
	if !a.firstOnBridge {
		return nil
	}
	return a.bridge.SetAlias(Mark)
}

// removeBridge removes the bridge unless another attachment uses it or has used it in
// the meantime.
func (a *attachment) removeBridge(ctx context.Context, node *netif.Namespace) error {
	unlock, err := node.Lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	bridge, err := node.Link(a.config.bridge())
	if errors.Is(err, netif.ErrNotFound) {
		return nil
	}
	if err != nil || bridge.Alias != newBridgeAlias {
		return err
	}

	_, err = deleteBridge(node, bridge.Name)
	return err
}

// deleteBridge deletes a bridge without containers, and the node's own ports with it. It
// reports whether the bridge is gone.
func deleteBridge(node *netif.Namespace, name string) (gone bool, err error) {
	ports, err := node.Named(name).Ports()
	if err != nil || containerJoined(nil, ports) {
		return false, err
	}

	for _, port := range ports {
		if err := node.Named(port.Name).Delete(); err != nil {
			return false, err
		}
	}
	return node.DeleteBridge(name)
}

// linkMTU returns the MTU of the container's link. It refuses an MTU above the MTU of an uplink
// of the bridge, because longer frames would be dropped silently. The MTU of other
// containers does not matter: it may differ while a new configuration rolls out, and
// the kernel gives a bridge the lowest MTU of its ports, unless a program has set another.
func (a *attachment) linkMTU(bridge netif.Link) (int, error) {
	wanted := a.config.MTU
	if wanted == 0 {
		return bridge.MTU, a.checkBridgeMTU(bridge)
	}
	if wanted <= bridge.MTU && ownBridge(bridge) {
		return wanted, nil
	}

	ports, err := a.bridge.Ports()
	if err != nil {
		return 0, err
	}
	if !ownBridge(bridge) && wanted > bridge.MTU && !followsPorts(bridge, ports) {
		return 0, mtuError(wanted,
			fmt.Sprintf("the bridge %s, which this plugin did not create, has an MTU of only %d",
				bridge.Name, bridge.MTU), bridge.MTU)
	}
	for _, port := range ports {
		if !port.Paired() && wanted > port.MTU {
			return 0, mtuError(wanted,
				fmt.Sprintf("%s, a port of the bridge %s, has an MTU of only %d", port.Name, bridge.Name, port.MTU), port.MTU)
		}
	}
	return wanted, nil
}

// followsPorts reports whether the bridge has the lowest MTU of its ports.
func followsPorts(bridge netif.Link, ports []netif.Link) bool {
	return len(ports) > 0 && slices.MinFunc(ports, func(a, b netif.Link) int { return a.MTU - b.MTU }).MTU == bridge.MTU
}

func mtuError(mtu int, reason string, limit int) error {
	return &cni.FieldError{Key: "mtu", Value: mtu, Reason: reason,
		Fix: fmt.Sprintf("use at most %d, omit it, or raise that interface's MTU", limit)}
}

// checkBridgeMTU refuses a bridge whose MTU is too small for the container's IPv6 addresses.
func (a *attachment) checkBridgeMTU(bridge netif.Link) error {
	for _, ip := range a.Layout.IPs {
		if ip.Address.Addr().Is6() && bridge.MTU < pair.MinIPv6MTU {
			return &cni.FieldError{Key: "bridge", Value: bridge.Name,
				Reason: fmt.Sprintf("it has an MTU of %d bytes, and the IPv6 address %s needs %d",
					bridge.MTU, ip.Address, pair.MinIPv6MTU),
				Fix: "raise it, or use a range without IPv6"}
		}
	}
	return nil
}
