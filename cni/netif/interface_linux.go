package netif

import (
	"errors"
	"fmt"
	"net"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// find returns the interface for a request. All fields but index and kind may be outdated.
func (i Interface) find() (netlink.Link, error) {
	if i.link.Index == 0 {
		return i.in.find(i.link.Name)
	}
	return i.link.device(), i.in.checkOpen()
}

// device returns the minimal netlink.Link that identifies l in a request.
func (l Link) device() netlink.Link {
	return &netlink.GenericLink{LinkAttrs: netlink.LinkAttrs{Name: l.Name, Index: l.Index}, LinkType: l.Kind}
}

// Delete deletes the interface; deleting one end of a pair also deletes the other. It succeeds
// when the interface does not exist.
func (i Interface) Delete() error {
	link, err := i.find()
	if err != nil {
		return unlessGone(err)
	}
	return i.in.conn.DelLink(link)
}

// BeginDelete is [Interface.Delete] that returns as soon as the interface is gone. The kernel
// needs some 30 ms more to free it, which other work can use. Call freed afterwards, also after
// an error, to wait for that. Before Linux 6.2, BeginDelete itself waits.
func (i Interface) BeginDelete() (freed func(), err error) {
	link, err := i.find()
	if err != nil {
		return func() {}, unlessGone(err)
	}
	return i.in.conn.BeginDelLink(link)
}

// SetUp sets the interface up.
func (i Interface) SetUp() error {
	return setAttr(i, "state", true, func(l Link) bool { return l.Up }, setLinkState)
}

// SetDown sets the interface down. The kernel removes its routes.
func (i Interface) SetDown() error {
	if err := i.saveForUndo(); err != nil {
		return err
	}
	return setAttr(i, "state", false, func(l Link) bool { return l.Up }, setLinkState)
}

func setLinkState(c *nl.Conn, link netlink.Link, up bool) error {
	if up {
		return c.SetUp(link)
	}
	return c.SetDown(link)
}

// SetAlias sets the alias of the interface, which identifies its owner. The limit is 255 bytes.
func (i Interface) SetAlias(alias string) error {
	return setAttr(i, "alias", alias, func(l Link) string { return l.Alias }, (*nl.Conn).SetAlias)
}

// SetMTU sets the MTU in bytes. Below 1280 the kernel removes the IPv6 addresses and routes.
func (i Interface) SetMTU(mtu int) error {
	if err := errors.Join(i.saveForUndo(), checkMTU(mtu)); err != nil {
		return err
	}

	err := setAttr(i, "MTU", mtu, func(l Link) int { return l.MTU }, (*nl.Conn).SetMTU)
	return explainErrno(err, unix.EINVAL, "the interface or its parent does not support that MTU")
}

// SetMAC sets the MAC address. Some drivers refuse that while the interface is up.
func (i Interface) SetMAC(mac net.HardwareAddr) error {
	has, err := i.Link()
	if err != nil {
		return err
	}
	if len(has.MAC) != 0 && len(mac) != len(has.MAC) { // the kernel would truncate a longer one
		return fmt.Errorf("MAC address %q: has %d bytes, and %q needs %d", mac, len(mac), has.Name, len(has.MAC))
	}

	err = setAttr(i.in.On(has), "MAC address", mac, func(l Link) net.HardwareAddr { return l.MAC }, (*nl.Conn).SetMAC)
	err = explainErrno(err, unix.EADDRNOTAVAIL, "use a unicast address that is not zero")
	return explainErrno(err, unix.EBUSY, "set the interface down first")
}

// SetName renames the interface. Before Linux 6.2 it must be down. The error matches
// [ErrExists] if another interface has the name. SetName refuses the names that [CheckName] refuses.
func (i Interface) SetName(name string) error {
	if err := CheckName(name); err != nil {
		return errors.Join(i.in.checkOpen(), fmt.Errorf("rename %q: name %q %w", i.Name(), name, err))
	}

	err := setAttr(i, "name", name, func(l Link) string { return l.Name }, (*nl.Conn).SetName)
	if errors.Is(err, nl.ErrExists) {
		return fmt.Errorf("rename %q to %q: %w", i.Name(), name, ErrExists)
	}
	return explainErrno(err, unix.EBUSY, "set the interface down first")
}

// setAttr writes one attribute of the interface. For [Namespace.WithUndo] it reads the old value first.
func setAttr[T any](i Interface, what string, value T, read func(Link) T,
	write func(*nl.Conn, netlink.Link, T) error,
) error {
	if i.in.undo == nil {
		link, err := i.find()
		if err != nil {
			return err
		}
		return write(i.in.conn, link, value)
	}

	old, err := i.Link()
	if err != nil {
		return err
	}
	if err := write(i.in.conn, old.device(), value); err != nil {
		return err
	}
	i.in.onUndo(what+" of "+old.Name, func(n *Namespace) error { return write(n.conn, old.device(), read(old)) })
	return nil
}

// explainErrno adds the usual reason to err if it is the given errno.
func explainErrno(err error, number unix.Errno, reason string) error {
	if errors.Is(err, number) {
		return fmt.Errorf("%w: %s", err, reason)
	}
	return err
}

// MoveTo moves the interface to another namespace, and returns it with its new name and index. The
// handle is not valid any more. The kernel sets the interface down, and removes its addresses,
// routes and master; alias, MAC address and MTU stay. The error matches [ErrExists] if the other
// namespace has an interface of that name.
//
// When that namespace is destroyed, the kernel deletes a virtual interface. It returns hardware to
// the initial network namespace, under the new name or as devN.
func (i Interface) MoveTo(other *Namespace, name string) (Link, error) {
	old, err := i.Link()
	if err != nil {
		return Link{}, err
	}
	if err := CheckName(name); err != nil {
		return Link{}, fmt.Errorf("move %q: name %q %w", old.Name, name, err)
	}

	var had configuration
	if i.in.undo != nil {
		if had, err = i.in.readConfiguration(old.device()); err != nil {
			return Link{}, err
		}
	}

	moved, err := i.in.moveLink(old, other, name, 0) // the kernel chooses the ifindex
	if err != nil {
		return Link{}, err
	}

	i.in.onUndoWith(other, "move of "+old.Name, func(n, other *Namespace) error {
		// Restore the old index too, because the undo of earlier steps finds the interface by it.
		back, err := other.moveLink(moved, n, old.Name, old.Index)
		if err == nil && old.Master != 0 {
			err = n.conn.SetMaster(back.device(), Link{Index: old.Master}.device())
		}
		if err == nil && old.Up {
			err = n.conn.SetUp(back.device())
		}
		if err != nil {
			return err
		}
		return n.restore(back.device(), had)
	})
	return moved, nil
}

// moveLink moves an interface to the other namespace. It first checks that the name is free there,
// because the kernel would move the interface and then fail to rename it.
func (n *Namespace) moveLink(link Link, other *Namespace, name string, index int) (Link, error) {
	if _, err := other.Link(name); err == nil {
		return Link{}, fmt.Errorf("move %q: %q in the other namespace: %w", link.Name, name, ErrExists)
	} else if !errors.Is(err, ErrNotFound) {
		return Link{}, err
	}

	if err := n.conn.MoveLink(link.device(), other.ns, name, index); err != nil {
		return Link{}, explainErrno(err, unix.EINVAL,
			"lo, bridges, bonds and wireless interfaces cannot leave their namespace")
	}
	return other.Link(name)
}
