package nat

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// PortMap forwards packets from ports of the node to containers. If several containers claim a port at
// the same address, the narrowest claim gets it, and of equal ones the newest. When that is deleted, the next gets it.
// Make changes inside [PortMap.Change].
type PortMap struct {
	*table

	// Vacant reports whether certainly no container has an address. Add asks only about the containers of the network
	// whose claims beat a new one, and withdraws these claims if they are dead. nil: never.
	Vacant func(netip.Addr) bool

	families   [2]portSets
	tombstones map[tombstone]bool // for finish
}

// OpenPortMap opens the nftables table cnikit_hostports. The first change creates the missing parts of the table.
func OpenPortMap() (*PortMap, error) {
	t, err := open(unix.NFPROTO_INET, PortsTable)
	if err != nil {
		return nil, err
	}
	t.Needs = "Linux 5.6 with the modules nft_chain_nat, nft_nat, nft_masq, nft_ct, nft_counter and nft_fib_inet"
	p := &PortMap{table: t, tombstones: map[tombstone]bool{}}
	p.layOut()
	return p, nil
}

// HasHostPorts reports whether a plugin has mapped ports with nftables or iptables-nft in the namespace of the
// calling thread.
func HasHostPorts() bool {
	own, err := nft.Open(nil, unix.NFPROTO_INET, PortsTable)
	if err != nil {
		return false
	}
	defer own.Close()
	found, _ := own.Exists()
	for _, f := range ruleset.Families() {
		table, _ := own.Beside(f.Proto, "cni_hostport").Exists()
		chain, _ := own.Beside(f.Proto, "nat").HasChain(referencePortsChain)
		found = found || table || chain
	}
	return found
}

// Change runs changes under a lock that excludes other handles: a port that one container loses may be about to move to
// the next. Then it updates the connection tracking, without the lock.
func (p *PortMap) Change(lock func() (unlock func(), err error), changes func() error) error {
	err := p.table.Change(lock, changes)
	flowErr := p.deleteMovedFlows()
	if err == nil && flowErr == nil && len(p.tombstones) > 0 {
		err = p.table.Change(lock, p.finish)
	}
	return errors.Join(err, flowErr)
}

// Add sets the mappings of an attachment and removes its earlier ones. It also removes the mappings of other
// attachments with the same container address: their containers died without a DEL.
func (p *PortMap) Add(o Owner, targets ...Target) error {
	claims, err := p.list(isClaim)
	if err != nil {
		return err
	}
	var addrs []netip.Addr
	var elements []element
	for _, t := range targets {
		addrs = append(addrs, t.Addr)
		elements = append(elements, claim(p.elements(o, t), claims, orderOf(o, t.Behind, claims))...)
	}
	gone, wanted := findStaleOwners(o, claims, addrs), identities(elements)
	if err := p.dropRecords(gone.owners); err != nil {
		return err
	}
	own, dead := o.comment(), p.deadRivals(o, elements, claims)
	err = p.withdraw(func(e element) bool {
		return gone.has(e) || dead[e.identity()] || e.Comment == own && !isMapping(e.set) && !wanted[e.identity()]
	})
	if err != nil {
		return err
	}
	p.added = elements
	return errors.Join(p.put(elements), p.settle())
}

// deadRivals returns the claims by which containers that died without a DEL would keep a part of the new ports.
func (p *PortMap) deadRivals(o Owner, elements, claims []element) map[identity]bool {
	dead, ofOthers := map[identity]bool{}, stale(o.Network, []Owner{o})
	own := map[service][]element{}
	for _, e := range elements {
		if isClaim(e.set) {
			port := serviceOf(e.mapping().Key)
			own[port] = append(own[port], e)
		}
	}
	for _, c := range claims {
		beats := slices.ContainsFunc(own[serviceOf(c.mapping().Key)], func(e element) bool { return compareClaims(c, e) < 0 })
		if beats && ofOthers(c.Comment) && p.Vacant != nil && p.Vacant(c.container()) {
			dead[c.identity()] = true
		}
	}
	return dead
}

// HasStale reports whether [PortMap.DeleteStale] would remove elements. It may overlap with changes by other handles.
func (p *PortMap) HasStale(o Owner, gone func(Owner) bool, addrs ...netip.Addr) (bool, error) {
	left, err := p.leftAt(formerOwners(o, gone), addrs)
	return len(left) > 0, err
}

// DeleteStale removes the mappings of the attachments that had one of these addresses before o. Other networks may be
// isolated, and have the same addresses, so their attachments count only if gone returns true. gone may be nil.
func (p *PortMap) DeleteStale(o Owner, gone func(Owner) bool, addrs ...netip.Addr) error {
	left, err := p.leftAt(formerOwners(o, gone), addrs)
	if err != nil {
		return err
	}
	former := findStaleOwners(o, left, addrs)
	if err := p.dropRecords(former.owners); err != nil {
		return err
	}
	return p.end(former.has)
}

// formerOwners selects the attachments that cannot have an address of o any longer.
func formerOwners(o Owner, gone func(Owner) bool) owners {
	ofOurs, own := stale(o.Network, []Owner{o}), o.comment()
	return func(comment string) bool {
		parts := strings.SplitN(comment, ":", 3)
		return ofOurs(comment) ||
			comment != own && gone != nil && len(parts) == 3 && gone(Owner{parts[0], parts[1], parts[2]})
	}
}

// leftAt returns the claims and tombstones that some attachments have for these container addresses.
func (p *PortMap) leftAt(of owners, addrs []netip.Addr) ([]element, error) {
	all, err := p.list(func(s *set) bool {
		ofFamily := func(a netip.Addr) bool {
			return strings.HasSuffix(s.Name, ruleset.Families()[ruleset.FamilyOf(a)].Name)
		}
		return (isClaim(s) || isMapped(s)) && slices.ContainsFunc(addrs, ofFamily)
	})
	return slices.DeleteFunc(all, func(e element) bool {
		return !isClaim(e.set) && !e.isTombstone() || !slices.Contains(addrs, e.container()) || !of(e.Comment)
	}), err
}

// staleOwners are the other attachments with a claim for an address of a new one.
type staleOwners struct {
	comments map[string]bool
	own      string
	addrs    []netip.Addr
}

func findStaleOwners(o Owner, elements []element, addrs []netip.Addr) staleOwners {
	s := staleOwners{map[string]bool{}, o.comment(), addrs}
	for _, e := range elements {
		if isClaim(e.set) && e.Comment != s.own && slices.Contains(addrs, e.container()) {
			s.comments[e.Comment] = true
		}
	}
	return s
}

func (s staleOwners) owners(comment string) bool { return s.comments[comment] }

// has selects their elements, and foreign tombstones at the addresses.
func (s staleOwners) has(e element) bool {
	return s.comments[e.Comment] || e.Comment != s.own && e.isTombstone() && slices.Contains(s.addrs, e.container())
}

// container returns the container's address in a claim or a tombstone.
func (e element) container() netip.Addr {
	part, after := e.Key, serviceSize
	if isClaim(e.set) {
		part, after = e.Data, 4
	}
	addr, _ := netip.AddrFromSlice(part[:len(part)-after])
	return addr
}

func isMapped(s *set) bool { return strings.HasPrefix(s.Name, "mapped") }

// Check returns an error when a part of the result of [PortMap.Add] is missing.
func (p *PortMap) Check(o Owner, targets ...Target) error {
	claims, err := p.list(isClaim)
	if err != nil {
		return err
	}
	var elements []element
	for _, t := range targets {
		elements = append(elements, p.elements(o, t)...)
	}
	if err := p.check(claim(elements, claims, 0)); err != nil {
		return err
	}
	over, missing, err := p.unsettled()
	if err == nil && len(over)+len(missing) > 0 {
		err = fmt.Errorf("nftables: %d ports in table %s lead to the wrong container, or to none; "+
			"the next ADD on the node repairs it", len(over)+len(missing), p.Conn.Name)
	}
	return err
}

// Has reports whether an attachment has claims or tombstones. It may overlap with changes by other handles.
func (p *PortMap) Has(o Owner) (bool, error) {
	all, err := p.list(func(s *set) bool { return isClaim(s) || isMapped(s) })
	return slices.ContainsFunc(all, o.owns), err
}

// Delete removes the mappings of an attachment, even if the reference plugin created them.
// An unknown attachment is not an error.
func (p *PortMap) Delete(o Owner) error { return errors.Join(p.DeleteOwn(o), p.referencePorts(o)) }

// DeleteOwn is Delete without the mappings of the reference plugin.
func (p *PortMap) DeleteOwn(o Owner) error {
	if err := p.dropRecord(o.comment()); err != nil {
		return err
	}
	return p.end(o.owns)
}

// GC removes the mappings of all attachments of a network, except the valid ones.
func (p *PortMap) GC(network string, valid ...Owner) error {
	isStale := stale(network, valid)
	if err := p.dropRecords(isStale); err != nil {
		return err
	}
	return p.end(isStale.elements)
}

func (p *PortMap) end(unwanted func(element) bool) error {
	err := p.withdraw(unwanted)
	return errors.Join(err, p.settle())
}

// Faults is [table.Faults], with the mappings that differ from the claims.
func (p *PortMap) Faults(h Host) (string, error) {
	r, err := p.diff(h, h.Open != "")
	if err != nil {
		return "", err
	}
	over, missing, err := p.unsettled()
	r.dead, r.lost = append(r.dead, over...), append(r.lost, missing...)
	return r.String(), err
}

// Repair is [table.Repair]. It also restores the rules without any mapping, if they guard an open interface.
func (p *PortMap) Repair(h Host) error {
	noted, err := p.Conn.HasSet(openedSet)
	if err != nil {
		return err
	}
	if err := errors.Join(p.repair(h, h.Open != ""), p.settle()); err != nil || noted || h.Open == "" {
		return err
	}
	return p.NoteOpened(h.Open) // the note was lost with the table, or an earlier release did not make it
}

// portSets are the sets of a family. All keys except the keys of clients end with a protocol and a port of the node.
type portSets struct {
	ports     *set // for all addresses of the node
	addresses *set // for one address
	ranges    *set // for some sources, or several addresses
	mapped    *set // the containers that claim the port; see also tombstone
	clients   *set // the clients that are masqueraded towards a container
}

// elements returns the elements for one address of an attachment, with mappings in place of its claims.
func (p *PortMap) elements(o Owner, t Target) (all []element) {
	sets, addr, comment := p.families[ruleset.FamilyOf(t.Addr)], t.Addr.AsSlice(), o.comment()
	add := func(s *set, key, end, data []byte) {
		all = append(all, element{set: s, Element: nft.Element{Key: key, End: end, Data: data, Comment: comment}})
	}
	for _, client := range t.Masquerade {
		add(sets.clients, slices.Concat(client.First.AsSlice(), addr), slices.Concat(client.Last.AsSlice(), addr), nil)
	}
	for _, m := range t.Ports {
		service := []byte{m.Protocol, 0, 0, 0, byte(m.Port >> 8), byte(m.Port), 0, 0}
		to := slices.Concat(addr, []byte{byte(m.To >> 8), byte(m.To), 0, 0})
		if len(t.Masquerade) > 0 || m.Protocol == unix.IPPROTO_UDP {
			key := slices.Concat(addr, service)
			add(sets.mapped, key, key, nil)
		}
		for _, from := range m.From {
			for _, at := range m.At {
				s, key, end := sets.place(area{from, at})
				add(s, append(key, service...), append(end, service...), to)
			}
		}
	}
	return all
}

// place returns the set for a mapping, and the first part of its key.
func (p portSets) place(a area) (s *set, key, end []byte) {
	switch {
	case isWholeFamily(a.from) && isWholeFamily(a.at):
		return p.ports, nil, nil
	case isWholeFamily(a.from) && a.at.First == a.at.Last:
		return p.addresses, a.at.First.AsSlice(), a.at.First.AsSlice()
	}
	key, end = a.keys()
	return p.ranges, key, end
}
