package firewall

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// An Admission describes the packets that [Firewall.Admit] accepts. Without PodCIDRs or Bridges there are
// none.
type Admission struct {
	PodCIDRs []netip.Prefix // These are the Pod CIDRs of this node.
	Tunnel   string         // It names the tunnel's device, and may be empty.
	PodLinks []string       // As in iptables, a final "+" makes a name a prefix.

	Uplinks   []string     // External hosts may arrive on these links. A shared bridge is in PodLinks too.
	Addresses []netip.Addr // External hosts may reach host ports at these addresses of the host.

	Senders *Senders

	// Bridges is a pattern like those in PodLinks. If it is set, the only rules are those that accept what enters and
	// leaves by these links, in both families.
	Bridges string
}

func (a Admission) equal(o Admission) bool {
	return a.Tunnel == o.Tunnel && a.Senders == o.Senders && a.Bridges == o.Bridges &&
		slices.Equal(a.PodCIDRs, o.PodCIDRs) && slices.Equal(a.PodLinks, o.PodLinks) &&
		slices.Equal(a.Uplinks, o.Uplinks) && slices.Equal(a.Addresses, o.Addresses)
}

// Senders returns the addresses of other nodes and their pods, as after [nft.Merge]: those that may use all DNAT, such
// as host ports, and those that may reach pods without the tunnel. Only a closed host needs them. Admissions with
// different pointers differ.
type Senders func() (toPorts, toPods []nft.Range)

// An AdmitCache is the [Cache] of [Firewall.Admits] and [Firewall.Admit].
type AdmitCache struct {
	Cache
	Opened []Opening // as of the last call

	// Conn may be set by a caller that polls. While the ruleset is unchanged, Admits then opens no socket of its own.
	Conn *nft.Conn

	// Untouched is true if the last call found our rules as they were when they were last right. If they must change
	// nevertheless, that is because the host's own rules or the nodes have.
	Untouched bool
	// Revision counts the changes of the rules that are needed.
	Revision int

	wanted, placed []string // the sorted comments of the rules that are needed, and of those that were last right

	admission Admission
	admitted  bool
	inputs    [2]inputCache // by family
}

// An Opening is a chain that has or needs the rules of [Firewall.Admit].
type Opening struct {
	Chain string

	// Closed has the families in which the host refuses incoming connections by default, so that external hosts get only
	// as far as its input chains let them.
	Closed []ClosedHost
}

// A ClosedHost describes what the input chains of one family mean for pods.
type ClosedHost struct {
	Input, Forward Chain        // The first closes the host, and the second gets our rules.
	PodCIDR        netip.Prefix // It is the node's first one in the family.

	// Ports has the host ports that the input chains close, and that the host's forward rules do not decide.
	Ports []HostPort

	// Undecided has the ports that would be open without the rules that cannot be decoded, whether or not they are mapped.
	// UndecidedBy describes a chain that leads to such a rule.
	Undecided   []PortRange
	UndecidedBy string

	Unread      []List // These lists do not apply to pods, or only in part.
	OmittedBans int    // So many ranges of banned sources have not got a rule.
}

// A Chain is a base chain of the host.
type Chain struct {
	Tool        Tool
	Table, Name string // As in a command of nft(8), the table begins with its family.
}

// A Tool is a program with which people change their firewall.
type Tool int

// These are the tools.
const (
	NFT Tool = iota
	IPTables
	IPTablesLegacy
	UFW
	Firewalld
)

// A HostPort is a port of the host that our plugins forward to a pod.
type HostPort struct {
	Protocol      string // such as "tcp"
	Port, PodPort uint16
	PodCIDR       netip.Prefix // It has the pod's IP.
	Undecided     bool         // A rule that cannot be decoded closes it.
}

// A PortRange includes both ends.
type PortRange struct {
	Protocol    string
	First, Last uint16
}

// A List is a list of clients that a rule refers to.
type List struct {
	Kind  ListKind
	Name  string
	Table string // Only an NFTSet has one, which begins with its family.

	Seconds uint32 // A RecentList counts only the clients of so many seconds, or all if this is 0.
	Allows  bool   // The rule favors the listed clients.
}

// A ListKind is the place of a [List] in the kernel, in the words for a message.
type ListKind string

// These are the kinds of lists.
const (
	IPSet      ListKind = "ipset"
	RecentList ListKind = "recent list"
	NFTSet     ListKind = "nftables set"
)

// String returns the list as in "ipset banned".
func (l List) String() string {
	if l.Table == "" {
		return fmt.Sprint(l.Kind, " ", l.Name)
	}
	return fmt.Sprint(l.Kind, " ", l.Table, " ", l.Name)
}

// InternetAddress returns an address that stands for external hosts, and for the destinations of the default route.
// It is not in a documentation range, because firewalls often drop those. Nothing is sent to it.
func InternetAddress(ipv4 bool) netip.Addr {
	if ipv4 {
		return netip.AddrFrom4([4]byte{23, 45, 67, 89})
	}
	return netip.AddrFrom16([16]byte{0x26, 0, 0x14, 0, 15: 0x89})
}
