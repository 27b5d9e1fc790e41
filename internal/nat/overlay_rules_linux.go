package nat

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nft"
)

const dropStrangers = "drop tunnel packets of unknown nodes"

// layOut adds the chains. Earlier releases rewrite only these chains, so another chain at a hook would stay in force after a rollback.
func (o *Overlay) layOut() {
	filter := func(name string, hook *nftables.ChainHook, priority *nftables.ChainPriority) *chain {
		return o.table.hook(name, nftables.ChainTypeFilter, hook, priority)
	}
	arriving := filter("prerouting", nftables.ChainHookPrerouting, nftables.ChainPriorityRaw)
	leaving := filter("output", nftables.ChainHookOutput, nftables.ChainPriorityRaw)
	local := filter("input", nftables.ChainHookInput, nftables.ChainPriorityFilter)
	forward := filter("forward", nftables.ChainHookForward, nftables.ChainPriorityFilter)
	post := o.table.hook("postrouting", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, nftables.ChainPriorityNATSource)

	// These chains receive the packets to any of the tunnels.
	toNode, through := o.table.hook("tunnel_input", "", nil, nil), o.table.hook("tunnel_forward", "", nil, nil)

	if o.config.Tunnel != (Tunnel{}) {
		o.skipTracking(arriving, leaving)
		o.learnUplinks(arriving)
		o.selectTunnels(local, toNode)
		o.selectTunnels(forward, through)
		o.selectPeerPorts(forward, through)
		o.excludePods(toNode, through)
		if !o.config.AdmitAll {
			o.excludeStrangers(toNode)
		}
	}
	if !o.config.KeepSources {
		o.masquerade(post)
	}
}

func (o *Overlay) tunnels() []Tunnel { return append([]Tunnel{o.config.Tunnel}, o.config.Others...) }

func (t Tunnel) comment(what string) string {
	if t.VNI == 0 {
		return fmt.Sprintf("%s, port %d", what, t.Port)
	}
	return fmt.Sprintf("%s, port %d, VNI %d", what, t.Port, t.VNI)
}

// skipTracking exempts the packets between this node and the other nodes, but not packets that the host forwards.
func (o *Overlay) skipTracking(arriving, leaving *chain) {
	own := o.config.Address
	for _, t := range o.tunnels() {
		comment := t.comment("do not track tunnel packets")
		for i, f := range families() {
			nodes := o.groups[Nodes][i]
			if !o.config.TrackArriving && own.IsValid() && familyOf(own) == i {
				toNode := append(o.member(f, nodes, f.source), f.dest.load(1), equal(own.AsSlice()...))
				arriving.rule(comment, t.packets(), toNode, &expr.Notrack{})
			}
			if !o.config.TrackLeaving {
				leaving.rule(comment, t.packets(), o.member(f, nodes, f.dest), &expr.Notrack{})
			}
		}
	}
}

// learnUplinks records a link that is not in the set of uplinks if it delivers a datagram of a node, and the route to
// that node leads through it. A pod cannot cause that. Before Linux 5.19 only this hook can look up the route.
func (o *Overlay) learnUplinks(arriving *chain) {
	ports := slices.Clone(o.config.PeerPorts)
	for _, t := range o.tunnels() {
		ports = append(ports, t.Port)
	}
	slices.Sort(ports)
	i := familyOf(o.config.Address)
	f := families()[i]
	for _, port := range slices.Compact(ports) {
		t := Tunnel{Port: port}
		ofNode := slices.Concat(not(in(o.uplinks.Set, inputLink())), o.member(f, o.groups[Nodes][i], f.source))
		arriving.rule(t.comment("learn new uplinks"), t.toPort(), ofNode,
			&expr.Fib{Register: 1, FlagSADDR: true, FlagIIF: true, ResultOIF: true},
			&expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: make([]byte, 4)},
			inputLink().load(1),
			&expr.Dynset{SrcRegKey: 1, SetName: o.learned.Name, Operation: unix.NFT_DYNSET_OP_UPDATE})
	}
}

func inputLink() field {
	return field{unix.IFNAMSIZ, func(register uint32) expr.Any {
		return &expr.Meta{Key: expr.MetaKeyIIFNAME, Register: register}
	}}
}

// selectPeerPorts passes on only the datagrams to nodes. Otherwise a node that advertises port 53 would block DNS.
func (o *Overlay) selectPeerPorts(from, to *chain) {
	check := &expr.Verdict{Kind: expr.VerdictGoto, Chain: to.Name}
	for _, port := range o.config.PeerPorts {
		t := Tunnel{Port: port}
		for i, f := range families() {
			from.rule(t.comment("check packets to nodes"), t.toPort(), o.member(f, o.groups[Nodes][i], f.dest), check)
		}
	}
}

// selectTunnels passes the packets of the tunnels to another chain. Without connection tracking, fragments are not joined before
// the hooks, so it also passes on a first fragment that ends before the VNI.
func (o *Overlay) selectTunnels(from, to *chain) {
	check := &expr.Verdict{Kind: expr.VerdictGoto, Chain: to.Name}
	for _, t := range o.tunnels() {
		from.rule(t.comment("check tunnel packets"), t.packets(), nil, check)
	}
	var ports []int
	for _, t := range o.tunnels() {
		if t.VNI != 0 && !slices.Contains(ports, t.Port) {
			ports = append(ports, t.Port)
			from.rule("pass other packets to the port", t.withVNI(expr.CmpOpNeq), nil, decide(expr.VerdictAccept))
			from.rule("check fragments that hide the VNI", t.longEnough(), nil, check)
		}
	}
}

// excludePods drops the packets of pods to this node, and through it to any destination but pods. Every link that
// is not an uplink counts as the link of a pod, so the rules do not change for a new pod.
func (o *Overlay) excludePods(toNode, through *chain) {
	drop := []expr.Any{&expr.Counter{}, decide(expr.VerdictDrop)}
	for i, f := range families() {
		for _, to := range o.pods(i, f.dest) {
			through.rule("pass packets to "+to.comment, f.only(), to.exprs, decide(expr.VerdictReturn))
		}
	}
	for _, c := range []*chain{toNode, through} {
		for _, link := range o.config.Inside {
			c.rule("drop tunnel packets from "+link, onLink(expr.MetaKeyIIFNAME, link), nil, drop...)
		}
		unknown := slices.Concat(not(in(o.uplinks.Set, inputLink())), not(in(o.learned, inputLink())))
		c.rule("drop tunnel packets from links that are not uplinks", unknown, nil, drop...)
		for i, f := range families() {
			for _, of := range o.pods(i, f.source) {
				c.rule("drop tunnel packets of "+of.comment, f.only(), of.exprs, drop...)
			}
		}
	}
	// The node of a pod passes these as packets to pods, and on a direct path they arrive on an uplink.
	for i, f := range families() {
		only := f.only()
		if own := o.config.Address; own.IsValid() && familyOf(own) == i { // saves the look-ups for real packets
			only = append(only, f.dest.load(1), &expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: own.AsSlice()})
		}
		for _, to := range o.pods(i, f.dest) {
			toNode.rule("drop tunnel packets to the gateway of "+to.comment, only, to.exprs, drop...)
		}
	}
}

// excludeStrangers records the source in a rule of its own, because a rule ends if the set is full.
func (o *Overlay) excludeStrangers(toNode *chain) {
	for i, f := range families() {
		stranger := o.stranger(f, o.groups[Nodes][i], f.source)
		record := &expr.Dynset{SrcRegKey: 1, SetName: o.strangers[i].Name, Operation: unix.NFT_DYNSET_OP_UPDATE}
		toNode.rule("record unknown nodes", stranger, nil, f.source.load(1), record)
		toNode.rule(dropStrangers, stranger, nil, &expr.Counter{}, decide(expr.VerdictDrop))
	}
}

func (o *Overlay) masquerade(post *chain) {
	for i, f := range families() {
		for _, to := range o.pods(i, f.dest) {
			post.rule("keep the source of packets to "+to.comment, f.only(), to.exprs, decide(expr.VerdictReturn))
		}
		exempt := o.groups[Exempt][i]
		post.rule("keep the source of packets to set "+exempt.Name, o.member(f, exempt, f.dest), nil, decide(expr.VerdictReturn))
		o.followRoutes(post, i)
		for _, of := range o.pods(i, f.source) {
			post.masquerade(f, of.exprs)
		}
	}
}

// followRoutes adds the rules for the Sources of a family. Masquerading ignores the source address of a route.
func (o *Overlay) followRoutes(post *chain, family int) {
	f := families()[family]
	routes := slices.DeleteFunc(slices.Clone(o.config.Sources), func(r SourceRoute) bool { return familyOf(r.To.Addr()) != family })
	if len(routes) == 0 {
		return
	}
	var others []expr.Any
	for _, of := range o.pods(family, f.source) {
		others = append(others, not(of.exprs)...)
	}
	post.rule("keep the source of packets that are not of pods", f.only(), others, decide(expr.VerdictReturn))
	for _, r := range routes {
		to := f.only()
		if r.To.Bits() > 0 {
			to = f.to(r.To.String())
		}
		post.rule("use the source of the route to "+r.To.String(), to, onLink(expr.MetaKeyOIFNAME, r.Link), f.translateSource(r.Source)...)
	}
}

func (f family) translateSource(to netip.Addr) []expr.Any {
	if !to.IsValid() {
		return []expr.Any{&expr.Masq{}}
	}
	return []expr.Any{&expr.Immediate{Register: 1, Data: to.AsSlice()}, &expr.NAT{Type: expr.NATTypeSourceNAT, Family: uint32(f.proto), RegAddrMin: 1}}
}

// pods returns conditions, of which one matches if the address belongs to a pod.
func (o *Overlay) pods(family int, address field) []rule {
	all := []rule{{"pods", in(o.groups[Pods][family].Set, address)}}
	if bits := o.config.BlockBits[family]; bits != 0 {
		all = append(all, rule{fmt.Sprintf("pods in blocks of /%d", bits), []expr.Any{
			address.load(1),
			&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: address.size, Mask: net.CIDRMask(bits, 8*int(address.size)), Xor: make([]byte, address.size)},
			&expr.Lookup{SourceRegister: 1, SetName: o.groups[Blocks][family].Name},
		}})
	}
	return all
}

// member matches packets whose address is in a set; stranger matches the other packets of the family.
func (o *Overlay) member(f family, s *set, address field) []expr.Any {
	return append(f.only(), in(s.Set, address)...)
}

func (o *Overlay) stranger(f family, s *set, address field) []expr.Any {
	return not(o.member(f, s, address))
}

// not inverts the look-up at the end of a condition.
func not(exprs []expr.Any) []expr.Any {
	exprs[len(exprs)-1].(*expr.Lookup).Invert = true
	return exprs
}

// onLink matches packets by the name of their input or output interface.
func onLink(which expr.MetaKey, link string) []expr.Any {
	name := make([]byte, unix.IFNAMSIZ)
	copy(name, link)
	return []expr.Any{&expr.Meta{Key: which, Register: 1}, equal(name...)}
}

// toPort matches packets to the port of the tunnel.
func (t Tunnel) toPort() []expr.Any {
	return []expr.Any{
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}, equal(unix.IPPROTO_UDP),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2}, equal(binary.BigEndian.AppendUint16(nil, uint16(t.Port))...),
	}
}

// packets matches packets of the tunnel. Other networks may use the port of a VXLAN network.
func (t Tunnel) packets() []expr.Any {
	if t.VNI == 0 {
		return t.toPort()
	}
	return t.withVNI(expr.CmpOpEq)
}

// withVNI compares the VNI of packets to the port. It never matches a packet that ends before the VNI.
func (t Tunnel) withVNI(op expr.CmpOp) []expr.Any {
	vni := binary.BigEndian.AppendUint32(nil, uint32(t.VNI))[1:]
	return append(t.toPort(),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 12, Len: 3}, &expr.Cmp{Op: op, Register: 1, Data: vni})
}

// longEnough matches datagrams to the port that have room for a header of VXLAN.
func (t Tunnel) longEnough() []expr.Any {
	return append(t.toPort(),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 4, Len: 2}, &expr.Cmp{Op: expr.CmpOpGte, Register: 1, Data: []byte{0, 16}})
}

// Drops reads the counters. A missing table has not dropped packets.
func (o *Overlay) Drops() (d OverlayDrops, err error) {
	rules, err := o.table.reader.Rules("")
	if err != nil {
		return d, err
	}
	for _, r := range rules {
		if r.Comment == dropStrangers {
			d.OfStrangers += r.Packets()
		} else {
			d.OfPods += r.Packets()
		}
	}
	for _, s := range o.strangers {
		members, err := o.table.reader.Members(s.Name)
		if err != nil {
			return d, err
		}
		for _, r := range ranges(members, false) {
			d.Strangers = append(d.Strangers, r.First)
		}
	}
	return d, nil
}

// HasHostPorts reports whether a plugin has mapped ports with nftables or iptables-nft in the namespace of the calling thread.
func HasHostPorts() bool {
	own, err := nft.ReadTable(nil, unix.NFPROTO_INET, PortsTable)
	if err != nil {
		return false
	}
	defer own.Close()
	found, _ := own.Exists()
	for _, f := range families() {
		table, _ := own.Beside(f.proto, "cni_hostport").Exists()
		chain, _ := own.Beside(f.proto, "nat").HasChain(referencePortsChain)
		found = found || table || chain
	}
	return found
}
