package segmentrules

import (
	"encoding/binary"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
	"github.com/cnikit/cnikit/internal/segment"
)

// These are the comments of the rules that drop packets.
const (
	dropFromSegments = "keep segments from the node"
	dropToSegments   = "keep the node from segments"
	dropSenders      = "drop datagrams that no node has sent"
)

// These are the priorities of the chains.
const (
	// beforeDefragmentation precedes conntrack's reassembly at -400, which would mix the fragments of tenants that have
	// equal addresses. It leaves untracked packets alone.
	beforeDefragmentation = -450
	// afterIPVS sees the backend that IPVS has picked in the input hook, which happens at 99.
	afterIPVS = ruleset.PrioritySNAT + 1
)

// The arp family numbers its hooks in its own way.
const arpInput, arpOutput = 0, 1

// approval returns the priority that prerouting gives to the datagrams of nodes, so that input can tell them from those
// that NAT has led to the port. Unlike the mark, no other program uses that field of an arriving packet, and a pod's
// link clears it. All networks use this value, because they can share a port.
func approval() []byte { return binary.NativeEndian.AppendUint32(nil, 0x5e605e60) }

// A table is the layout of one of the tables.
type table struct {
	*ruleset.Table
	group, port []byte

	// Only the ip and ip6 tables have these fields.
	ip         ruleset.Family
	own        []netip.Addr
	udp, whole nft.Expr // They match UDP, and a datagram that is no fragment.
}

// newTable describes the table of the connection's family. It does not create it.
func newTable(conn *nft.Conn, c Config, own []netip.Addr) *table {
	t := &table{
		Table: ruleset.New(conn),
		group: binary.NativeEndian.AppendUint32(nil, segment.Of(c.Network).Group()),
		port:  binary.BigEndian.AppendUint16(nil, uint16(c.Port)),
	}

	switch family(conn.Family) {
	case ip:
		t.udp = nft.Is(nft.Protocol4, unix.IPPROTO_UDP)
		t.whole = nft.BitsAre(nft.Fragment4, []byte{0x3f, 0xff}, []byte{0, 0})
		t.addIPChains(own)

	case ip6:
		t.udp = nft.Is(nft.Protocol, unix.IPPROTO_UDP)
		t.whole = nft.Is(nft.NextHeader, unix.IPPROTO_UDP)
		t.addIPChains(own)

	case bridge:
		// This hook sees all that a bridge passes up, but knows only the port. A foreign port gets its group a moment
		// after it has joined, so the other tables also close the bridge itself.
		input := t.Chain("input", nft.Filter(nft.Input, beforeDefragmentation))
		input.Rule(dropFromSegments, t.fromSegment(), nft.Drop())

		// If a rule of the host rejected a bridged frame, the ICMP error would carry it through the node's routes. The IP
		// hooks come too late to prevent that, because br_netfilter restores the type of an ordinary frame.
		prerouting := t.Chain("prerouting", nft.Filter(nft.Prerouting, beforeDefragmentation))
		prerouting.Rule("do not answer segments", t.fromSegment(), unanswerable())

	case arp:
		t.Chain("input", nft.Filter(arpInput, ruleset.PriorityFilter)).Rule(dropFromSegments, t.fromSegment(), nft.Drop())
		t.Chain("output", nft.Filter(arpOutput, ruleset.PriorityFilter)).Rule(dropToSegments, t.toSegment(), nft.Drop())
	}
	return t
}

// addIPChains adds the sets and chains of the ip or ip6 table.
func (t *table) addIPChains(own []netip.Addr) {
	f := family(t.Conn.Family)
	t.ip, t.own = f.header(), f.only(own)
	t.Sets = sets(f)

	t.prerouting()
	t.input()
	t.forward()
	t.output()
}

// prerouting keeps conntrack and NAT from the segments' frames, which br_netfilter shows to the IP hooks, and from the
// datagrams of nodes.
func (t *table) prerouting() {
	c := t.Chain("prerouting", nft.Filter(nft.Prerouting, beforeDefragmentation))
	c.Rule("do not track or route segments", t.fromSegment(), nft.NoTrack(), unanswerable(), nft.Accept())

	// A pod can forge a node's address, but not the link. Routing between nodes may be asymmetric, so the links that
	// never lead to pods pass too. Hardware has no kind, and so matches no condition on it.
	wrongLink := nft.Is(nft.ReverseLink, 0, 0, 0, 0)
	for _, kind := range []string{"bond", "team", "vlan"} {
		wrongLink = append(wrongLink, nft.IsNot(nft.InLinkKind, nft.LinkName(kind)...)...)
	}

	c = t.forPort(c, nil)
	c.Rule("skip other destinations", t.notOwn(t.ip.Dest), nft.Accept())
	c.Rule("skip other senders", nft.NotIn(nodesSet, t.ip.Source), nft.Accept())
	c.Rule("skip links that may lead to pods", wrongLink, nft.Accept())
	c.Rule("approve datagrams of nodes", nft.Assign(nft.Priority, approval()...))

	// Only a first fragment has the port. If it were untracked, it would miss the others in conntrack's reassembly.
	c.Rule("keep host ports and Services from them", t.whole, nft.NoTrack())
}

// input drops what comes from a segment, and all datagrams to the port that prerouting has not approved. It comes after
// NAT, so a reply for a masqueraded pod that uses the same port number doesn't get here.
func (t *table) input() {
	c := t.Chain("input", nft.Filter(nft.Input, afterIPVS))
	c.Rule(dropFromSegments, t.fromSegment(), nft.Drop())

	// These are separate rules, because the kernel abandons a rule if the set is full.
	c = t.forPort(c, nft.IsNot(nft.Priority, approval()...))
	c.Rule("record the sender", nft.Remember(refusedSet, t.ip.Source))
	c.Rule(dropSenders, nft.Drop())
}

// forward drops what the node would route into a segment, or to the port of another node. That node could not tell a
// masqueraded pod from this one. Replies get no exception, because a pod can choose what they carry.
func (t *table) forward() {
	c := t.Chain("forward", nft.Filter(nft.Forward, ruleset.PriorityRaw))
	c.Rule(dropToSegments, t.toSegment(), nft.IsNot(nft.InGroup, t.group...), nft.Drop())

	// The frames within a segment of any network reach no node, whatever their addresses are.
	c = t.forPort(c, nil)
	c.Rule(dropSenders, nft.In(nodesSet, t.ip.Dest), ruleset.OfNoSegment(nft.OutGroup), nft.Drop())
}

// output drops what the node sends into a segment. It keeps the tenants' flows out of conntrack, where each source port
// of the tunnel would take an entry. IPVS passes the packets of pods to this hook instead of forward.
func (t *table) output() {
	c := t.Chain("output", nft.Filter(nft.Output, beforeDefragmentation))
	c.Rule(dropToSegments, t.toSegment(), nft.Drop())

	c = t.forPort(c, nft.In(nodesSet, t.ip.Dest))
	c.Rule(dropSenders, t.notOwn(t.ip.Source), nft.Drop())
	c.Rule("do not track this node's datagrams", nft.NoTrack())
}

func (t *table) fromSegment() nft.Expr { return nft.Is(nft.InGroup, t.group...) }

func (t *table) toSegment() nft.Expr { return nft.Is(nft.OutGroup, t.group...) }

// forPort ends a base chain, and returns the chain that gets its datagrams to the port, if they also meet a condition.
// The primary network's packets thus fail two short tests and need no verdict. The port comes first, because the kernel
// compares it without a function call.
func (t *table) forPort(base ruleset.Chain, condition nft.Expr) ruleset.Chain {
	c := t.Chain(base.Name+"_port", nft.Hook{})
	base.Rule("check datagrams to the port", nft.Is(nft.Port, t.port...), condition, t.udp, nft.Goto(c.Name))
	return c
}

// notOwn matches an address that is none of this node's.
func (t *table) notOwn(address nft.Field) (all nft.Expr) {
	for _, own := range t.own {
		all = append(all, nft.IsNot(address, own.AsSlice()...)...)
	}
	return all
}

// unanswerable makes a packet look like a multicast frame, which IP neither routes nor answers with an error. A bridge
// forwards by the MAC address alone, and the next link resets the type.
func unanswerable() nft.Expr { return nft.Assign(nft.PacketType, unix.PACKET_MULTICAST) }
