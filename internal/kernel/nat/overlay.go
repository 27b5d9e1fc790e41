package nat

import (
	"fmt"
	"net/netip"
	"time"
)

// A Tunnel is the UDP port and the VNI of a VXLAN network. With VNI 0 it has every datagram to the port. The zero value
// means that the overlay does not have a tunnel.
type Tunnel struct{ Port, VNI int }

// OverlayConfig configures the rules of a node in an overlay.
type OverlayConfig struct {
	Network     string // in the name of the table
	Tunnel      Tunnel
	Others      []Tunnel // that some nodes use while port or VNI change
	PeerPorts   []int    // of tunnels without a VNI on which only other nodes receive
	BlockBits   [2]int   // prefix length of [Blocks], for IPv4 and IPv6; 0: the family has no blocks
	Inside      []string // interfaces that lead to pods
	KeepSources bool     // do not masquerade
	AdmitAll    bool     // accept tunnel packets from any address
	NoFIB       bool     // without nft_fib_inet, a new uplink passes tunnel packets only after [Overlay.SetUplinks]

	Address                     netip.Addr    // at which the node receives tunnel packets
	Uplink                      string        // the member of the set of uplinks that has Address; may be empty
	TrackArriving, TrackLeaving bool          // tunnel packets
	Sources                     []SourceRoute // the first one that matches a packet applies

	// Connections from MasqueradedNode, an IPv4 address of the node, take the address of Device if they leave through
	// it. Their replies then return through the tunnel. It may be invalid.
	MasqueradedNode netip.Addr
	Device          string
}

// A SourceRoute sets the source address of the packets of pods that leave the cluster through an interface.
type SourceRoute struct {
	Link   string
	To     netip.Prefix
	Source netip.Addr // invalid: an address of the interface
}

// OverlayDrops counts the tunnel packets that the rules have dropped since they were written.
type OverlayDrops struct {
	OfStrangers, OfPods uint64
	Strangers           []netip.Addr // of the last minute
}

// These limit the set of strangers, which anybody can fill.
const (
	mostStrangers = 64
	strangerTime  = time.Minute
)

// These limit the set of the links that the kernel has recognised as uplinks.
const (
	mostLearned = 256
	learnedTime = time.Minute
)

// Mark returns the name of the table in a length that fits into comments.
func (c OverlayConfig) Mark() string { return "cnikit_overlay_" + short(c.Network, maxNetwork) }

// Table returns the name of the nftables table, whose family is inet.
func (c OverlayConfig) Table() string { return "cnikit_overlay_" + c.Network }

// Group is a kind of addresses in an overlay.
type Group string

// The groups. Blocks and Nodes have single addresses, in hash tables: the kernel rebuilds a set of ranges with each
// change, which takes milliseconds for 10,000 members.
const (
	Blocks Group = "blocks" // the first addresses of the Pod CIDRs of the usual length
	Pods   Group = "pods"   // the other Pod CIDRs
	Nodes  Group = "peers"  // the other nodes, for the tunnel
	Exempt Group = "exempt" // destinations besides pods that receive packets with the addresses of pods
)

func (g Group) hasRanges() bool { return g == Pods || g == Exempt }

// Member is a range of addresses of a group.
type Member struct {
	Group Group
	Range
}

// String returns the group and the range, such as "pods 10.1.2.0-10.1.2.255".
func (m Member) String() string {
	if !m.Group.hasRanges() {
		return fmt.Sprintf("%s %v", m.Group, m.First)
	}
	return fmt.Sprintf("%s %v-%v", m.Group, m.First, m.Last)
}

// Overlaps reports whether two members of a group share addresses.
func (m Member) Overlaps(o Member) bool {
	return m.Group == o.Group && m.First.Is4() == o.First.Is4() && m.First.Compare(o.Last) <= 0 &&
		o.First.Compare(m.Last) <= 0
}
