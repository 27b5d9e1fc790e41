package nat

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nft"
)

// PortMap forwards packets from ports of the node to containers. If several containers claim a port, the newest one gets it.
// When that is deleted, the previous one gets the port again. Changes must not overlap with changes by another handle;
// call [PortMap.Forget] after them, and then [PortMap.Finish].
type PortMap struct {
	*table
	families [2]portSets
	changed  []element      // for Forget
	traces   map[trace]bool // for Finish
}

// OpenPortMap opens the nftables table cnikit_hostports. The first change creates the missing parts of the table.
func OpenPortMap() (*PortMap, error) {
	t, err := open(nftables.TableFamilyINet, "cnikit_hostports")
	if err != nil {
		return nil, err
	}
	p := &PortMap{table: t, traces: map[trace]bool{}}
	p.layOut()
	return p, nil
}

// Add sets the mappings of an attachment and removes its earlier ones. It also removes the mappings of other attachments with
// the same container address: their containers died without a DEL.
func (p *PortMap) Add(o Owner, targets ...Target) error {
	claims, err := p.list(isClaim)
	if err != nil {
		return err
	}
	var addrs []netip.Addr
	for _, t := range targets {
		addrs = append(addrs, t.Addr)
	}
	isDead, order := dead(o, claims, addrs), uint32(1)
	for _, c := range claims {
		order = max(order, binary.BigEndian.Uint32(c.Key[len(c.Key)-4:])+1)
	}
	elements := p.elements(o, targets)
	for i, e := range elements {
		elements[i] = e.claim(claims, order)
	}
	removed, err := p.withdraw(func(e element) bool {
		return isDead(e) || o.owns(e) && isClaim(e.set) && !slices.ContainsFunc(elements, e.equal)
	})
	if err != nil {
		return err
	}
	p.changed = slices.Concat(p.changed, removed, elements)
	return errors.Join(p.put(elements), p.settle())
}

// Occupied reports whether [PortMap.Vacate] would remove elements. It may overlap with changes by other handles.
func (p *PortMap) Occupied(o Owner, addrs ...netip.Addr) (bool, error) {
	left, err := p.leftAt(o, addrs)
	return len(left) > 0, err
}

// Vacate removes the mappings of the attachments that had one of these addresses before o, in the same network. Other networks
// may be isolated, and have the same addresses.
func (p *PortMap) Vacate(o Owner, addrs ...netip.Addr) error {
	left, err := p.leftAt(o, addrs)
	if err != nil {
		return err
	}
	return p.end(dead(o, left, addrs))
}

// leftAt returns the claims and traces that other attachments of the network have for these container addresses.
func (p *PortMap) leftAt(o Owner, addrs []netip.Addr) ([]element, error) {
	all, err := p.list(func(s *set) bool {
		ofFamily := func(a netip.Addr) bool { return strings.HasSuffix(s.Name, families()[familyOf(a)].name) }
		return (isClaim(s) || isMapped(s)) && slices.ContainsFunc(addrs, ofFamily)
	})
	other := stale(o.Network, []Owner{o})
	return slices.DeleteFunc(all, func(e element) bool {
		return !other(e) || !isClaim(e.set) && !e.isTrace() || !slices.Contains(addrs, e.container())
	}), err
}

// dead selects the elements of the other attachments with a claim for one of the addresses of o, and their traces there.
func dead(o Owner, elements []element, addrs []netip.Addr) func(element) bool {
	owners := map[string]bool{}
	for _, e := range elements {
		if isClaim(e.set) && slices.Contains(addrs, e.container()) {
			owners[e.Comment] = true
		}
	}
	return func(e element) bool {
		return !o.owns(e) && (owners[e.Comment] || e.isTrace() && slices.Contains(addrs, e.container()))
	}
}

// container returns the container's address in a claim or a trace.
func (e element) container() netip.Addr {
	part, after := e.Key, 8
	if isClaim(e.set) {
		part, after = e.Data, 4
	}
	addr, _ := netip.AddrFromSlice(part[:len(part)-after])
	return addr
}

// Check returns an error when a part of the result of [PortMap.Add] is missing.
func (p *PortMap) Check(o Owner, targets ...Target) error {
	elements := p.elements(o, targets)
	claims, err := p.list(isClaim)
	if err != nil {
		return err
	}
	for i, e := range elements {
		elements[i] = e.claim(claims, 0)
	}
	if err := p.check(elements); err != nil {
		return err
	}
	over, missing, err := p.unsettled()
	if err == nil && len(over)+len(missing) > 0 {
		err = fmt.Errorf("nftables: %d ports in table %s lead to the wrong container, or to none; the next ADD on the node repairs it", len(over)+len(missing), p.Name)
	}
	return err
}

// Delete removes the mappings of an attachment, even if the reference plugin created them. An unknown attachment is not an
// error.
func (p *PortMap) Delete(o Owner) error { return errors.Join(p.end(o.owns), p.referencePorts(o)) }

// GC removes the mappings of all attachments of a network, except the valid ones.
func (p *PortMap) GC(network string, valid ...Owner) error { return p.end(stale(network, valid)) }

func (p *PortMap) end(unwanted func(element) bool) error {
	removed, err := p.withdraw(unwanted)
	p.changed = append(p.changed, removed...)
	return errors.Join(err, p.settle())
}

func isClaim(s *set) bool { return strings.HasPrefix(s.Name, "claims") }

func isMapped(s *set) bool { return strings.HasPrefix(s.Name, "mapped") }

// claim returns the claim of an attachment on an element: the existing claim, or a new one.
func (e element) claim(claims []element, order uint32) element {
	if e.set.claims == nil {
		return e
	}
	if at := slices.IndexFunc(claims, func(c element) bool { return e.equal(c.claimed(e.set)) }); at >= 0 {
		return claims[at]
	}
	e.Key, e.End = binary.BigEndian.AppendUint32(slices.Clone(e.Key), order), binary.BigEndian.AppendUint32(slices.Clone(e.End), order)
	e.set = e.set.claims
	return e
}

// claimed returns the element of a claim, if the claim is on an element of this set.
func (e element) claimed(s *set) element {
	if s.claims == e.set {
		e.set, e.Key, e.End = s, e.Key[:len(e.Key)-4], e.End[:len(e.End)-4]
	}
	return e
}

// settle assigns each port to the newest attachment that claims it.
func (p *PortMap) settle() error {
	for {
		over, missing, err := p.unsettled()
		if err != nil || len(over)+len(missing) == 0 {
			return err
		}
		if len(over) > most { // first, because they may conflict with the missing ones
			over, missing = over[:most], nil
		}
		missing = missing[:min(len(missing), most)]
		if err := p.change(func(c *nftables.Conn) error {
			return errors.Join(p.each(over, c.SetDeleteElements), p.each(missing, c.SetAddElements))
		}); err != nil {
			return err
		}
	}
}

// unsettled returns the elements without a valid claim, and the missing elements.
func (p *PortMap) unsettled() (over, missing []element, err error) {
	claims, err := p.list(isClaim)
	if err != nil {
		return nil, nil, err
	}
	slices.SortStableFunc(claims, func(a, b element) int { return bytes.Compare(b.Key[len(b.Key)-4:], a.Key[len(a.Key)-4:]) })
	over, err = p.list(func(s *set) bool { return s.claims != nil })
	if err != nil {
		return nil, nil, err
	}
	there, taken := byPort(over), map[string][]element{}
	for _, c := range claims {
		for _, s := range p.sets {
			if s.claims != c.set {
				continue
			}
			e := c.claimed(s)
			if slices.ContainsFunc(taken[e.port()], e.overlaps) {
				continue
			}
			taken[e.port()] = append(taken[e.port()], e)
			if !slices.ContainsFunc(there[e.port()], e.equal) {
				missing = append(missing, e)
			}
		}
	}
	over = slices.DeleteFunc(over, func(e element) bool { return slices.ContainsFunc(taken[e.port()], e.equal) })
	return over, missing, nil
}

// port returns the common part of conflicting elements: family, protocol and port.
func (e element) port() string { return e.set.rivals + string(e.Key[len(e.Key)-8:]) }

func byPort(elements []element) map[string][]element {
	all := map[string][]element{}
	for _, e := range elements {
		all[e.port()] = append(all[e.port()], e)
	}
	return all
}

// afterOthers is the priority of the chains that change destinations: kube-proxy and the reference plugin run first.
const afterOthers = -99

// portSets are the sets of a family. All keys except the keys of clients end with a protocol and a port of the node.
type portSets struct {
	ports     *set // for all addresses of the node
	addresses *set // for one address
	ranges    *set // for some sources, or several addresses
	mapped    *set // the containers that claim the port; see also trace
	clients   *set // the clients that are masqueraded towards a container
}

func (p *PortMap) layOut() {
	pre := p.hook("prerouting", nftables.ChainTypeNAT, nftables.ChainHookPrerouting, nftables.ChainPriorityRef(afterOthers))
	out := p.hook("output", nftables.ChainTypeNAT, nftables.ChainHookOutput, nftables.ChainPriorityRef(afterOthers))
	post := p.hook("postrouting", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, nftables.ChainPriorityNATSource)
	input := p.hook("input", nftables.ChainTypeFilter, nftables.ChainHookInput, nftables.ChainPriorityFilter)
	hostPorts := &chain{Chain: &nftables.Chain{Table: p.Table, Name: "hostports"}}
	p.chains = append(p.chains, hostPorts)

	// The kernel drops packets to 127.0.0.1 from outside, until route_localnet is enabled. It always drops answers to ::1.
	const comment = "loopback addresses are for the node alone"
	ipv4, ipv6 := families()[0], families()[1]
	fromOutside := append(ipv4.to("127.0.0.0/8"), &expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1},
		&expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: append([]byte("lo"), make([]byte, 14)...)})
	pre.rule(comment, fromOutside, nil, decide(expr.VerdictReturn))
	input.rule(comment, fromOutside, slices.Concat(first(), translated(expr.CmpOpEq)), decide(expr.VerdictDrop))
	out.rule(comment, ipv6.to("::1/128"), nil, decide(expr.VerdictReturn))

	toNode := []expr.Any{&expr.Fib{Register: 1, FlagDADDR: true, ResultADDRTYPE: true}, equal(binary.NativeEndian.AppendUint32(nil, unix.RTN_LOCAL)...)}
	for _, c := range []*chain{pre, out} {
		c.rule("packets to the node", toNode, nil, &expr.Verdict{Kind: expr.VerdictJump, Chain: hostPorts.Name})
	}
	for i, f := range families() {
		p.layOutFamily(f, &p.families[i], hostPorts, post)
	}
}

func (p *PortMap) layOutFamily(f family, sets *portSets, hostPorts, post *chain) {
	protocol := field{4, func(register uint32) expr.Any { return &expr.Meta{Key: expr.MetaKeyL4PROTO, Register: register} }}
	port := field{4, func(register uint32) expr.Any {
		return &expr.Payload{DestRegister: register, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2}
	}}
	first := field{4, func(register uint32) expr.Any { return &expr.Ct{Key: expr.CtKeyPROTODST, Register: register} }}
	service := []nftables.SetDatatype{nftables.TypeInetProto, nftables.TypeInetService}

	one, two := []nftables.SetDatatype{f.address}, []nftables.SetDatatype{f.address, f.address}
	sets.ports = p.set("ports"+f.name, "ports"+f.name, false, service...)
	sets.addresses = p.set("addresses"+f.name, "ports"+f.name, false, slices.Concat(one, service)...)
	sets.ranges = p.set("ranges"+f.name, "ports"+f.name, true, slices.Concat(two, service)...)
	sets.mapped = p.set("mapped"+f.name, "mapped"+f.name, false, slices.Concat(one, service)...)
	sets.clients = p.set("clients"+f.name, "clients"+f.name, true, two...)
	for _, s := range []*set{sets.ports, sets.addresses, sets.ranges} {
		s.claims = p.set("claims_"+s.Name, "claims_"+s.Name, s.Interval, append(nftables.ConcatSetTypeElements(s.KeyType), nftables.TypeMark)...)
		for _, m := range []*set{s, s.claims} {
			m.IsMap, m.DataType = true, nftables.MustConcatSetType(f.address, nftables.TypeInetService)
		}
	}

	translate := &expr.NAT{
		Type: expr.NATTypeDestNAT, Family: uint32(f.proto), RegAddrMin: unix.NFT_REG32_00, RegProtoMin: unix.NFT_REG32_00 + f.address.Bytes/4,
	}
	hostPorts.rule("one address", f.only(), in(sets.addresses.Set, f.dest, protocol, port), translate)
	hostPorts.rule("all addresses", f.only(), in(sets.ports.Set, protocol, port), translate)
	hostPorts.rule("some", f.only(), in(sets.ranges.Set, f.source, f.dest, protocol, port), translate)
	post.rule("answers have to come through the node", append(f.only(), translated(expr.CmpOpNeq)...),
		append(in(sets.clients.Set, f.source, f.dest), in(sets.mapped.Set, f.dest, protocol, first)...), &expr.Masq{})
}

// translated compares the status bit for a changed destination of the connection with "no".
func translated(op expr.CmpOp) []expr.Any {
	const dstNAT = 1 << 5 // IPS_DST_NAT of linux/netfilter/nf_conntrack_common.h
	return []expr.Any{
		&expr.Ct{Key: expr.CtKeySTATUS, Register: 1},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 4, Mask: binary.NativeEndian.AppendUint32(nil, dstNAT), Xor: make([]byte, 4)},
		&expr.Cmp{Op: op, Register: 1, Data: make([]byte, 4)},
	}
}

// first matches packets that are not answers.
func first() []expr.Any { return []expr.Any{&expr.Ct{Key: expr.CtKeyDIRECTION, Register: 1}, equal(0)} }

func (p *PortMap) elements(o Owner, targets []Target) []element {
	var all []element
	for _, t := range targets {
		sets, addr := p.families[familyOf(t.Addr)], t.Addr.AsSlice()
		add := func(s *set, key, end, data []byte) {
			all = append(all, element{set: s, Member: nft.Member{Key: key, End: end, Data: data, Comment: o.comment()}})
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
					s, key, end := sets.place(from, at)
					add(s, append(key, service...), append(end, service...), to)
				}
			}
		}
	}
	return all
}

// place returns the set for a mapping, and the first part of its key.
func (p portSets) place(from, at Range) (s *set, key, end []byte) {
	switch {
	case from.all() && at.all():
		return p.ports, nil, nil
	case from.all() && at.First == at.Last:
		return p.addresses, at.First.AsSlice(), at.First.AsSlice()
	}
	return p.ranges, slices.Concat(from.First.AsSlice(), at.First.AsSlice()), slices.Concat(from.Last.AsSlice(), at.Last.AsSlice())
}
