package routed

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"net"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// temporaryName returns the name that a new device has until its alias is set, which the kernel can't do while creating
// the link. That way, a killed process never leaves a device whose owner is in doubt.
func (b *backend) temporaryName() string {
	return fmt.Sprintf("new%08x", crc32.ChecksumIEEE([]byte(b.aliasPrefix())))
}

func (b *backend) owns(l netlink.Link) bool {
	return strings.HasPrefix(l.Attrs().Alias, b.aliasPrefix()) || l.Attrs().Name == b.temporaryName()
}

// findDevice returns the connection, and the index of the backend's device or 0.
func (b *backend) findDevice() (*hostnet.Conn, int, error) {
	conn, err := b.connect()
	if err != nil || b.config.Device == nil {
		return conn, 0, err
	}

	link, err := conn.BriefLink(b.config.Description.Device)
	if err != nil && !errors.Is(err, nl.ErrNotFound) {
		return nil, 0, err
	}

	index := 0
	if err == nil && b.owns(link) {
		index = link.Attrs().Index
	}
	b.kernel.device.Store(int64(index))
	return conn, index, nil
}

// deviceStore has the backend's devices by name. A value is the alias, followed by any flaws.
func (b *backend) deviceStore() batch.Store[string, string] {
	return batch.Store[string, string]{Read: b.observeDevices, Write: batch.Each(b.connect, b.writeDevice)}
}

// observeDevices returns the aliases of the backend's devices, by name. It appends any drift, such as "down", so
// that the value differs from the desired alias and the engine repairs the device.
func (b *backend) observeDevices(context.Context) (map[string]string, error) {
	conn, _, err := b.findDevice()
	if err != nil {
		return nil, err
	}
	mtu, err := b.mtu(conn)
	tooLarge := errors.As(err, new(reconcile.Finding)) // applyDevice reports it
	if err != nil && !tooLarge {
		return nil, err
	}

	links, err := conn.Links()
	seen := map[string]string{}
	for _, l := range links {
		if has := l.Attrs(); b.owns(l) {
			s := hostnet.With(has.Alias, has.Flags&net.FlagUp == 0, "down")
			s = hostnet.With(s, mtu != 0 && has.MTU != mtu, fmt.Sprint("mtu ", has.MTU))
			s = hostnet.With(s, tooLarge, "mtu beyond the underlay")
			seen[has.Name] = hostnet.With(s, b.missingMAC(l) != nil, "mac "+has.HardwareAddr.String())
		}
	}
	return seen, hostnet.Partial(err)
}

// missingMAC returns the desired MAC address if the link has another one, as after udev has seen a new link.
func (b *backend) missingMAC(l netlink.Link) net.HardwareAddr {
	self := b.localNode()
	if b.config.Device == nil || len(self.PodCIDRs) == 0 {
		return nil
	}

	if mac := b.config.Device(self).Attrs().HardwareAddr; !bytes.Equal(mac, l.Attrs().HardwareAddr) {
		return mac
	}
	return nil
}

func (b *backend) writeDevice(_ context.Context, conn *hostnet.Conn, w reconcile.Write[string, string]) error {
	if w.Op == reconcile.Remove {
		return b.removeLinks(conn, func(has *netlink.LinkAttrs) bool { return has.Name == w.Key })
	}
	return b.applyDevice(conn, w.Key)
}

func (b *backend) removeLinks(conn *hostnet.Conn, selected func(*netlink.LinkAttrs) bool) error {
	links, err := conn.Links()
	for _, l := range links {
		if b.owns(l) && selected(l.Attrs()) {
			err = errors.Join(err, conn.DelLink(l))
		}
	}
	return err
}

// applyDevice changes a device with the desired settings in place. It first removes the backend's other devices, which
// may hold the tunnel's address or port.
func (b *backend) applyDevice(conn *hostnet.Conn, name string) error {
	self := b.localNode()
	mtu, err := b.mtu(conn)
	if err != nil {
		return err
	}
	if mtu == 0 {
		return hostnet.NoUnderlay(self.Underlay).Finding()
	}

	want := b.config.Device(self)
	alias := b.alias(want)
	link, err := conn.Link(name)
	if err == nil && !b.owns(link) {
		if err := b.config.checkAdoption(link, want); err != nil {
			return err
		}
		if err := conn.SetAlias(link, alias); err != nil {
			return err
		}
	}

	outdated := func(has *netlink.LinkAttrs) bool { return has.Name != name || has.Alias != alias }
	if err := b.removeLinks(conn, outdated); err != nil {
		return err
	}

	link, err = conn.Link(name)
	if errors.Is(err, nl.ErrNotFound) {
		link = want
		err = b.create(conn, want, name, alias)
	}
	if err != nil {
		return err
	}

	if mac := b.missingMAC(link); mac != nil {
		if err := conn.SetMAC(link, mac); err != nil {
			return err
		}
	}
	if err := conn.SetMTU(link, mtu); err != nil {
		return err
	}
	return conn.SetUp(link)
}

func (b *backend) create(conn *hostnet.Conn, link netlink.Link, name, alias string) error {
	attrs := link.Attrs()
	attrs.Name = b.temporaryName()
	attrs.Flags &^= net.FlagUp // the kernel may refuse to rename a link that is up
	switch link.(type) {
	case *netlink.Vxlan, *netlink.Geneve, *netlink.Gretap: // the tunnels that carry Ethernet
		if attrs.HardwareAddr == nil {
			attrs.HardwareAddr = nl.RandomMAC()
		}
	}

	err := conn.AddLink(link)
	if v, isVXLAN := link.(*netlink.Vxlan); isVXLAN && errors.Is(err, nl.ErrExists) {
		return b.config.explainCollision(conn, v, err)
	}
	if err != nil {
		return err
	}

	if err := conn.SetAlias(link, alias); err != nil {
		return err
	}
	return conn.SetName(link, name)
}
