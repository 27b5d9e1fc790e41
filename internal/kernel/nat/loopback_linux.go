package nat

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// A port answers at 127.0.0.1 only if the interface to its container has route_localnet switched on.
// The rules of [PortMap] then keep others away from the node's loopback addresses. The set "opened" records the
// interfaces on which this module has switched it on.

const openedSet = "opened"

// Guard writes missing rules, unless the reference plugin is responsible for route_localnet.
func (p *PortMap) Guard() error {
	if p.checkRules() == nil || p.BesideReference() {
		return nil
	}

	if err := p.detectIPVS(); err != nil {
		return err
	}
	return p.ensureRules()
}

// NoteOpened notes an interface before its route_localnet is switched on. The table must exist.
func (p *PortMap) NoteOpened(link string) error {
	b := p.Conn.Batch()
	b.AddElements(openedSet, nft.Element{Key: nft.LinkName(link)})
	return b.Commit()
}

// NoteClosed is the reverse of NoteOpened.
func (p *PortMap) NoteClosed(link string) error {
	return ruleset.Change(p.Conn, func(b *nft.Batch) error {
		there, err := p.Conn.Find(openedSet, nft.LinkName(link))
		if len(there) == 0 {
			return err
		}
		b.DeleteElements(openedSet, nft.Element{Key: nft.LinkName(link)})
		return nil
	})
}

// Opened returns the interfaces on which this module has enabled route_localnet, and whether a host port on 127.0.0.1
// still needs it.
func (p *PortMap) Opened() (links []string, needed bool, err error) {
	members, err := p.Conn.Elements(openedSet)
	if len(members) == 0 {
		return nil, false, err
	}
	for _, m := range members {
		links = append(links, strings.TrimRight(string(m.Key), "\x00"))
	}

	claims, err := p.list(isClaim)
	loopback := netip.AddrFrom4([4]byte{127, 0, 0, 1})
	needed = slices.ContainsFunc(claims, func(c element) bool {
		return c.mapping().addrMatch().nodeIPs.Contains(loopback)
	})
	return links, needed, err
}

// LoopbackTargets returns the IPs of a network's containers that have a host port on 127.0.0.1. The interfaces that
// lead to them need route_localnet. A container counts if it has requested such a port (a claim), even if another one
// holds the port now, and if packets from 127.0.0.1 to it are masqueraded.
func (p *PortMap) LoopbackTargets(network string) (targets []netip.Addr, _ error) {
	clients := p.families[ipv4].clients // the source IPs to masquerade, per container
	elements, err := p.list(func(s *set) bool { return isClaim(s) || s == clients })

	loopback := netip.AddrFrom4([4]byte{127, 0, 0, 1})
	ofNetwork := ownersExcept(network, nil) // all its attachments
	masqueraded := map[netip.Addr]bool{}    // without that, the container could not reply
	for _, e := range elements {
		switch {
		case !ofNetwork(e.Comment):
		case e.set == clients:
			// Key and End hold the first and last source IP, each followed by the container's IP.
			sources := Range{First: netip.AddrFrom4([4]byte(e.Key)), Last: netip.AddrFrom4([4]byte(e.End))}
			if sources.Contains(loopback) {
				masqueraded[netip.AddrFrom4([4]byte(e.Key[4:]))] = true
			}
		case e.mapping().addrMatch().nodeIPs.Contains(loopback): // e is a claim
			targets = append(targets, e.container())
		}
	}

	return slices.DeleteFunc(targets, func(a netip.Addr) bool { return !masqueraded[a] }), err
}
