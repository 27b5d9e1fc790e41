package netif

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strconv"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// Link returns the interface of that name. The error matches [ErrNotFound] when it does not
// exist.
func (n *Namespace) Link(name string) (Link, error) {
	link, err := n.conn.BriefLink(name)
	if err != nil {
		return Link{}, explainLink(fmt.Sprintf("%q", name), err)
	}
	return linkOf(link), nil
}

// LinkByIndex returns the interface with that index. The error matches [ErrNotFound]
// when it does not exist.
func (n *Namespace) LinkByIndex(index int) (Link, error) {
	link, err := n.conn.BriefLinkByIndex(index)
	if err != nil {
		return Link{}, explainLink(strconv.Itoa(index), err)
	}
	return linkOf(link), nil
}

// LinkTo returns the interface through which packets to an address leave the namespace.
func (n *Namespace) LinkTo(addr netip.Addr) (Link, error) {
	route, err := n.conn.BriefRouteTo(addr)
	if err != nil {
		return Link{}, err
	}
	return n.LinkByIndex(route.Link)
}

// Links returns all interfaces of the namespace.
func (n *Namespace) Links() ([]Link, error) { return linksOf(n.conn.Links()) }

// Snapshot is like [Namespace.Links], but cheap in a node agent. With a context that package overlay/agent has passed
// on, it answers from the agent's shared view of the host, which follows the kernel's events. The kernel does not
// announce every change of an interface that is down, and such a change may show up ten seconds late, so use Links
// before you change or delete anything. Do not modify the MAC addresses in the result.
func (n *Namespace) Snapshot(ctx context.Context) ([]Link, error) {
	return linksOf(nl.ViewOf(ctx).Links(n.conn))
}

func linksOf(links []netlink.Link, err error) ([]Link, error) {
	if err != nil {
		return nil, err
	}

	all := make([]Link, len(links))
	for i, link := range links {
		all[i] = linkOf(link)
	}
	return all, nil
}

func (n *Namespace) find(name string) (netlink.Link, error) {
	link, err := n.conn.Link(name)
	if err != nil {
		return nil, explainLink(fmt.Sprintf("%q", name), err)
	}
	return link, nil
}

func explainLink(which string, err error) error {
	if errors.Is(err, nl.ErrNotFound) {
		return fmt.Errorf("interface %s: %w", which, ErrNotFound)
	}
	return err
}

func linkOf(link netlink.Link) Link {
	attrs := link.Attrs()
	l := Link{
		Name:    attrs.Name,
		Index:   attrs.Index,
		Kind:    link.Type(),
		MAC:     attrs.HardwareAddr,
		MTU:     attrs.MTU,
		Alias:   attrs.Alias,
		Group:   attrs.Group,
		Up:      attrs.RawFlags&unix.IFF_UP != 0,
		Carrier: attrs.RawFlags&unix.IFF_LOWER_UP != 0,
		Running: attrs.RawFlags&unix.IFF_RUNNING != 0,
		Master:  attrs.MasterIndex,

		Promiscuous: attrs.RawFlags&unix.IFF_PROMISC != 0,
	}

	if l.Paired() {
		l.Peer = attrs.ParentIndex
		// Older kernels also set the flag while the state of a new pair is unknown, and it cannot send yet.
		l.Running = attrs.OperState == netlink.OperUp
	}
	if bridge, ok := link.(*netlink.Bridge); ok {
		l.VLANFiltering = bridge.VlanFiltering != nil && *bridge.VlanFiltering
	}
	return l
}

// CreateVeth creates a veth pair. The other end is created inside the peer namespace and is
// never visible outside of it. If an interface already has one of the names, the error
// matches [ErrExists] and contains the name. After any error the pair does not exist.
// CreateVeth refuses the names that [CheckName] refuses.
func (n *Namespace) CreateVeth(v Veth, peer *Namespace) (end, peerEnd Link, err error) {
	if err := n.checkOpen(); err != nil {
		return Link{}, Link{}, err
	}
	for _, name := range []string{v.Name, v.Peer} {
		if err := CheckName(name); err != nil {
			return Link{}, Link{}, fmt.Errorf("create veth pair: name %q %w", name, err)
		}
	}

	attrs := netlink.NewLinkAttrs()
	attrs.Name = v.Name
	attrs.MTU = v.MTU
	attrs.HardwareAddr = nl.RandomMAC()
	pair := &netlink.Veth{LinkAttrs: attrs}
	pair.PeerName = v.Peer
	pair.PeerHardwareAddr = nl.RandomMAC()
	if v.PeerMAC != ([6]byte{}) {
		pair.PeerHardwareAddr = v.PeerMAC[:]
	}

	err = peer.ns.WithFd(func(fd int) error {
		pair.PeerNamespace = netlink.NsFd(fd)
		if v.Netkit {
			return n.addNetkit(v, pair)
		}
		return n.conn.AddLink(pair)
	})
	if err != nil {
		return Link{}, Link{}, n.explainVeth(v, peer, err)
	}

	if v.Alias != "" {
		err = n.conn.SetAlias(pair, v.Alias)
	}
	if err == nil {
		end, err = n.LinkByIndex(pair.Index)
	}
	if err == nil {
		peerEnd, err = peer.LinkByIndex(end.Peer)
	}
	if err != nil {
		return Link{}, Link{}, errors.Join(err, n.conn.DelLink(pair))
	}

	n.onUndo("link "+v.Name, func(n *Namespace) error { return n.conn.DelLink(pair) })
	return end, peerEnd, nil
}

// addNetkit creates a netkit pair. Before Linux 6.10 only the kernel can pick its MAC addresses, and then udev cannot
// change them either.
func (n *Namespace) addNetkit(v Veth, pair *netlink.Veth) error {
	err := n.conn.AddLink(nl.Netkit{Veth: pair})
	if !errors.Is(err, errors.ErrUnsupported) || v.PeerMAC != ([6]byte{}) {
		return err
	}

	pair.HardwareAddr, pair.PeerHardwareAddr = nil, nil
	return n.conn.AddLink(nl.Netkit{Veth: pair})
}

// CheckNetkit returns an error that matches [errors.ErrUnsupported] if the kernel cannot create
// netkit pairs. It does not change anything.
func (n *Namespace) CheckNetkit() error {
	err := n.conn.ProbeNetkit()
	if errors.Is(err, errors.ErrUnsupported) {
		return fmt.Errorf("netkit needs Linux 6.7 with CONFIG_NETKIT: %w", err)
	}
	return err
}

// Orphaned reports whether the interface is the end of a pair whose other end was in a
// network namespace that has been destroyed. The kernel deletes such a pair, but takes seconds
// when many containers stop at once.
func (i Interface) Orphaned() (bool, error) {
	link, err := i.find()
	if err != nil || !linkOf(link).Paired() {
		return false, err
	}
	return i.in.conn.Orphaned(link)
}

// HadCarrier reports whether both ends of a pair have been up at the same time. It distinguishes an
// interface that was set down from the interface of an unfinished ADD.
func (n *Namespace) HadCarrier(name string) (bool, error) {
	link, err := n.find(name)
	if err != nil {
		return false, err
	}
	return n.conn.HadCarrier(link)
}

// explainVeth names the missing feature, or the name that caused the kernel's EEXIST.
func (n *Namespace) explainVeth(v Veth, peer *Namespace, err error) error {
	if v.Netkit && errors.Is(err, errors.ErrUnsupported) {
		return fmt.Errorf("netkit needs Linux 6.7 with CONFIG_NETKIT, and 6.10 for a chosen MAC address: %w", err)
	}
	if !errors.Is(err, nl.ErrExists) {
		return err
	}

	if _, e := peer.Link(v.Peer); e == nil {
		return fmt.Errorf("create veth pair: %q in the other namespace: %w", v.Peer, ErrExists)
	}
	return fmt.Errorf("create veth pair: %q: %w", v.Name, ErrExists)
}

// LeadsTo reports whether the interface is the end of a pair whose other end is in a namespace,
// which may be its own. [Link].Peer does not prove that: namespaces use the same indexes.
func (n *Namespace) LeadsTo(name string, other *Namespace) (bool, error) {
	link, err := n.find(name)
	if err != nil || !linkOf(link).Paired() {
		return false, err
	}

	if link.Attrs().NetNsID < 0 { // both ends are in n
		return n.ns.Inode() == other.ns.Inode(), nil
	}
	id, err := n.conn.NamespaceID(other.ns)
	return err == nil && id == link.Attrs().NetNsID, err
}
