package rules

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nat"
)

const routeLocalnet = "ipv4/conf/route_localnet"

// hostPorts is the table of host ports together with the bridge's route_localnet, which ports at 127.0.0.1 need. A
// recreated bridge has lost that setting.
type hostPorts struct {
	*nat.PortMap
	node node
}

func (p hostPorts) Faults(h nat.Host) (nat.Faults, error) {
	faults, err := p.PortMap.Faults(h)
	if faults.Damaged || err != nil {
		return faults, err
	}

	lost, err := p.lostLocalnet()
	if lost {
		faults = nat.Faults{Text: p.node.Bridge + " has lost route_localnet", Damaged: true}
	}
	return faults, err
}

// Repair restores the rules first, because they keep pods away from the node's loopback addresses.
func (p hostPorts) Repair(h nat.Host) error {
	if err := p.PortMap.Repair(h); err != nil {
		return err
	}

	if lost, err := p.lostLocalnet(); !lost || err != nil {
		return err
	}

	if err := p.NoteOpened(p.node.Bridge); err != nil {
		return err
	}
	_, err := p.node.Named(p.node.Bridge).SetSetting(routeLocalnet, "1")
	return err
}

// lostLocalnet reports whether the bridge has route_localnet off although host ports may need it.
func (p hostPorts) lostLocalnet() (bool, error) {
	n := p.node
	if value, _ := n.Named(n.Bridge).Setting(routeLocalnet); value != "0" { // empty without a bridge
		return false, nil
	}

	opened, _, err := p.Opened()
	if err != nil {
		return false, err
	}
	if slices.Contains(opened, n.Bridge) && p.BesideReference() {
		return true, nil
	}

	targets, err := p.LoopbackTargets(n.Network)
	return slices.ContainsFunc(targets, func(addr netip.Addr) bool {
		via, _ := n.LinkTo(addr) // fails without a route
		return via.Name == n.Bridge
	}), err
}
