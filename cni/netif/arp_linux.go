package netif

import (
	"errors"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// AnswerARP makes the node's end of a routed link answer a container in subnet that asks for its gateway, also on a
// hardened host. With arp_ignore=2, the kernel answers only senders in the subnet of the requested address, and such a
// link has the gateway as a /32. AnswerARP does nothing for IPv6.
//
// It sets arp_ignore of the interface to 3, which accepts any sender and outranks the host's 2. But udev and sysctl(8)
// overwrite that if the host has a wildcard such as net.ipv4.conf.*.arp_ignore. So if the gateway is in the subnet,
// the interface also gets it with the subnet's length. That address has host scope and no route to the subnet, and
// [Interface.Addresses] omits it. [Namespace.WithUndo] removes the address, but leaves the setting.
func (i Interface) AnswerARP(gateway netip.Addr, subnet netip.Prefix) error {
	link, err := i.find()
	if err != nil || !gateway.Is4() {
		return err
	}

	const anySender = 3
	if err := i.in.conn.SetARPIgnore(link, anySender); err != nil {
		return err
	}
	if !subnet.Contains(gateway) || subnet.IsSingleIP() {
		return nil
	}

	addr := kernelAddr(netip.PrefixFrom(gateway, subnet.Bits()))
	addr.Scope, addr.Flags = unix.RT_SCOPE_HOST, unix.IFA_F_NOPREFIXROUTE
	err = i.in.conn.AddAddr(link, addr)
	if errors.Is(err, nl.ErrExists) {
		return nil
	}
	if err != nil {
		return err
	}

	i.in.onUndo("addresses of "+link.Attrs().Name, func(n *Namespace) error { return n.conn.DelAddr(link, addr) })
	return nil
}
