package bridge

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

const (
	defaultVLAN = 1 // of a bridge
	maxVLAN     = 4094
)

func (c Config) hasVLANs() bool { return c.VLAN != 0 || len(c.VLANTrunk) > 0 }

// gatewayName returns the name of the node's interface that has the gateway addresses.
func (c Config) gatewayName() string {
	if c.VLAN == 0 {
		return c.bridge()
	}
	return fmt.Sprintf("%s.%d", c.bridge(), c.VLAN)
}

// portVLANs returns the VLANs of a container's port. The VLAN of untagged frames is the
// last, so that it takes precedence if the trunk contains it, too.
func (c Config) portVLANs() []netif.VLAN {
	trunk, _ := c.parseTrunk() // was validated
	return append(trunk, netif.VLAN{ID: cmp.Or(c.VLAN, defaultVLAN), Access: true})
}

func (c Config) validateVLANs() error {
	if c.VLAN < 0 || c.VLAN > maxVLAN {
		return c.vlanError(fmt.Sprintf("is not within 0 to %d", maxVLAN), "omit it for no VLAN")
	}
	if c.VLAN != 0 && c.gateway() && netif.CheckName(c.gatewayName()) != nil {
		return c.vlanError(fmt.Sprintf("the gateway needs the interface %s, whose name is too long", c.gatewayName()),
			"use a shorter name for the bridge")
	}

	_, err := c.parseTrunk()
	return err
}

func (c Config) vlanError(reason, fix string) error {
	if c.VLAN == 0 {
		return &cni.FieldError{Key: "vlanTrunk", Value: fmt.Sprintf("%s", c.VLANTrunk), Reason: reason, Fix: fix}
	}
	return &cni.FieldError{Key: "vlan", Value: c.VLAN, Reason: reason, Fix: fix}
}

// explainFiltering names the key that needs VLAN filtering, if the kernel lacks it.
func (c Config) explainFiltering(err error) error {
	if errors.Is(err, errors.ErrUnsupported) {
		return c.vlanError("the kernel has no VLAN filtering (CONFIG_BRIDGE_VLAN_FILTERING)",
			"omit it, or use another kernel")
	}
	return err
}

// parseTrunk validates the entries of vlanTrunk and returns their VLANs.
func (c Config) parseTrunk() ([]netif.VLAN, error) {
	var vlans []netif.VLAN
	for i, raw := range c.VLANTrunk {
		var entry struct{ ID, MinID, MaxID *int }
		bad := &cni.FieldError{
			Key: fmt.Sprintf("vlanTrunk[%d]", i), Value: string(raw), Fix: `write {"id": 5} or {"minID": 5, "maxID": 9}`,
		}
		if err := json.Unmarshal(raw, &entry); err != nil {
			bad.Reason = "is not an object with VLAN numbers"
			return nil, bad
		}
		for _, id := range []*int{entry.ID, entry.MinID, entry.MaxID} {
			if id != nil && (*id < 1 || *id > maxVLAN) {
				bad.Reason = fmt.Sprintf("%d is not within 1 to %d", *id, maxVLAN)
				return nil, bad
			}
		}

		switch {
		case (entry.MinID == nil) != (entry.MaxID == nil):
			bad.Reason = "sets only one of minID and maxID"
			return nil, bad
		case entry.MinID != nil && *entry.MinID > *entry.MaxID:
			bad.Reason = "has a minID greater than its maxID"
			return nil, bad
		case entry.MinID != nil:
			vlans = append(vlans, netif.VLAN{ID: *entry.MinID, Last: *entry.MaxID})
		}
		if entry.ID != nil {
			vlans = append(vlans, netif.VLAN{ID: *entry.ID})
		}
	}
	return vlans, nil
}

// checkVLANs compares the VLANs of a port with the wanted ones.
func (c Config) checkVLANs(port netif.Interface) error {
	has, err := port.VLANs()
	if err != nil {
		return err
	}

	wanted := map[int]netif.VLAN{}
	for _, v := range c.portVLANs() {
		for id := v.ID; id <= max(v.ID, v.Last); id++ {
			wanted[id] = netif.VLAN{ID: id, Access: v.Access}
		}
	}

	present := make(map[netif.VLAN]bool, len(has))
	for _, v := range has {
		present[v] = true
	}

	for _, v := range wanted {
		if !present[v] {
			return fmt.Errorf("the port %q has lost the VLAN %d, or its tagging differs from the configuration",
				port.Name(), v.ID)
		}
	}
	for _, v := range has {
		if _, ok := wanted[v.ID]; !ok && !c.PreserveDefaultVLAN {
			return fmt.Errorf("the port %q is in the VLAN %d, which is not configured", port.Name(), v.ID)
		}
	}
	return nil
}
