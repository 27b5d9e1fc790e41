package rules

import (
	"context"
	"errors"
	"net/netip"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// pluginTable is an nftables table that a plugin writes.
type pluginTable interface {
	KeepRecords(dir string)
	Faults(nat.Host) (nat.Faults, error)
	Repair(nat.Host) error
	GC(network string, valid ...nat.Owner) error
	Change(lock func() (unlock func(), err error), changes func() error) error
	RetireUnused() error
	Try() error
	Close()
}

// node is the network namespace of the calling thread.
type node struct {
	*netif.Namespace
	Config
}

// onNode calls do inside the node's network namespace.
func (k *Keeper) onNode(do func(node) error) error {
	return netns.Within(k.config.NetNS, func() error {
		host, err := netif.Current()
		if err != nil {
			return err
		}
		defer host.Close()

		return do(node{host, k.config})
	})
}

// changeTable calls do with a table while holding the node's lock.
func (k *Keeper) changeTable(ctx context.Context, table string, do func(pluginTable, node) error) error {
	return k.onNode(func(n node) error {
		return n.open(table, func(t pluginTable) error {
			lock := func() (func(), error) { return n.Lock(ctx) }
			return t.Change(lock, func() error { return do(t, n) })
		})
	})
}

// open runs a function with a table and its records.
func (n node) open(table string, use func(pluginTable) error) error {
	err := open(table, func(t pluginTable) error {
		t.KeepRecords(n.Dir)
		if ports, ok := t.(*nat.PortMap); ok {
			t = hostPorts{ports, n}
		}
		return use(t)
	})
	if errors.Is(err, errors.ErrUnsupported) { // a kernel without nftables cannot have rules
		return nil
	}
	return err
}

// open calls use with a handle on the named nftables table. Unlike node.open, it does not attach the records.
func open(table string, use func(pluginTable) error) (err error) {
	var t pluginTable
	switch table {
	case nat.PortsTable:
		t, err = nat.OpenPortMap()
	case nat.MasqueradeTable:
		t, err = nat.OpenMasquerade("") // the default table
	default:
		t, err = nat.OpenSourceMACs()
	}
	if err != nil {
		return err
	}
	defer t.Close()

	return use(t)
}

// findFaults sets the faults of each table.
func (n node) findFaults(ctx context.Context, found map[string]state) error {
	links, err := n.Snapshot(ctx)
	if err != nil {
		return err
	}

	host := n.hostState(links)
	for _, table := range tables() {
		found[table] = state{}
		err = errors.Join(err, n.open(table, func(t pluginTable) error {
			faults, err := t.Faults(host)
			found[table] = state{faults: faults}
			return err
		}))
	}
	return err
}

// hostState tells package nat which containers are alive, so that it can restore their rules and drop those of dead
// ones. The node's links show that, because the kernel deletes a veth pair together with the container's namespace.
func (n node) hostState(links []netif.Link) nat.Host {
	h := nat.Host{Network: n.Network, Links: map[nat.Link]bool{}, Marked: map[nat.Owner]nat.Link{}}
	for _, link := range links {
		end := nat.Link{Name: link.Name, Index: link.Index}
		h.Links[end] = true
		if o, ok := netif.ParseOwner(link.Alias); ok && o.Network == n.Network {
			h.Marked[nat.Owner{Network: o.Network, ContainerID: o.ContainerID, IfName: o.IfName}] = end
		}
	}

	// Other plugins set no owner alias, so only a route can suggest that one of their containers is still running.
	h.MayRun = func(addr netip.Addr) bool { return n.leadsToUnmarked(addr, links) }
	if n.Bridge != "" {
		// the bridge may not exist yet
		if value, _ := n.Named(n.Bridge).Setting(routeLocalnet); value == "1" {
			h.Open = n.Bridge // route_localnet opens 127.0.0.0/8 to the bridge
		}
	}
	return h
}

// leadsToUnmarked reports whether the node's route to addr may lead to a container whose plugin does not set an owner
// alias on its interfaces.
func (n node) leadsToUnmarked(addr netip.Addr, links []netif.Link) bool {
	unmarked := func(l netif.Link) bool {
		_, marked := netif.ParseOwner(l.Alias)
		return !marked
	}

	via, _ := n.LinkTo(addr)      // fails without a route
	bridge, _ := n.Link(n.Bridge) // counts even while it lacks its route
	for _, port := range links {
		onBridge := port.Master != 0 && (port.Master == via.Index || port.Master == bridge.Index)
		if onBridge && port.Paired() && unmarked(port) {
			return true
		}
	}

	uplink, _ := n.LinkTo(nat.Elsewhere(addr))
	return via.Index != 0 && via.Index != uplink.Index && via.Kind != "bridge" && unmarked(via)
}
