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

	addrs = slices.DeleteFunc(slices.Clone(addrs), func(addr netip.Addr) bool { return !addr.Is6() })
	if len(addrs) == 0 {
		return nil
	}

	// An event is sent when an address has joined its group, and when it is valid.
	awaited := addrs[0]
	ready := func() (bool, error) {
		link, err := i.Link()
		if err != nil {
			return false, err
		}
		if addrs, err = i.in.outsideGroups(link.Name, addrs); err != nil {
			return false, err
		}
		if len(addrs) > 0 {
			awaited = addrs[0]
			return false, nil
		}
		return i.in.canSolicit(link)
	}

	if err := i.in.await(ctx, settleTimeout, nl.AddrEvent, ready); err != nil {
		return fmt.Errorf("wait for interface %q to answer neighbor solicitations for %s: %w", i.Name(), awaited, err)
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

// outsideGroups returns the addresses whose solicited-node multicast group the interface has not joined.
func (n *Namespace) outsideGroups(name string, addrs []netip.Addr) ([]netip.Addr, error) {
	var groups *os.File // lines of index, name, group, users, flags, timer
	err := n.ns.Call(func() (err error) {
		groups, err = os.Open("/proc/thread-self/net/igmp6")
		return err
	})
	if err != nil {
		return nil, err
	}
	defer func() { _ = groups.Close() }()

	missing := map[string]bool{}
	for _, addr := range addrs {
		missing[solicitedGroup(addr)] = true
	}

	// Scan instead of reading the whole file: a bridge is listed before its many ports.
	lines := bufio.NewScanner(groups)
	for len(missing) > 0 && lines.Scan() {
		if fields := bytes.Fields(lines.Bytes()); len(fields) > 2 && string(fields[1]) == name {
			delete(missing, string(fields[2]))
		}
	}
	return slices.DeleteFunc(addrs, func(addr netip.Addr) bool { return !missing[solicitedGroup(addr)] }), lines.Err()
}

// solicitedGroup returns the group of an address in hex: ff02::1:ff00:0/104 plus its last three bytes (RFC 4291,
// section 2.7.1).
func solicitedGroup(addr netip.Addr) string {
	last := addr.As16()
	return hex.EncodeToString(append(netip.MustParseAddr("ff02::1:ff00:0").AsSlice()[:13], last[13:]...))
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
