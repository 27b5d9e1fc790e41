package vxlan

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

// listeners is the store of the device that receives on the port and VNI that this node advertises, if they differ
// from the configured ones. The kernel cannot change either value of a device, and a device receives on only one pair.
type listeners struct{ devices }

func listenerStore(k *kernel) reconcile.Store[string, device] { return listeners{devices{k}} }

// Observe implements [reconcile.Store].
func (s listeners) Observe(context.Context) (map[string]device, error) {
	name := s.kernel.listener()
	if name == "" {
		return nil, nil
	}

	conn, err := s.kernel.connect()
	if err != nil {
		return nil, err
	}
	u, err := s.kernel.underlayIfAny(conn)
	if err != nil {
		return nil, err
	}

	have, err := s.find(conn, name, u)
	if err != nil || have == nil {
		return nil, err
	}

	link, err := conn.Link(name)
	if err != nil {
		return nil, err
	}
	addrs, err := conn.Addresses(link)
	_, present := addrs[s.address()]
	have.Bare = s.address().IsValid() && !present
	return map[string]device{name: *have}, hostnet.Partial(err)
}

// address returns the IPv4 tunnel address, if there is one. The listener needs it: on a link without an address, even
// a loose rp_filter drops packets whose replies would leave through another link.
func (s listeners) address() netip.Prefix {
	return netip.PrefixFrom(hostnet.TunnelAddress(s.kernel.pods.Self(), netip.IPv4Unspecified()), 32)
}

// Apply implements [reconcile.Store].
func (s listeners) Apply(_ context.Context, name string, want device, _ *device) error {
	conn, err := s.kernel.connect()
	if err == nil {
		err = s.ensure(conn, name, want)
	}

	if addr := s.address(); err == nil && addr.IsValid() {
		link := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Name: name}}
		return conn.WriteAddress(link, addressWrite{Key: addr, Op: reconcile.Create})
	}
	return err
}

// Delete implements [reconcile.Store]. It keeps the device. Once its tunnel has expired, the devices store removes it
// as a leftover.
func (s listeners) Delete(context.Context, string, device) error { return nil }

// listener returns the name of the wanted listener, "" without one.
func (k *kernel) listener() string {
	own := k.config.tunnel()
	if id := own.Of(k.pods.Self()); id != own {
		return id.Device()
	}
	return ""
}

func tunnelOf(v *netlink.Vxlan) tunnels.ID { return tunnels.ID{Port: v.Port, VNI: v.VxlanId} }

// stillNeeded reports whether one of the backend's extra devices must stay: it receives for a tunnel that is still in
// use, or handOver has yet to rename it to the main device.
func (k *kernel) stillNeeded(name string, id tunnels.ID) bool {
	return name != k.config.Device && (slices.Contains(k.tunnels.Others(), id) || name == k.config.tunnel().Device())
}

// handOver moves the configured device name from a device with an earlier port or VNI to one with the wanted values.
// The new device comes up first, under a listener's name, so that the old one is unaffected if the port is taken. The
// old device keeps its routes until they are replaced.
func (s devices) handOver(conn netConn, want device) error {
	all, err := conn.Links()
	if err != nil {
		return err
	}

	own := s.kernel.config.tunnel()
	var earlier []*netlink.Vxlan
	pending := false
	for _, l := range all {
		switch v, ours := s.kernel.ours(l); {
		case ours && tunnelOf(v) != own && foreignSettings(v) == "":
			earlier = append(earlier, v)
			pending = true
		case l.Attrs().Name == s.kernel.config.Device:
			return nil
		case ours && v.Name == own.Device(): // the new device exists, but isn't renamed yet
			pending = true
		}
	}
	if !pending {
		return nil
	}

	if err := s.ensure(conn, own.Device(), want); err != nil {
		return err
	}

	for _, v := range earlier {
		if err := rename(conn, v, tunnelOf(v).Device()); err != nil {
			return err
		}
	}

	next, err := conn.Link(own.Device())
	if err != nil {
		return err
	}
	return rename(conn, next, s.kernel.config.Device)
}

// rename renames a link. Kernels before 6.2 can't do that while it is up, so there it goes down for a moment.
func rename(conn netConn, l netlink.Link, name string) error {
	if l.Attrs().Name == name {
		return nil
	}

	err := conn.SetName(l, name)
	if errors.Is(err, unix.EBUSY) && l.Attrs().Flags&net.FlagUp != 0 {
		if err = conn.SetDown(l); err == nil {
			err = errors.Join(conn.SetName(l, name), conn.SetUp(l)) // up again, under either name
		}
	}

	if errors.Is(err, nl.ErrExists) {
		return obstacleError(hostnet.Obstacle{
			Code: codes.DeviceTaken, Subject: name, Key: "device", Value: name,
			Reason: "another link has this name, which " + l.Attrs().Name + " needs during a change of port or VNI",
			Fix:    "remove or rename that link",
		})
	}
	return err
}
