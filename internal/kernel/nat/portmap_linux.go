package nat

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// These are the indexes of the IP families in [ruleset.Families] and PortMap.families.
const ipv4, ipv6 = 0, 1

// PortMap forwards host ports to containers. If several containers claim a port on the same node IP, the narrowest
// claim wins, and among equal ones the newest. When that claim is deleted, the next one gets the port.
// Make changes inside [PortMap.Change].
type PortMap struct {
	*table

	// Vacant reports whether it is certain that no container has an IP. Add asks only about the network's containers
	// whose claims beat a new one, and withdraws the claims of dead containers. If Vacant is nil, no IP counts as vacant.
	Vacant func(netip.Addr) bool

	families   [2]portSets
	tombstones map[tombstone]bool // for deleteTombstones

	localIPs      func() (localIPs, error) // reads them once, because there may be thousands
	servicesAdded bool                     // for deleteServiceFlows
}

// OpenPortMap opens the nftables table cnikit_hostports. The first change creates the missing parts of the table.
func OpenPortMap() (*PortMap, error) {
	t, err := open(unix.NFPROTO_INET, PortsTable)
	if err != nil {
		return nil, err
	}

	t.Needs = "Linux 5.6 with the modules nft_chain_nat, nft_nat, nft_masq, nft_ct, nft_counter and nft_fib_inet"
	p := &PortMap{table: t, tombstones: map[tombstone]bool{}, localIPs: sync.OnceValues(readLocalIPs)}
	p.layOut()
	return p, nil
}

// LacksPortMap reports whether the table is known not to exist. It is much cheaper than [OpenPortMap].
func LacksPortMap() bool {
	conn, err := nft.Open(nil, unix.NFPROTO_INET, PortsTable)
	if err != nil {
		return false
	}
	defer conn.Close()

	exists, err := conn.Exists()
	return err == nil && !exists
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
	flowErr := errors.Join(p.deleteMovedFlows(), p.deleteServiceFlows())
	if err == nil && flowErr == nil && len(p.tombstones) > 0 {
		err = p.table.Change(lock, p.deleteTombstones)
	}
	return errors.Join(err, flowErr)
}

// Add sets the mappings of an attachment and removes its earlier ones. It also removes the mappings of other
// attachments with the same container address: their containers died without a DEL.
func (p *PortMap) Add(o Owner, targets ...Target) error {
	if err := p.detectIPVS(); err != nil {
		return err
	}

	claims, err := p.list(isClaim)
	if err != nil {
		return err
	}

	var addrs []netip.Addr
	var elements []element
	for _, t := range targets {
		addrs = append(addrs, t.Addr)
		elements = append(elements, toClaims(p.elements(o, t), claims, orderOf(o, t.Behind, claims))...)
	}

	gone := findStaleOwners(o, claims, addrs)
	wanted := identities(elements)
	if err := p.dropRecords(gone.owners); err != nil {
		return err
	}

	own := o.comment()
	dead := p.deadRivals(o, elements, claims)
	err = p.withdraw(func(e element) bool {
		if gone.has(e) || dead[e.identity()] {
			return true
		}
		// The attachment's own mappings are left to syncMappings.
		return e.Comment == own && !isMapping(e.set) && !wanted[e.identity()]
	})
	if err != nil {
		return err
	}

	p.added = elements
	return errors.Join(p.put(elements), p.syncServices(), p.syncMappings())
}

// deadRivals returns the claims that beat the new ones, but belong to containers that died without a DEL.
func (p *PortMap) deadRivals(o Owner, elements, claims []element) map[identity]bool {
	ofOthers := ownersExcept(o.Network, []Owner{o})
	worst := map[service]element{} // of the new claims
	for _, e := range elements {
		if !isClaim(e.set) {
			continue
		}

		port := serviceOf(e.mapping().Key)
		if last, known := worst[port]; !known || compareClaims(last, e) < 0 {
			worst[port] = e
		}
	}

	better := map[netip.Addr][]element{} // by container, because Vacant searches the node
	for _, c := range claims {
		last, contested := worst[serviceOf(c.mapping().Key)]
		if contested && ofOthers(c.Comment) && compareClaims(c, last) < 0 {
			better[c.container()] = append(better[c.container()], c)
		}
	}

	var dead []element
	for container, its := range better {
		if p.Vacant != nil && p.Vacant(container) {
			dead = append(dead, its...)
		}
	}
	return identities(dead)
}

// HasStale reports whether [PortMap.DeleteStale] would remove elements. It may overlap with changes by other handles.
func (p *PortMap) HasStale(o Owner, gone func(Owner) bool, addrs ...netip.Addr) (bool, error) {
	left, err := p.findLeftovers(formerOwners(o, gone), addrs)
	return len(left) > 0, err
}

// DeleteStale removes the mappings of the attachments that had one of these addresses before o. Other networks may be
// isolated, and have the same addresses, so their attachments count only if gone returns true. gone may be nil.
func (p *PortMap) DeleteStale(o Owner, gone func(Owner) bool, addrs ...netip.Addr) error {
	left, err := p.findLeftovers(formerOwners(o, gone), addrs)
	if err != nil {
		return err
	}

	former := findStaleOwners(o, left, addrs)
	if err := p.dropRecords(former.owners); err != nil {
		return err
	}
	return p.releasePorts(former.has)
}

// formerOwners selects the attachments that can no longer have one of o's IPs.
func formerOwners(o Owner, gone func(Owner) bool) ownerFilter {
	inNetwork := ownersExcept(o.Network, []Owner{o})
	own := o.comment()
	return func(comment string) bool {
		parts := strings.SplitN(comment, ":", 3)
		if inNetwork(comment) {
			return true
		}
		return comment != own && gone != nil && len(parts) == 3 &&
			gone(Owner{Network: parts[0], ContainerID: parts[1], IfName: parts[2]})
	}
}

// findLeftovers returns the claims and tombstones that the selected attachments have for these container IPs.
func (p *PortMap) findLeftovers(of ownerFilter, addrs []netip.Addr) ([]element, error) {
	all, err := p.list(func(s *set) bool {
		ofFamily := func(a netip.Addr) bool {
			return strings.HasSuffix(s.Name, ruleset.Families()[ruleset.FamilyOf(a)].Name)
		}
		return (isClaim(s) || isMapped(s)) && slices.ContainsFunc(addrs, ofFamily)
	})

	return slices.DeleteFunc(all, func(e element) bool {
		claimOrTombstone := isClaim(e.set) || e.isTombstone()
		return !claimOrTombstone || !slices.Contains(addrs, e.container()) || !of(e.Comment)
	}), err
}

// staleOwners are the other attachments that have a claim for one of a new attachment's IPs.
type staleOwners struct {
	comments map[string]bool
	own      string
	addrs    []netip.Addr
}

func findStaleOwners(o Owner, elements []element, addrs []netip.Addr) staleOwners {
	s := staleOwners{comments: map[string]bool{}, own: o.comment(), addrs: addrs}
	for _, e := range elements {
		if isClaim(e.set) && e.Comment != s.own && slices.Contains(addrs, e.container()) {
			s.comments[e.Comment] = true
		}
	}
	return s
}

func (s staleOwners) owners(comment string) bool { return s.comments[comment] }

// has selects the elements of the stale owners, and other attachments' tombstones for the IPs.
func (s staleOwners) has(e element) bool {
	if s.comments[e.Comment] {
		return true
	}
	return e.Comment != s.own && e.isTombstone() && slices.Contains(s.addrs, e.container())
}

// container returns the container's address in a claim or a tombstone.
func (e element) container() netip.Addr {
	part, after := e.Key, serviceSize
	if isClaim(e.set) {
		part, after = e.Data, 4 // the padded port
	}
	addr, _ := netip.AddrFromSlice(part[:len(part)-after])
	return addr
}

func isMapped(s *set) bool { return strings.HasPrefix(s.Name, "mapped") }

// Check returns an error if anything that [PortMap.Add] wrote is missing.
func (p *PortMap) Check(o Owner, targets ...Target) error {
	claims, err := p.list(isClaim)
	if err != nil {
		return err
	}

	var elements []element
	for _, t := range targets {
		elements = append(elements, p.elements(o, t)...)
	}
	if err := p.check(toClaims(elements, claims, 0)); err != nil {
		return err
	}

	over, missing, err := p.diffMappings()
	if err == nil && len(over)+len(missing) > 0 {
		err = fmt.Errorf("nftables: %d host ports in table %s forward to the wrong container, or to none; "+
			"the next ADD on the node repairs it", len(over)+len(missing), p.Conn.Name)
	}
	return err
}

// Has reports whether an attachment has claims or tombstones. It may overlap with changes by other handles.
func (p *PortMap) Has(o Owner) (bool, error) {
	all, err := p.list(func(s *set) bool { return isClaim(s) || isMapped(s) })
	return slices.ContainsFunc(all, o.filter().elements), err
}

// Delete removes the mappings of an attachment, even if the reference plugin created them.
// An unknown attachment is not an error.
func (p *PortMap) Delete(o Owner) error {
	return errors.Join(p.DeleteOwn(o), p.deleteReferencePorts(o))
}

// DeleteWithoutTable is Delete on a node that lacks the table. It leaves the table alone, and so needs no lock.
func (p *PortMap) DeleteWithoutTable(o Owner) error {
	return errors.Join(p.dropRecord(o.comment()), p.deleteReferencePorts(o))
}

// DeleteOwn is Delete without the mappings of the reference plugin.
func (p *PortMap) DeleteOwn(o Owner) error {
	if err := p.dropRecord(o.comment()); err != nil {
		return err
	}
	return p.releasePorts(o.filter().elements)
}

// GC removes the mappings of all attachments of a network, except the valid ones.
func (p *PortMap) GC(network string, valid ...Owner) error {
	isStale := ownersExcept(network, valid)
	if err := p.dropRecords(isStale); err != nil {
		return err
	}
	return p.releasePorts(isStale.elements)
}

// releasePorts withdraws elements, and hands their ports to the next best claims.
func (p *PortMap) releasePorts(unwanted func(element) bool) error {
	err := p.withdraw(unwanted)
	return errors.Join(err, p.syncMappings())
}

// Faults is [table.Faults], with the mappings that differ from the claims, and outdated Service IPs.
func (p *PortMap) Faults(h Host) (Faults, error) {
	if err := p.detectIPVS(); err != nil {
		return Faults{}, err
	}

	r, err := p.diff(h, h.Open != "")
	if err != nil {
		return Faults{}, err
	}

	over, missing, err := p.diffMappings()
	r.dead = append(r.dead, over...)
	r.lost = append(r.lost, missing...)
	r.strays = r.strays || len(over) > 0

	out, in, servicesErr := p.diffServices()
	r.services = len(out) + len(in)
	return r.faults(), errors.Join(err, servicesErr)
}

// Repair is [table.Repair]. It restores the rules even without a mapping, if an interface has route_localnet enabled.
func (p *PortMap) Repair(h Host) error {
	if err := p.detectIPVS(); err != nil {
		return err
	}

	noted, err := p.Conn.HasSet(openedSet)
	if err != nil {
		return err
	}

	err = errors.Join(p.repair(h, h.Open != ""), p.syncServices(), p.syncMappings())
	if err != nil || noted || h.Open == "" {
		return err
	}
	return p.NoteOpened(h.Open) // the note was lost with the table, or the table was written without one
}

// portSets are the sets of one IP family. Except in clients, all keys end with a protocol and a host port.
type portSets struct {
	ports     *set // for all addresses of the node
	addresses *set // for one address
	ranges    *set // for some sources, or several addresses
	mapped    *set // the containers that claim the port; see also tombstone
	clients   *set // the clients that are masqueraded towards a container
}

// elements returns the elements for one address of an attachment, with mappings in place of its claims.
func (p *PortMap) elements(o Owner, t Target) (all []element) {
	sets := p.families[ruleset.FamilyOf(t.Addr)]
	addr := t.Addr.AsSlice()
	comment := o.comment()
	add := func(s *set, key, end, data []byte) {
		all = append(all, element{set: s, Element: nft.Element{Key: key, End: end, Data: data, Comment: comment}})
	}

	for _, client := range t.Masquerade {
		add(sets.clients, slices.Concat(client.First.AsSlice(), addr), slices.Concat(client.Last.AsSlice(), addr), nil)
	}

	for _, m := range t.Ports {
		// Each field is padded to four bytes.
		service := []byte{m.Protocol, 0, 0, 0, byte(m.Port >> 8), byte(m.Port), 0, 0}
		to := slices.Concat(addr, []byte{byte(m.To >> 8), byte(m.To), 0, 0})
		if len(t.Masquerade) > 0 || m.Protocol == unix.IPPROTO_UDP {
			key := slices.Concat(addr, service)
			add(sets.mapped, key, key, nil)
		}

		for _, from := range m.From {
			for _, at := range m.At {
				s, key, end := sets.chooseSet(addrMatch{from, at})
				add(s, append(key, service...), append(end, service...), to)
			}
		}
	}
	return all
}

// chooseSet returns the set for a mapping, and the first part of its key.
func (p portSets) chooseSet(a addrMatch) (s *set, key, end []byte) {
	switch {
	case isWholeFamily(a.clientIPs) && isWholeFamily(a.nodeIPs):
		return p.ports, nil, nil
	case isWholeFamily(a.clientIPs) && a.nodeIPs.First == a.nodeIPs.Last:
		return p.addresses, a.nodeIPs.First.AsSlice(), a.nodeIPs.First.AsSlice()
	}
	key, end = a.keys()
	return p.ranges, key, end
}
