package bridge

import (
	"context"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
)

func check(ctx context.Context, a *pair.Attachment, r *cni.Request[Config]) error {
	if !r.Config.DisableContainerInterface {
		if err := cni.CheckWith[Config](netif.Verify)(ctx, r); err != nil {
			return err
		}
	}
	if err := checkNode(a, r); err != nil {
		return err
	}
	return a.Check(ctx)
}

// checkNode looks at the node's side: the bridge, its addresses and the port.
func checkNode(a *pair.Attachment, r *cni.Request[Config]) error {
	c := r.Config
	if c.Segment {
		return checkSegment(a, c)
	}
	if err := checkBridge(a.Node, c); err != nil {
		return err
	}

	bridge, err := a.Node.Link(c.bridge())
	switch {
	case err != nil:
		return fmt.Errorf("check bridge: %w", err)
	case !bridge.Up:
		return fmt.Errorf("bridge %q is down", bridge.Name)
	case c.PromiscMode && !bridge.Promiscuous:
		return fmt.Errorf("bridge %q is not in promiscuous mode", bridge.Name)
	case c.hasVLANs() && !bridge.VLANFiltering:
		return fmt.Errorf("bridge %q does not filter VLANs", bridge.Name)
	}

	if err := checkPort(a, c, bridge); err != nil {
		return err
	}
	if !c.gateway() {
		return nil
	}
	return checkGateways(a, c)
}

// checkPort verifies that the host end is still a port of the bridge, with the configured modes and VLANs.
func checkPort(a *pair.Attachment, c Config, bridge netif.Link) error {
	host, _, err := a.Ends()
	if err != nil {
		return err
	}
	if host.Master != bridge.Index {
		return fmt.Errorf("%q is not a port of the bridge %q", host.Name, bridge.Name)
	}

	port := a.Node.On(host)
	has, err := port.Port()
	switch {
	case err != nil:
		return err
	case has.Hairpin != c.HairpinMode:
		return fmt.Errorf("hairpin mode of %q is %t, not %t as configured", host.Name, has.Hairpin, c.HairpinMode)
	case has.Isolated != c.PortIsolation:
		return fmt.Errorf("isolation of %q is %t, not %t as configured", host.Name, has.Isolated, c.PortIsolation)
	case c.hasVLANs():
		return c.checkVLANs(port)
	}
	return nil
}

// checkGateways verifies that the node still has the container's gateway addresses and the routes of subnetRoutes.
func checkGateways(a *pair.Attachment, c Config) error {
	own := a.Recorded()
	if len(own.IPs) == 0 {
		return nil
	}

	name := c.gatewayName()
	link, err := a.Node.Interface(name)
	if err != nil {
		return err
	}
	has, err := pair.GatewaysOf(link, own.Gateways())
	if err != nil {
		return err
	}

	for _, gateway := range own.Gateways() {
		if !slices.Contains(has, gateway) {
			return fmt.Errorf("%q has lost the gateway address %s", name, gateway)
		}
	}

	missing, err := missingRoutes(link, own)
	if err == nil && len(missing) > 0 {
		return fmt.Errorf("the node has lost the route to %s through %q", missing[0].Dst, name)
	}
	return err
}
