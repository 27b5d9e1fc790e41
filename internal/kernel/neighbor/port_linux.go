package neighbor

import (
	"errors"
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// Protect gives a new port all protections, in the namespace of the calling thread. It does nothing unless an agent
// has created the network's table, because only an agent can pin further MAC addresses.
//
// If the error matches [ErrMACInUse], all else is done.
func Protect(network string, p Port) error {
	return withTable(network, func(t *Table) error {
		if exists, err := t.Conn.Exists(); !exists {
			return err
		}

		conn, err := nl.Open()
		if err != nil {
			return err
		}
		defer conn.Close()

		pinErr := Pin(conn, p.Bridge, p.Index, p.MAC)
		if pinErr != nil && !errors.Is(pinErr, ErrMACInUse) {
			return pinErr
		}
		link := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Name: p.Name, Index: p.Index}}
		if err := conn.SetFlooding(link, false); err != nil {
			return err
		}
		if len(p.Addresses) == 0 {
			return pinErr
		}

		own := slices.Clone(p.Addresses)
		if pinErr == nil && !p.MAC.Floats() {
			own = append(own, p.MAC.LinkLocal())
		}
		if err := t.add(p.Name, own); err != nil {
			return fmt.Errorf("restrict %s to its addresses: %w", p.Name, err)
		}
		if err := conn.SetGroup(link, Group); err != nil {
			return err
		}
		return pinErr
	})
}

// Remove deletes a network's table, if it exists. The ports that it restricts become ordinary ones again, because their
// pods now belong to another network.
func Remove(network string) error {
	return withTable(network, func(t *Table) error {
		if exists, err := t.Conn.Exists(); !exists {
			return err
		}

		ports, err := t.portsIn(portSet)
		if err != nil {
			return err
		}
		conn, err := nl.Open()
		if err != nil {
			return err
		}
		defer conn.Close()

		for _, name := range ports {
			if err := release(conn, name); err != nil && !errors.Is(err, nl.ErrNotFound) {
				return err
			}
		}
		return t.Conn.Remove()
	})
}

// release undoes the protections of a port. The group goes last, so that a repeated call finishes the work.
func release(conn *nl.Conn, name string) error {
	link, err := conn.Link(name)
	if err != nil || link.Attrs().Group != Group || link.Attrs().MasterIndex == 0 {
		return err
	}
	if err := conn.SetFlooding(link, true); err != nil {
		return err
	}

	entries, err := PortEntries(conn, link.Attrs().MasterIndex, link.Attrs().Index)
	for _, e := range entries {
		if e.Static {
			err = errors.Join(err, conn.DelFDB(e.request()))
		}
	}
	if err != nil {
		return err
	}
	return conn.SetGroup(link, 0)
}

// An Entry is a forwarding entry of a bridge.
type Entry struct {
	MAC  MAC
	VLAN int // 0 in a request: all VLANs of the port
	Port int // the index

	Local  bool // the node has the address
	Static bool // it does not age
	Sticky bool // it does not move to another port
}

// Excludes reports whether the entry keeps a port from having its MAC address.
func (e Entry) Excludes(port int) bool { return e.Local || (e.Sticky && e.Port != port) }

// Set writes a static entry, and replaces any other for its address.
func (e Entry) Set(conn *nl.Conn) error { return conn.SetFDB(e.request()) }

func (e Entry) request() *netlink.Neigh {
	n := &netlink.Neigh{
		LinkIndex: e.Port, HardwareAddr: e.MAC[:], Vlan: e.VLAN, State: netlink.NUD_NOARP, Flags: netlink.NTF_MASTER,
	}
	if e.Sticky {
		n.Flags |= netlink.NTF_STICKY
	}
	return n
}

// Entries returns the forwarding entries of a bridge. It may miss some while others change.
func Entries(conn *nl.Conn, bridge int) ([]Entry, error) {
	all, err := conn.BridgeFDB(bridge)
	return entriesOf(bridge, all), unlessPartial(err)
}

// PortEntries is [Entries] for one port.
func PortEntries(conn *nl.Conn, bridge, port int) ([]Entry, error) {
	all, err := conn.FDB(port)
	return entriesOf(bridge, all), unlessPartial(err)
}

func unlessPartial(err error) error {
	if errors.Is(err, nl.ErrPartial) {
		return nil
	}
	return err
}

func entriesOf(bridge int, all []netlink.Neigh) (entries []Entry) {
	for _, n := range all {
		if n.MasterIndex != bridge || len(n.HardwareAddr) != len(MAC{}) { // an entry of the port's own driver
			continue
		}
		entries = append(entries, Entry{
			MAC: MAC(n.HardwareAddr), VLAN: n.Vlan, Port: n.LinkIndex, Local: n.State&netlink.NUD_PERMANENT != 0,
			Static: n.State&netlink.NUD_NOARP != 0, Sticky: n.Flags&netlink.NTF_STICKY != 0,
		})
	}
	return entries
}

// Pin binds a MAC address to a port, in all its VLANs. It fails with [ErrMACInUse] instead of taking the address from
// the node or from another pod, since a tenant may be able to choose it.
func Pin(conn *nl.Conn, bridge, port int, mac MAC) error {
	pin := Entry{MAC: mac, Port: port, Sticky: !mac.Floats()}
	if err := conn.AddFDB(pin.request()); !errors.Is(err, nl.ErrExists) {
		return err
	}

	entries, err := Entries(conn, bridge)
	if err != nil {
		return err
	}
	entries = slices.DeleteFunc(entries, func(e Entry) bool { return e.MAC != mac })

	missed := len(entries) == 0
	if missed || slices.ContainsFunc(entries, func(e Entry) bool { return e.Excludes(port) }) {
		return fmt.Errorf("the MAC address %s %w", mac, ErrMACInUse)
	}
	return pin.Set(conn)
}
