package netif

import (
	"errors"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// StableAddresses is like [Interface.Addresses], but omits addresses that other hosts should not rely on:
// secondary IPv4 addresses, and temporary, deprecated or duplicate ones.
func (n *Namespace) StableAddresses(name string) (stable []netip.Prefix, err error) {
	// IFA_F_TEMPORARY has the same value as IFA_F_SECONDARY.
	const unstable = unix.IFA_F_TEMPORARY | unix.IFA_F_DEPRECATED | unix.IFA_F_DADFAILED

	link, err := n.find(name)
	if err != nil {
		return nil, err
	}

	addrs, err := n.conn.Addrs(link, unix.AF_UNSPEC)
	for _, addr := range addrs {
		if p := inet.Prefix(addr.IPNet); p.IsValid() && addr.Scope == unix.RT_SCOPE_UNIVERSE && addr.Flags&unstable == 0 {
			stable = append(stable, p)
		}
	}
	return stable, err
}

// ResizePairs sets the MTU of both ends of veth or netkit pairs, given the names of their ends in this namespace.
// If the other end has an MTU of its own that is small enough, it keeps that MTU. Missing interfaces are ignored.
//
// The kernel does not change an interface from outside its namespace, so paths lists the namespaces that may have the
// other ends, such as the files in /run/netns. ResizePairs enters only the right ones. It returns the names of the
// pairs whose namespace is not in the list; they stay unchanged.
func (n *Namespace) ResizePairs(mtu int, names, paths []string) (unreached []string, err error) {
	// Look up lo, which always exists, so that a closed handle is an error and does not look like missing namespaces.
	if _, err := n.conn.LinkByIndex(1); err != nil {
		return nil, err
	}

	var errs []error
	byID := n.pathsByID(paths)
	for _, name := range names {
		end, err := n.conn.Link(name)
		switch {
		case err != nil:
		case !linkOf(end).Paired():
			err = ErrWrongKind
		case byID[end.Attrs().NetNsID] != "":
			err = n.resizePair(end, byID[end.Attrs().NetNsID], mtu)
		default:
			unreached = append(unreached, name)
		}
		if err != nil && !errors.Is(err, nl.ErrNotFound) {
			errs = append(errs, fmt.Errorf("resize veth pair %q: %w", name, err))
		}
	}
	return unreached, errors.Join(errs...)
}

// pathsByID returns the first path of each namespace to which an interface of this namespace refers.
func (n *Namespace) pathsByID(paths []string) map[int]string {
	byID := map[int]string{}
	for _, path := range paths {
		ns, err := netns.Open(path)
		if err != nil {
			continue // it is gone, or is not a namespace
		}
		if id, err := n.conn.NamespaceID(ns); err == nil && id >= 0 && byID[id] == "" {
			byID[id] = path
		}
		_ = ns.Close()
	}
	return byID
}

// resizePair changes this end last, so that its MTU shows whether the pair is complete.
func (n *Namespace) resizePair(end netlink.Link, path string, mtu int) error {
	other, err := Open(path)
	if err != nil {
		return err
	}
	defer other.Close()

	if id, err := n.conn.NamespaceID(other.ns); err != nil || id != end.Attrs().NetNsID {
		return errors.Join(fmt.Errorf("%s now refers to a different namespace", path), err)
	}

	peer, err := other.conn.LinkByIndex(end.Attrs().ParentIndex)
	if err != nil {
		return err
	}
	if has := peer.Attrs().MTU; has == end.Attrs().MTU || has > mtu {
		if err := other.conn.SetMTU(peer, mtu); err != nil {
			return err
		}
	}

	return n.conn.SetMTU(end, mtu)
}
