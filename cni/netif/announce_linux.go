package netif

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// Announce announces the addresses to the hosts on the interface's link, so that they
// update the MAC address of a reused address at once: by a gratuitous ARP (RFC 5227) for
// IPv4, and an unsolicited neighbor advertisement (RFC 4861) for IPv6. The interface must
// be running.
func (i Interface) Announce(addrs ...netip.Addr) error {
	link, err := i.Link()
	if err != nil {
		return err
	}
	if len(link.MAC) != 6 {
		return fmt.Errorf("announce addresses of %q: it has no Ethernet address", i.Name())
	}

	err = i.in.ns.Do(func() error { return sendFrames(link.Index, link.MAC, addrs) })
	if err != nil {
		return fmt.Errorf("announce addresses of %q: %w", i.Name(), err)
	}
	return nil
}

// AnnounceChanges makes the kernel announce the addresses of the interface at once, and again
// whenever the MAC address changes or the interface is set up. It sets arp_notify, and
// ndisc_notify if the interface has an IPv6 address that is not link-local. Call it when the
// interface runs and has its addresses; earlier, the first announcement is lost without an error.
//
// AnnounceChanges is faster than [Interface.Announce], which waits for the kernel to close a
// socket, but the interface has to resolve its neighbors again. It falls back to Announce if the
// interface has permanent neighbor entries, or if the driver does not take a MAC address, as with ipvlan.
// An interface without ARP has nothing to announce.
func (i Interface) AnnounceChanges() error {
	link, err := i.Link()
	if err != nil {
		return err
	}

	device := link.device()
	has, err := i.in.addresses(device)
	if err == nil && hasIPv6(has) {
		_, err = i.SetSetting("ipv6/conf/ndisc_notify", "1")
	}
	if err == nil {
		err = i.in.conn.SetARPNotify(device)
	}
	if err != nil {
		return fmt.Errorf("announce addresses of %q: %w", link.Name, err)
	}

	// The kernel treats even the same MAC address as a change: it sends the announcements, and flushes all neighbors.
	if i.mayFlushNeighbors(link.Index) && i.in.conn.SetMAC(device, link.MAC) == nil {
		return nil
	}
	return i.announceIfUseful(has)
}

// mayFlushNeighbors reports whether the kernel could learn each of the interface's neighbor entries again.
func (i Interface) mayFlushNeighbors(index int) bool {
	neighbors, err := i.in.conn.Neighbors(index, netlink.FAMILY_ALL)
	return err == nil && !slices.ContainsFunc(neighbors, func(n netlink.Neigh) bool {
		return n.State&netlink.NUD_PERMANENT != 0
	})
}

// announceIfUseful calls Announce, unless the interface does not use ARP.
func (i Interface) announceIfUseful(has []netip.Prefix) error {
	link, err := i.find()
	if err != nil || link.Attrs().RawFlags&unix.IFF_NOARP != 0 {
		return err
	}

	addrs := make([]netip.Addr, len(has))
	for k, prefix := range has {
		addrs[k] = prefix.Addr()
	}
	return i.Announce(addrs...)
}

// sendFrames writes through a packet socket, which belongs to the namespace in which it was
// created. Protocol 0: the socket receives nothing.
func sendFrames(index int, mac net.HardwareAddr, addrs []netip.Addr) error {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return fmt.Errorf("open packet socket: %w", err)
	}
	defer func() { _ = unix.Close(fd) }()

	var errs []error
	for _, addr := range addrs {
		if err := unix.Sendto(fd, announcement(mac, addr), 0, &unix.SockaddrLinklayer{Ifindex: index}); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", addr, err))
		}
	}
	return errors.Join(errs...)
}
