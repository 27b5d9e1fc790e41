package netif

import (
	"bufio"
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// settleTimeout limits the wait for background work of the kernel. The work takes
// milliseconds unless another program holds the kernel's lock on network configuration
// (RTNL).
const settleTimeout = 20 * time.Second

// WaitRunning waits until the interface is ready to pass packets ([Link].Running). The
// kernel sets that state in the background after both ends of a veth pair were set
// up. A bridge is running when one of its ports forwards; a port of a bridge may be
// running without forwarding, see [Interface.WaitForwarding]. WaitRunning fails when ctx
// ends, and after 20 seconds.
func (i Interface) WaitRunning(ctx context.Context) error {
	running := func() (bool, error) {
		link, err := i.Link()
		return link.Running, err
	}

	if err := i.in.await(ctx, settleTimeout, nl.LinkEvent, running); err != nil {
		return fmt.Errorf("wait for interface %q to become operational: %w", i.Name(), err)
	}
	return nil
}

// WaitAnswering waits until a running interface answers neighbor solicitations for its
// IPv6 addresses addrs, and can send its own. The kernel joins the multicast groups of
// addresses in the background, and makes the link-local address valid there; an earlier
// solicitation is repeated only after a second. WaitAnswering does not wait for a
// duplicate check of the link-local address. IPv4 addresses answer at once. It fails when
// ctx ends, and after 20 seconds.
func (i Interface) WaitAnswering(ctx context.Context, addrs ...netip.Addr) error {
	if err := i.in.checkOpen(); err != nil {
		return err
	}

	for _, addr := range addrs {
		if !addr.Is6() {
			continue
		}

		// An event is sent when the address has joined the group, and when it is valid.
		ready := func() (bool, error) {
			link, err := i.Link()
			if err != nil {
				return false, err
			}
			joined, err := i.in.joinedGroup(link.Name, addr)
			if err != nil || !joined {
				return false, err
			}
			return i.in.canSolicit(link)
		}

		if err := i.in.await(ctx, settleTimeout, nl.AddrEvent, ready); err != nil {
			return fmt.Errorf("wait for interface %q to answer neighbor solicitations for %s: %w", i.Name(), addr, err)
		}
	}
	return nil
}

// WaitProbed waits until the IPv6 addresses, which were added with [AddressOptions].Probe
// to a running interface, and its link-local address can be used. An address that another
// host has is an error of type [*AddressInUse]. WaitProbed fails when ctx ends, and after
// 20 seconds.
func (i Interface) WaitProbed(ctx context.Context, addrs ...netip.Addr) error {
	link, err := i.find()
	if err != nil {
		return err
	}

	ready := func() (bool, error) {
		has, err := i.in.conn.LinkAddrs(link, unix.AF_INET6)
		if err != nil {
			return false, err
		}

		for _, h := range has {
			addr := h.Prefix.Addr()
			switch {
			case h.Flags&unix.IFA_F_TENTATIVE == 0: // usable
			case h.Flags&unix.IFA_F_DADFAILED == 0: // still being probed
				return false, nil
			case slices.Contains(addrs, addr):
				return false, &AddressInUse{Link: i.Name(), Address: addr}
			}
		}
		return true, nil
	}

	if err := i.in.await(ctx, settleTimeout, nl.AddrEvent, ready); err != nil {
		return fmt.Errorf("wait for duplicate address detection on %q: %w", i.Name(), err)
	}
	return nil
}

// canSolicit returns false while a link-local address is about to become valid.
func (n *Namespace) canSolicit(link Link) (bool, error) {
	if dad, err := n.conn.Sysctl(ipv6Key(link.Name, "accept_dad")); err != nil || dad != "0" {
		return true, err
	}

	addrs, err := n.conn.LinkAddrs(link.device(), unix.AF_INET6)
	if err != nil {
		return false, err
	}
	for _, addr := range addrs {
		if addr.Scope == unix.RT_SCOPE_LINK && addr.Flags&unix.IFA_F_TENTATIVE != 0 {
			return false, nil
		}
	}
	return true, nil
}

// joinedGroup reports whether the interface is in the solicited-node multicast group of the
// address (RFC 4291, section 2.7.1).
func (n *Namespace) joinedGroup(name string, addr netip.Addr) (bool, error) {
	var groups *os.File // lines of index, name, group, users, flags, timer
	err := n.ns.Call(func() (err error) {
		groups, err = os.Open("/proc/thread-self/net/igmp6")
		return err
	})
	if err != nil {
		return false, err
	}
	defer func() { _ = groups.Close() }()

	// The group is ff02::1:ff00:0/104 plus the last three bytes of the address.
	last := addr.As16()
	group := append(netip.MustParseAddr("ff02::1:ff00:0").AsSlice()[:13], last[13:]...)

	// Scan instead of reading the whole file: a bridge is listed before its many ports.
	lines := bufio.NewScanner(groups)
	for lines.Scan() {
		fields := bytes.Fields(lines.Bytes())
		if len(fields) > 2 && string(fields[1]) == name && string(fields[2]) == hex.EncodeToString(group) {
			return true, nil
		}
	}
	return false, lines.Err()
}

// await waits for the condition, which is checked again after each event of the kind.
func (n *Namespace) await(ctx context.Context, limit time.Duration, kind nl.EventKind,
	condition func() (bool, error),
) error {
	if ok, err := condition(); ok || err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	events, err := nl.Subscribe(n.ns, kind)
	if err != nil {
		return err
	}
	defer func() { _ = events.Close() }()

	// Check before the first event too: the condition may have become true before we subscribed.
	for {
		if ok, err := condition(); ok || err != nil {
			return err
		}
		if _, err := events.Receive(ctx); err != nil {
			return err
		}
	}
}
