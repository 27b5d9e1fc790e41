package hostfirewall

import (
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/overlay"
)

// A Network describes an overlay on this host. Its functions must be safe for concurrent use.
type Network struct {
	NetNS string // The path of the host's network namespace, or "" for that of the process.
	Owner string // The comments of our rules begin with it.

	Nodes func() *Nodes // It returns nil before the first topology.
	Peers func() []overlay.Peer

	Tunnel Tunnel

	// InsideLinks returns the links besides the tunnel that lead to pods, whether or not they exist.
	InsideLinks func() []string
	// IsPodAlias reports whether a plugin has created the link with this alias for a pod of the network.
	IsPodAlias func(alias string) bool

	// Bridges is the prefix of the names of the bridges of layer 2 segments. A network that sets it has no routed pods,
	// and needs neither Peers nor the two functions above.
	Bridges string

	AcceptsForward bool
	Masquerades    bool
	KeepSource     []netip.Prefix // These destinations see pod IPs despite masquerading.
}

// A Tunnel describes how a backend carries packets.
type Tunnel struct {
	overlay.Packets // It is zero if the packets are unknown, or if there is no tunnel.
	SecondPort      int
	Device          string
	Overhead        func() int

	AnySource         bool // Nodes accept its packets from all addresses.
	HasAddresses      bool // Nodes send into it from an address of their Pod CIDR.
	TranslatesSources bool // They even do so from sockets that are bound to another address.

	// Without either of these, conntrack sees the tunnel's packets while the host's rules need that.
	AlwaysTracked, NeverTracked bool
	// TracksArriving reports whether conntrack sees the arriving packets now.
	TracksArriving func() bool
}

// Known reports whether the tunnel's packets can be told from others.
func (t Tunnel) Known() bool { return t.Packets != overlay.Packets{} }

// Nodes is an immutable snapshot of the cluster.
type Nodes struct {
	Self overlay.Peer

	// Tunneled has the addresses of the peers behind the tunnel, sorted. InSite has those of them that are in this
	// node's site, and so are reached at private IPs.
	Tunneled, InSite []netip.Addr

	// The checks of the host's routes and firewall use a few peers of each path in place of all, so that they stay cheap
	// in a large cluster.
	TunnelSamples, DirectSamples []overlay.Peer

	podCIDRs []netip.Prefix // These are the Pod CIDRs of all nodes, sorted.
}

// MaxSamples is the number of peers or addresses that stand for all.
const MaxSamples = 8

// New returns the two parts for a network, which share what they have read. It does no I/O.
func New(n Network) (*Forwarding, *Inspector) {
	reader := &firewall.Firewall{Skip: "cnikit_", Except: nat.PortsTable}
	forwarding := newForwarding(n, reader)
	return forwarding, &Inspector{network: n, firewall: reader, forwarding: forwarding}
}
