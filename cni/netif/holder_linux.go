package netif

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// PeerAddresses returns the addresses of global scope in the namespace that has the other end of a pair.
// It does not need a path of that namespace, so it also works in a container without the host's processes and mounts.
// The list is empty for another kind of interface, if both ends are in this namespace, and if the other namespace is
// gone. It needs CAP_NET_ADMIN there; before Linux 4.20 the error matches [errors.ErrUnsupported].
func (n *Namespace) PeerAddresses(name string) ([]netip.Addr, error) {
	link, err := n.conn.Link(name)
	if err != nil || !linkOf(link).Paired() {
		return nil, explainLink(name, err)
	}
	return n.conn.PeerAddrs(link)
}

// Holders returns a function that finds the current user of an address, whichever plugin assigned it.
// The function returns the interface of this namespace that leads to the user, lo for an address of the namespace
// itself, and the zero Link if the address is free. It serves one ADD, and is not safe for concurrent use.
//
// It finds the containers on the bridge. With [Reach].Routed it also finds those to which the namespace has a route,
// and those on other bridges that have the subnet. It asks the kernel and sends no packet, so it misses hosts behind an
// uplink, and the containers for which [Namespace.PeerAddresses] lacks the kernel or the privileges.
//
// The addresses behind ports with the alias of an [Owner] are cached in /run/cnikit, so that the number of netlink
// requests depends only on the ports without such an alias.
func (n *Namespace) Holders(r Reach) (func(netip.Addr) (Link, error), error) {
	if err := n.checkOpen(); err != nil {
		return nil, err
	}
	s := &holderSearch{Namespace: n, Reach: r, ports: map[int][]portAddress{}}
	return s.find, s.findBridges()
}

// holderSearch is the state of the function that Holders returns.
type holderSearch struct {
	*Namespace
	Reach
	ports map[int][]portAddress // by the index of each bridge that was read

	own          Link             // the bridge; zero if it does not exist
	otherSubnets []subnetOfBridge // of the other bridges in its routing domain
}

type subnetOfBridge struct {
	subnet netip.Prefix
	bridge Link
}

// find returns the host interface that leads to the container with addr, or the zero Link. It searches our bridge,
// then other bridges in the address's subnet, and finally, with Routed, follows the node's route.
func (s *holderSearch) find(addr netip.Addr) (Link, error) {
	if s.own.Index != 0 {
		if port, err := s.onBridge(s.own, s.VLAN, addr); port.Index != 0 || err != nil {
			return port, err
		}
	}

	for _, other := range s.otherSubnets {
		if !other.subnet.Contains(addr) {
			continue
		}
		if port, err := s.onBridge(other.bridge, 0, addr); port.Index != 0 || err != nil { // in any VLAN
			return port, err
		}
	}

	if !s.Routed || s.own.Master != 0 { // a VRF has its own routes
		return Link{}, nil
	}
	return s.byRoute(addr)
}

// findBridges finds the bridge, and the subnets of the other bridges.
func (s *holderSearch) findBridges() error {
	if s.Bridge == "" {
		return nil
	}

	own, err := s.Link(s.Bridge)
	if err != nil || own.Kind != "bridge" {
		return unlessGone(err)
	}
	s.own = own
	if !s.Routed {
		return nil
	}

	bridges, err := s.conn.Bridges()
	if err != nil && !errors.Is(err, nl.ErrPartial) { // other ADDs interrupt the dump
		return err
	}
	for _, link := range bridges {
		if link.Attrs().Index == own.Index || link.Attrs().MasterIndex != own.Master {
			continue
		}

		subnets, err := s.addresses(link)
		if err != nil && !errors.Is(err, nl.ErrPartial) {
			return err
		}
		for _, subnet := range subnets {
			s.otherSubnets = append(s.otherSubnets, subnetOfBridge{subnet: subnet, bridge: linkOf(link)})
		}
	}
	return nil
}

// byRoute looks behind the interface to which the namespace would send packets for the address.
func (s *holderSearch) byRoute(addr netip.Addr) (Link, error) {
	route, err := s.conn.BriefRouteTo(addr)
	if errors.Is(err, nl.ErrNotFound) || errors.Is(err, unix.EOPNOTSUPP) {
		return Link{}, nil
	}
	if err != nil || route.Gateway.IsValid() || route.Link == s.own.Index {
		return Link{}, err
	}

	link, err := s.LinkByIndex(route.Link)
	switch {
	case err != nil:
		return Link{}, unlessGone(err)
	case route.Type == unix.RTN_LOCAL:
		return link, nil
	case link.Kind == "bridge":
		return s.onBridge(link, 0, addr) // in any VLAN
	}
	return s.confirmHolder(link.Index, addr)
}

// onBridge returns the port that leads to the address, or the zero Link. VLAN 0 searches all VLANs.
func (s *holderSearch) onBridge(bridge Link, vlan int, addr netip.Addr) (_ Link, err error) {
	if _, read := s.ports[bridge.Index]; !read {
		if s.ports[bridge.Index], err = s.portAddresses(bridge); err != nil {
			return Link{}, unlessGone(err)
		}
	}

	for _, p := range s.ports[bridge.Index] {
		if p.addr != addr.As16() {
			continue
		}

		port, err := s.confirmHolder(p.index, addr)
		if err != nil {
			return Link{}, err
		}
		if port.Index == 0 {
			continue
		}

		if vlan == 0 || !bridge.VLANFiltering {
			return port, nil
		}
		vlans, err := s.On(port).VLANs()
		if unlessGone(err) != nil || slices.ContainsFunc(vlans, func(v VLAN) bool { return v.ID == vlan }) {
			return port, err
		}
	}
	return Link{}, nil
}

// confirmHolder returns the interface if its peer's namespace has the address now, and the zero Link otherwise.
func (s *holderSearch) confirmHolder(index int, addr netip.Addr) (Link, error) {
	link, addrs, err := s.readPeerAddresses(index)
	if !slices.Contains(addrs, addr) {
		return Link{}, err
	}
	return link, nil
}

// readPeerAddresses returns an interface and the addresses at its other end, as far as the kernel shows them.
func (n *Namespace) readPeerAddresses(index int) (Link, []netip.Addr, error) {
	link, err := n.conn.LinkByIndex(index)
	if err != nil {
		return Link{}, nil, unlessGone(err)
	}

	var addrs []netip.Addr
	if linkOf(link).Paired() {
		addrs, err = n.conn.PeerAddrs(link)
	}
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, fs.ErrPermission) {
		err = nil
	}
	return linkOf(link), addrs, err
}

// portAddresses returns the addresses behind the ports of the bridge. A container may have lost its address since.
func (n *Namespace) portAddresses(bridge Link) ([]portAddress, error) {
	indexes, err := n.conn.PortIndexes(bridge.Name)
	if err != nil {
		return nil, err
	}

	// Keep the cached entries of the ports that still exist, and ask the kernel only about the other ports.
	slices.Sort(indexes)
	known := make([]bool, len(indexes))
	cached := slices.DeleteFunc(n.loadPorts(bridge), func(p portAddress) bool {
		i, present := slices.BinarySearch(indexes, p.index)
		if present {
			known[i] = true
		}
		return !present
	})

	var others []portAddress
	added := 0
	for i, index := range indexes {
		if known[i] {
			continue
		}

		port, addrs, err := n.readPeerAddresses(index)
		if err != nil {
			return nil, err
		}

		// Cache a port only once its ADD has assigned all addresses. The carrier shows that, because it was read
		// before the addresses.
		into := &others
		if _, marked := ParseOwner(port.Alias); marked && port.Carrier && len(addrs) > 0 {
			into = &cached
			added++
		}
		for _, addr := range addrs {
			*into = append(*into, portAddress{index: index, addr: addr.As16()})
		}
	}

	if added >= minPortsToSave {
		n.savePorts(bridge, cached)
	}
	return append(cached, others...), nil
}

// unlessGone drops the error for an interface that was deleted meanwhile.
func unlessGone(err error) error {
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	return err
}

// portAddress is an address behind the port of a bridge. A file caches them. The kernel does not reuse the indexes of
// ports, so every version of the file is correct, and writers need no lock. A torn or lost file only costs requests.
type portAddress struct {
	index int
	addr  [16]byte
}

// The file has a checksum, and then one entry for each address.
const (
	sumSize   = 4
	entrySize = 4 + 16 // index and address
)

// minPortsToSave is how many new ports it takes to write the cache file, so that a bridge with few ports
// has no file.
const minPortsToSave = 4

func (n *Namespace) portsFile(bridge Link) string {
	return filepath.Join(lockDir, fmt.Sprintf("netns-%d-bridge-%d.ports", n.ns.Inode(), bridge.Index))
}

// portsSum includes the MAC address of the bridge, because a later namespace may get the same inode number.
func portsSum(bridge Link, entries []byte) uint32 {
	return crc32.Update(crc32.ChecksumIEEE(bridge.MAC), crc32.IEEETable, entries)
}

func (n *Namespace) loadPorts(bridge Link) []portAddress {
	data, _ := os.ReadFile(n.portsFile(bridge))
	if len(data)%entrySize != sumSize || binary.BigEndian.Uint32(data) != portsSum(bridge, data[sumSize:]) {
		return nil
	}

	cached := make([]portAddress, 0, len(data)/entrySize+2*minPortsToSave)
	for entry := range slices.Chunk(data[sumSize:], entrySize) {
		index := int(binary.BigEndian.Uint32(entry))
		cached = append(cached, portAddress{index: index, addr: [16]byte(entry[4:])})
	}
	return cached
}

func (n *Namespace) savePorts(bridge Link, cached []portAddress) {
	data := make([]byte, sumSize, sumSize+len(cached)*entrySize)
	for _, p := range cached {
		data = binary.BigEndian.AppendUint32(data, uint32(p.index))
		data = append(data, p.addr[:]...)
	}
	binary.BigEndian.PutUint32(data, portsSum(bridge, data[sumSize:]))

	_ = os.WriteFile(n.portsFile(bridge), data, 0o600) // an earlier ADD created the directory for its lock file
}

func (n *Namespace) forgetPorts(bridge Link) { _ = os.Remove(n.portsFile(bridge)) }
