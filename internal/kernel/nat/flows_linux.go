package nat

import (
	"encoding/binary"
	"errors"
	"maps"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/conntrack"
)

func deleteFlows(filters []conntrack.Filter, unwanted func(conntrack.Flow) bool) error {
	return unlessUnsupported(conntrack.Delete(nil, unwanted, filters...))
}

// unlessUnsupported ignores the error of a kernel without ctnetlink, whose entries time out.
func unlessUnsupported(err error) error {
	if errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}

// DeleteFlowsOf deletes the conntrack entries from and to a deleted container's IPs. They would keep the node's ports
// in use, and send their peers' packets to the next container with the same IP.
func DeleteFlowsOf(addrs ...netip.Addr) error {
	var filters []conntrack.Filter
	for _, a := range addrs {
		filters = append(filters, conntrack.Filter{Src: a}, conntrack.Filter{Src: a, Reply: true})
	}
	return unlessUnsupported(conntrack.Flush(nil, filters...))
}

// A service is a host port with its protocol.
type service struct {
	protocol byte
	port     uint16
}

func serviceOf(key []byte) service {
	key = key[len(key)-serviceSize:]
	return service{key[0], binary.BigEndian.Uint16(key[4:])}
}

// A tombstone is a UDP element of the set mapped4 or mapped6. It outlasts its claims until their conntrack entries are
// deleted, so that the next DEL still finds the port if this one fails or is killed in between. On its own it does
// not affect packets.
type tombstone struct {
	comment   string
	container netip.Addr
	service
}

func (e element) isTombstone() bool {
	return isMapped(e.set) && serviceOf(e.Key).protocol == unix.IPPROTO_UDP
}

// tombstone returns the tombstone that an element is, or that belongs to a claim. ok is false for other elements.
func (e element) tombstone() (t tombstone, ok bool) {
	switch {
	case isClaim(e.set):
		t = tombstone{e.Comment, e.container(), serviceOf(e.mapping().Key)}
	case isMapped(e.set):
		t = tombstone{e.Comment, e.container(), serviceOf(e.Key)}
	}
	return t, t.protocol == unix.IPPROTO_UDP
}

// withdraw is like remove, but only notes the unwanted tombstones, for deleteTombstones.
func (p *PortMap) withdraw(unwanted func(element) bool) error {
	return p.remove(func(e element) bool {
		if !e.isTombstone() {
			return unwanted(e)
		}
		if t, _ := e.tombstone(); unwanted(e) {
			p.tombstones[t] = true
		}
		return false
	})
}

// A move is a claim that was added or removed.
type move struct {
	at        Range // node IPs
	container netip.Addr
	removed   bool
}

// moves returns the host ports that containers have gained or lost, to find the stale conntrack entries. After an
// interrupted DEL only a port's tombstone is left, which lacks the node IPs, so it stands for all of them.
func (p *PortMap) moves() map[service][]move {
	all := map[service][]move{}
	claimed := map[tombstone]bool{}
	for i, e := range slices.Concat(p.removed, p.added) {
		if isClaim(e.set) {
			t, _ := e.tombstone()
			m := move{at: e.mapping().addrMatch().nodeIPs, container: t.container, removed: i < len(p.removed)}
			all[t.service] = append(all[t.service], m)
			claimed[t] = true
		}
	}

	for t := range p.tombstones {
		if !claimed[t] {
			anyIP := RangeOf(netip.PrefixFrom(t.container, 0))
			all[t.service] = append(all[t.service], move{at: anyIP, container: t.container, removed: true})
		}
	}
	return all
}

// deleteMovedFlows makes the next packets to the changed ports follow the current rules. It searches the node's
// connections, which takes long; other handles may change the table meanwhile.
func (p *PortMap) deleteMovedFlows() error {
	moves := p.moves()
	if len(moves) == 0 {
		return nil
	}

	// A node may have an IP for each container, so they are read only if a flow has one of the ports.
	var readErr error
	isNodeIP := func(a netip.Addr) bool {
		var local localIPs
		local, readErr = p.localIPs()
		return a.IsLoopback() || local.own[a]
	}
	moved := func(protocol byte, end netip.AddrPort, concerns func(move) bool) bool {
		return slices.ContainsFunc(moves[service{protocol, end.Port()}], func(m move) bool {
			return m.at.Contains(end.Addr()) && concerns(m) && isNodeIP(end.Addr())
		})
	}

	err := deleteFlows(filtersFor(moves), func(f conntrack.Flow) bool {
		udp := f.Protocol == unix.IPPROTO_UDP

		// An established TCP or SCTP connection stays with its container for as long as that has the mapping.
		inbound := func(m move) bool {
			lostMapping := m.removed && f.Reply.Src.Addr() == m.container
			return udp || !f.Replied || lostMapping
		}

		// An outbound flow from the host port captures its peer's packets as replies. Only the port's holder may have one.
		outbound := func(m move) bool { return udp && m.removed == (f.Orig.Src.Addr() == m.container) }

		return moved(f.Protocol, f.Orig.Dst, inbound) || moved(f.Protocol, f.Reply.Dst, outbound)
	})
	return errors.Join(readErr, err)
}

// filtersFor selects the flows to the moved ports, and the UDP flows from them.
func filtersFor(moves map[service][]move) []conntrack.Filter {
	filters := map[conntrack.Filter]bool{}
	for s, all := range moves {
		for _, m := range all {
			family := netip.PrefixFrom(m.container, 0).Masked().Addr()
			f := conntrack.Filter{Src: family, Protocol: s.protocol, DstPort: s.port}
			filters[f] = true

			f.Reply = s.protocol == unix.IPPROTO_UDP
			filters[f] = true
		}
	}
	return slices.Collect(maps.Keys(filters))
}

// deleteTombstones deletes the last elements of removed UDP mappings.
func (p *PortMap) deleteTombstones() error {
	claims, err := p.list(isClaim)
	if err != nil {
		return err
	}
	for _, c := range claims {
		if t, ok := c.tombstone(); ok {
			delete(p.tombstones, t) // added again since
		}
	}

	return p.remove(func(e element) bool {
		t, ok := e.tombstone()
		return ok && p.tombstones[t]
	})
}
