package firewall

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// An Admission describes the packets that [Firewall.Admit] accepts. Without PodCIDRs there are none.
type Admission struct {
	PodCIDRs []netip.Prefix // of this node
	Tunnel   string         // the device; may be empty
	PodLinks []string       // as in iptables, a final "+" makes a name a prefix

	Uplinks   []string     // the links on which strangers may arrive; a shared bridge is in PodLinks too
	Addresses []netip.Addr // of the host, at which strangers may reach host ports

	Senders *Senders
}

func (a Admission) equal(o Admission) bool {
	return a.Tunnel == o.Tunnel && a.Senders == o.Senders && slices.Equal(a.PodCIDRs, o.PodCIDRs) &&
		slices.Equal(a.PodLinks, o.PodLinks) && slices.Equal(a.Uplinks, o.Uplinks) && slices.Equal(a.Addresses, o.Addresses)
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

	wanted, placed []string // the sorted comments of the rules that are needed, and of those that were last right

	admission Admission
	admitted  bool
	surveys   [2]survey // by family
}

// An Opening is a chain that has or needs the rules of [Firewall.Admit].
type Opening struct {
	Chain string

	// Closed is true if the host refuses incoming connections by default, so that strangers get only as far as its input
	// chains let them.
	Closed bool
	Doubts []Doubt
}

// A Doubt is a host port for which the verdict of the input chains cannot be told, and which the rules of the forward
// chain do not decide either.
type Doubt struct {
	Protocol      string // such as "tcp"
	Port, PodPort uint16
	PodCIDR       netip.Prefix // that has the pod's IP
	Kept          bool         // it stays open, because an earlier release had opened it
}

// InternetAddress returns an address that stands for strangers, and for the destinations of the default route. It is
// not in a documentation range, because firewalls often drop those. Nothing is sent to it.
func InternetAddress(ipv4 bool) netip.Addr {
	if ipv4 {
		return netip.AddrFrom4([4]byte{23, 45, 67, 89})
	}
	return netip.AddrFrom16([16]byte{0x26, 0, 0x14, 0, 15: 0x89})
}
