package filter

import (
	"fmt"
	"net/netip"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// A tunnelID selects the packets of a tunnel, as [overlay.Packets] does. The zero value means that the overlay does not
// have a tunnel.
type tunnelID struct{ Port, VNI, Protocol int }

// tableConfig configures the rules of a node in an overlay.
type tableConfig struct {
	network     string // in the name of the table
	tunnel      tunnelID
	others      []tunnelID // that some nodes use while port or VNI change
	peerPorts   []int      // of tunnels without a VNI on which only other nodes receive
	blockBits   [2]int     // prefix length of blockGroup, for IPv4 and IPv6; 0: the family has no blocks
	inside      []string   // interfaces that lead to pods
	keepSources bool       // do not masquerade
	admitAll    bool       // accept tunnel packets from any address
	noFIB       bool       // without nft_fib_inet, a new uplink passes tunnel packets only after [table.setUplinks]

	authenticated bool // tunnel verifies its senders, so pods may use its port
	secondPort    int  // of another authenticated tunnel; 0: none

	// podCIDRs has the Pod CIDRs of this node.
	podCIDRs []netip.Prefix

	// sealed means that the packets of other nodes' pods arrive only through an encrypted and authenticated device.
	sealed bool
	// podRanges has the pod ranges of the whole cluster. It is set only if sealed is true.
	podRanges []netip.Prefix

	keepsSomeSources bool // some unicast destinations are exempt from masquerading

	hasConntrack bool // the rules may read conntrack entries, which would otherwise turn it on

	address                 netip.Addr    // at which the node receives tunnel packets
	otherAddress            netip.Addr    // at which it receives them from some nodes; may be invalid
	anyAddress              bool          // nodes may send to any address of this host
	uplink                  string        // the member of the set of uplinks that has address; may be empty
	trackInput, trackOutput bool          // conntrack sees arriving and leaving tunnel packets
	sources                 []sourceRoute // the first one that matches a packet applies

	translatedTo []netip.Prefix // the node's Pod CIDRs, if non-pod sources are SNATed to their first addresses
	encrypted    bool           // the tunnel is encrypted, and its peers refuse non-pod sources

	// Connections from masqueradedNode, an IPv4 address of the node, take the address of device if they leave through
	// it. Their replies then return through the tunnel. It is optional, and always unset if translatedTo is set.
	masqueradedNode netip.Addr
	device          string
}

// A sourceRoute sets the source address of pod packets that leave the cluster through an interface.
type sourceRoute struct {
	Link   string
	To     netip.Prefix
	Source netip.Addr // invalid: an address of the interface
}

// These limit the set of unknown sources, which anybody can fill.
const (
	maxUnknownSources = 64
	unknownSourceTime = time.Minute
)

// These limit the set of links that the kernel has recognized as uplinks.
const (
	maxLearned  = 256
	learnedTime = time.Minute
)

const (
	tablePrefix = "cnikit_overlay_"
	familyInet  = 1 // NFPROTO_INET, which x/sys has only on Linux
)

// name returns the name of the nftables table, whose family is inet.
func (c tableConfig) name() string { return tablePrefix + c.network }

// shortName returns the table's name, shortened to fit into rule comments.
func (c tableConfig) shortName() string {
	return tablePrefix + ruleset.Short(c.network, ruleset.MaxNetwork)
}

// A group is a kind of addresses in an overlay. It has a set for each family.
type group string

// Blocks and nodes are single addresses, in hash tables: the kernel rebuilds a set of ranges with each change, which
// takes milliseconds for 10,000 members.
const (
	blockGroup  group = "blocks" // the first addresses of the Pod CIDRs of the usual length
	podGroup    group = "pods"   // the other Pod CIDRs
	nodeGroup   group = "peers"  // the other nodes, for the tunnel
	exemptGroup group = "exempt" // destinations besides pods that see pod IPs, without masquerading
)

func (g group) hasRanges() bool { return g == podGroup || g == exemptGroup }

// A member is a range of addresses of a group.
type member struct {
	group group
	nft.Range
}

func singleMember(g group, a netip.Addr) member { return member{g, nft.Range{First: a, Last: a}} }

// String returns the group and the range, such as "pods 10.1.2.0-10.1.2.255".
func (m member) String() string {
	if !m.group.hasRanges() {
		return fmt.Sprintf("%s %v", m.group, m.First)
	}
	return fmt.Sprintf("%s %v", m.group, m.Range)
}

func (m member) overlaps(o member) bool { return m.group == o.group && m.Overlaps(o.Range) }
