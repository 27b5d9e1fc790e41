package bridge

import (
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/segment"
)

// validateSegment refuses the keys that don't suit a segment.
func (c Config) validateSegment() error {
	if !c.Segment {
		return nil
	}

	const (
		opens      = "would connect the segment to the node"
		changes    = "would change the segment's bridge, which belongs to the node agent"
		restricts  = "would hold on this node only, and a segment has no rules for its ports"
		podNetwork = "is for the pod network, whose agent would take the port over"
	)
	for _, key := range []struct {
		name   string
		value  any
		isSet  bool
		reason string
	}{
		{"isGateway", true, c.IsGateway, opens},
		{"isDefaultGateway", true, c.IsDefaultGateway, opens},
		{"ipMasq", true, c.IPMasq, opens},
		{"promiscMode", true, c.PromiscMode, opens},
		{"forceAddress", true, c.ForceAddress, changes},
		{"mtu", c.MTU, c.MTU != 0, changes},
		{"vlan", c.VLAN, c.VLAN != 0, changes},
		{"vlanTrunk", fmt.Sprintf("%s", c.VLANTrunk), len(c.VLANTrunk) > 0, changes},
		{"portIsolation", true, c.PortIsolation, restricts},
		{"macspoofchk", true, c.MACSpoofCheck, restricts},
		{"readyFile", c.ReadyFile, c.ReadyFile != "", podNetwork},
	} {
		if key.isSet {
			return &cni.FieldError{Key: key.name, Value: key.value, Reason: key.reason, Fix: `omit it with "segment"`}
		}
	}
	return nil
}

// sharedOnSegment is [Config.shared] for a segment. It leaves out the refused keys, because DEL and GC also run with an
// invalid configuration, and must not flush the node's conntrack entries for a tenant's address.
func (c Config) sharedOnSegment() pair.Config {
	return pair.Config{
		Mark: pair.Bridge, IPAM: c.IPAM.Type, Notify: c.Notify, DNS: c.DNS, Probe: c.EnableDAD, Link: c.Link,
		TunnelDevice: c.TunnelDevice, AddNeedsReady: c.AddNeedsReady,
	}
}

// findSegment looks up the segment's bridge, before the ADD reserves anything.
func (a *attachment) findSegment() error {
	name := a.config.Bridge
	if name == "" {
		return &cni.FieldError{Key: "bridge", Value: name, Reason: `is missing, and has no default with "segment"`,
			Fix: "ask the node agent for the segment's bridge"}
	}

	const fix = "check that the node agent runs and has the segment on this node"
	link, err := a.Node.Link(name)
	id, _ := segment.ParseAlias(link.Alias)
	switch {
	case errors.Is(err, netif.ErrNotFound):
		return cni.Errorf(cni.CodeTryAgain, "the segment's bridge %s does not exist; %s", name, fix)
	case err != nil:
		return err
	case link.Kind != "bridge" || !segment.IsBridge(link.Name, link.Group):
		return &cni.FieldError{Key: "bridge", Value: name, Reason: "is not the bridge of a segment",
			Fix: `ask the node agent for the segment's bridge, or omit "segment"`}
	case !link.Up:
		return cni.Errorf(cni.CodeTryAgain, "the segment's bridge %s is down; %s", name, fix)
	case id == "":
		return cni.Errorf(cni.CodeTryAgain, "the bridge %s lacks the alias that names its segment; %s", name, fix)
	}

	a.bridge = a.Node.On(link)
	return nil
}

// joinSegment is join for a segment. It needs no lock, because no ADD changes the bridge.
func (a *attachment) joinSegment() error {
	bridge, err := a.bridge.Link()
	if err != nil {
		return cni.Errorf(cni.CodeTryAgain, "the segment's bridge was deleted during the ADD: %w", err)
	}
	if err := a.checkBridgeMTU(bridge); err != nil {
		return err
	}

	if err := a.Plug(bridge.MTU); err != nil {
		return err
	}
	if err := a.PrepareForSegment(bridge); err != nil {
		return err
	}
	return a.setPort(a.config.HairpinMode && !a.lateHairpin())
}

// checkSegment verifies that the node's end is a port of the segment that it has joined.
func checkSegment(a *pair.Attachment, c Config) error {
	host, _, err := a.Ends()
	if err != nil {
		return err
	}
	if host.Master == 0 {
		return fmt.Errorf("%q is not a port of a bridge, so its segment may have been deleted", host.Name)
	}
	bridge, err := a.Node.LinkByIndex(host.Master)
	if err != nil {
		return fmt.Errorf("check bridge: %w", err)
	}

	id, _ := segment.ParseAlias(bridge.Alias)
	_, err = a.Node.Link(id.PortName(host.Name))
	switch {
	case errors.Is(err, netif.ErrNotFound):
		return fmt.Errorf("%q is a port of %q, which is not the bridge of its segment", host.Name, bridge.Name)
	case err != nil:
		return err
	case !bridge.Up:
		return fmt.Errorf("bridge %q is down", bridge.Name)
	case host.Group != bridge.Group:
		return fmt.Errorf("%q is in the link group %d, and its segment's rules need %d", host.Name, host.Group, bridge.Group)
	}
	return checkPort(a, c, bridge)
}
