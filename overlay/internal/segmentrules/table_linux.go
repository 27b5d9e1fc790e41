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

// approved is the priority that prerouting gives to the datagrams of nodes, so that input can tell them from those that
// NAT has led to the port. Unlike the mark, no other program uses that field of an arriving packet, and a pod's link
// clears it. All networks use this value, because they can share a port.
const approved = 0x5e605e60

// A table is the layout of one of the tables.
type table struct {
	*ruleset.Table
	group, port []byte
	own         []netip.Addr
}

// newTable describes the table of the connection's family. It does not create it.
func newTable(conn *nft.Conn, c Config, own []netip.Addr) *table {
	t := &table{
		Table: ruleset.New(conn), own: own,
		group: binary.NativeEndian.AppendUint32(nil, segment.Of(c.Network).Group()),
		port:  binary.BigEndian.AppendUint16(nil, uint16(c.Port)),
	}

	switch family(conn.Family) {
	case inet:
		t.Sets = sets()
		t.prerouting()
		t.input()
		t.forward()
		t.output()

	case bridge:
		// This hook sees all that a bridge passes up, but knows only the port. A foreign port gets its group a moment
		// after it has joined, so the other tables also close the bridge itself.
		input := t.Chain("input", nft.Filter(nft.Input, beforeDefragmentation))
		input.Rule(dropFromSegments, t.fromSegment(), nft.Drop())

		// If a rule of the host rejected a bridged frame, the ICMP error would carry it through the node's routes. The inet
		// table comes too late to prevent that, because br_netfilter restores the type of an ordinary frame.
		prerouting := t.Chain("prerouting", nft.Filter(nft.Prerouting, beforeDefragmentation))
		prerouting.Rule("do not answer segments", t.fromSegment(), unanswerable())

	case arp:
		t.Chain("input", nft.Filter(arpInput, ruleset.PriorityFilter)).Rule(dropFromSegments, t.fromSegment(), nft.Drop())
		t.Chain("output", nft.Filter(arpOutput, ruleset.PriorityFilter)).Rule(dropToSegments, t.toSegment(), nft.Drop())
	}
	return t
}

// prerouting keeps conntrack and NAT from the segments' frames, which br_netfilter shows to the IP hooks, and from the
// datagrams of nodes.
func (t *table) prerouting() {
	c := t.Chain("prerouting", nft.Filter(nft.Prerouting, beforeDefragmentation))
	c.Rule("do not track or route segments", t.fromSegment(), nft.NoTrack(), unanswerable(), nft.Accept())

	c = t.forPort(c)
	checkLink, approve := t.Chain("check_link", nft.Hook{}), t.Chain("approve", nft.Hook{})
	for _, own := range t.own {
		f := ruleset.Families()[ruleset.FamilyOf(own)]
		c.Rule("check datagrams of nodes", f.Only(), isUDP(), nft.Is(f.Dest, own.AsSlice()...),
			nft.In(nodesSet+f.Name, f.Source), nft.Goto(checkLink.Name))
	}

	// A pod can forge a node's address, but not the link. Routing between nodes may be asymmetric, so the links that
	// never lead to pods pass too. Hardware has no kind, and so matches no condition on it.
	checkLink.Rule("the route to the node", nft.IsNot(nft.ReverseLink, 0, 0, 0, 0), nft.Goto(approve.Name))
	var virtual nft.Expr
	for _, kind := range []string{"bond", "team", "vlan"} {
		virtual = append(virtual, nft.IsNot(nft.InLinkKind, nft.LinkName(kind)...)...)
	}
	checkLink.Rule("leave links that may lead to pods unapproved", virtual, nft.Accept())
	checkLink.Rule("other uplinks", nft.Goto(approve.Name))

	// Only a first fragment has the port. If it were untracked, it would miss the others in conntrack's reassembly.
	ipv4, ipv6 := ruleset.Families()[0].Only(), ruleset.Families()[1].Only()
	approve.Rule("approve", nft.Assign(nft.Priority, binary.NativeEndian.AppendUint32(nil, approved)...))
	approve.Rule("IPv4 fragments", ipv4, nft.BitsAreNot(nft.Fragment4, []byte{0x3f, 0xff}, []byte{0, 0}), nft.Accept())
	approve.Rule("IPv6 fragments", ipv6, nft.IsNot(nft.NextHeader, unix.IPPROTO_UDP), nft.Accept())
	approve.Rule("keep host ports and Services from datagrams of nodes", nft.NoTrack())
}

// input drops what comes from a segment, and all datagrams to the port that prerouting has not approved. It comes after
// NAT, so a reply for a masqueraded pod that uses the same port number doesn't get here.
func (t *table) input() {
	c := t.Chain("input", nft.Filter(nft.Input, afterIPVS))
	c.Rule(dropFromSegments, t.fromSegment(), nft.Drop())

	c = t.forPort(c)
	c.Rule("pass datagrams of nodes",
		nft.Is(nft.Priority, binary.NativeEndian.AppendUint32(nil, approved)...), nft.Accept())

	// These are separate rules, because the kernel abandons a rule if the set is full.
	for _, f := range ruleset.Families() {
		c.Rule("record the sender", f.Only(), isUDP(), nft.Remember(refusedSet+f.Name, f.Source))
	}
	c.Rule(dropSenders, isUDP(), nft.Drop())
}

// forward drops what the node would route into a segment, or to the port of another node. That node could not tell a
// masqueraded pod from this one. Replies get no exception, because a pod can choose what they carry.
func (t *table) forward() {
	c := t.Chain("forward", nft.Filter(nft.Forward, ruleset.PriorityRaw))
	c.Rule(dropToSegments, t.toSegment(), nft.IsNot(nft.InGroup, t.group...), nft.Drop())

	// The frames within a segment of any network reach no node, whatever their addresses are.
	c = t.forPort(c)
	for _, f := range ruleset.Families() {
		toNode := nft.In(nodesSet+f.Name, f.Dest)
		c.Rule(dropSenders, f.Only(), isUDP(), toNode, ruleset.OfNoSegment(nft.OutGroup), nft.Drop())
	}
}

// output drops what the node sends into a segment. It keeps the tenants' flows out of conntrack, where each source port
// of the tunnel would take an entry. IPVS passes the packets of pods to this hook instead of forward.
func (t *table) output() {
	c := t.Chain("output", nft.Filter(nft.Output, beforeDefragmentation))
	c.Rule(dropToSegments, t.toSegment(), nft.Drop())

	c = t.forPort(c)
	for _, own := range t.own {
		f := ruleset.Families()[ruleset.FamilyOf(own)]
		c.Rule("do not track this node's datagrams", f.Only(), isUDP(), nft.Is(f.Source, own.AsSlice()...),
			nft.In(nodesSet+f.Name, f.Dest), nft.NoTrack(), nft.Accept())
	}
	for _, f := range ruleset.Families() {
		c.Rule(dropSenders, f.Only(), isUDP(), nft.In(nodesSet+f.Name, f.Dest), nft.Drop())
	}
}

func (t *table) fromSegment() nft.Expr { return nft.Is(nft.InGroup, t.group...) }

func (t *table) toSegment() nft.Expr { return nft.Is(nft.OutGroup, t.group...) }

// forPort ends a base chain, and returns the chain that gets its packets to the port, of any protocol. The primary
// network's packets thus fail two short tests and need no verdict. The kernel compares a port without a function call.
func (t *table) forPort(base ruleset.Chain) ruleset.Chain {
	c := t.Chain(base.Name+"_port", nft.Hook{})
	base.Rule("check packets to the port", nft.Is(nft.Port, t.port...), nft.Goto(c.Name))
	return c
}

func isUDP() nft.Expr { return nft.Is(nft.Protocol, unix.IPPROTO_UDP) }

// unanswerable makes a packet look like a multicast frame, which IP neither routes nor answers with an error. A bridge
// forwards by the MAC address alone, and the next link resets the type.
func unanswerable() nft.Expr { return nft.Assign(nft.PacketType, unix.PACKET_MULTICAST) }
