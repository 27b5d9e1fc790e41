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

// listeners is the store of the device that receives on the port and VNI that the own node advertises, if they differ
// from the configured ones. The kernel cannot change either value of a device, and a device receives on only one pair.
type listeners struct{ devices }

func listenerStore(k *kernel) reconcile.Store[string, device] { return listeners{devices{k}} }

// Observe implements [reconcile.Store].
func (s listeners) Observe(context.Context) (map[string]device, error) {
	name := s.k.listener()
	if name == "" {
		return nil, nil
	}
	conn, err := s.k.connect()
	if err != nil {
		return nil, err
	}
	u, err := s.k.underlayIfAny(conn)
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

// address returns the IPv4 tunnel address, if there is one. On a link without an address, even the loose reverse path
// filter drops packets that another link would answer.
func (s listeners) address() netip.Prefix {
	return netip.PrefixFrom(hostnet.TunnelAddress(s.k.pods.Self(), netip.IPv4Unspecified()), 32)
}

// Apply implements [reconcile.Store].
func (s listeners) Apply(_ context.Context, name string, want device, _ *device) error {
	conn, err := s.k.connect()
	if err == nil {
		err = s.ensure(conn, name, want)
	}
	if addr := s.address(); err == nil && addr.IsValid() {
		link := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Name: name}}
		return conn.WriteAddress(link, addressWrite{Key: addr, Op: reconcile.Create})
	}
	return err
}

// Delete implements [reconcile.Store]. It keeps the device, which is a left-over for the store of devices when its
// tunnel has ended.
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

// stillNeeded reports whether a further device of the backend is not a left-over: it receives for a tunnel that is
// still in use, or it waits for the name of the device.
func (k *kernel) stillNeeded(name string, id tunnels.ID) bool {
	return name != k.config.Device && (slices.Contains(k.tunnels.Others(), id) || name == k.config.tunnel().Device())
}

// handOver passes the name of the device from an earlier port or VNI to the wanted ones. The new device is brought up
// first, under the name of a listener, so that a taken port does not affect the earlier device. That keeps its routes
// until they are replaced.
func (s devices) handOver(conn netConn, want device) error {
	all, err := conn.Links()
	if err != nil {
		return err
	}
	own := s.k.config.tunnel()
	var earlier []*netlink.Vxlan
	pending := false
	for _, l := range all {
		switch v, ours := s.k.ours(l); {
		case ours && tunnelOf(v) != own && foreignSettings(v) == "":
			earlier, pending = append(earlier, v), true
		case l.Attrs().Name == s.k.config.Device:
			return nil
		case ours && v.Name == own.Device():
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
	return rename(conn, next, s.k.config.Device)
}

// rename takes the device down for a moment on kernels before 6.2, which do not rename a link that is up.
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
			Reason: "another link has the name, which " + l.Attrs().Name + " needs while port or VNI change",
			Fix:    "remove or rename that link",
		})
	}
	return err
}
