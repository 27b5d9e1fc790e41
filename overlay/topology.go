package overlay

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Local describes the host that the agent runs on.
type Local struct {
	// NodeName is the name of the local node in the source.
	NodeName string
	// Underlay lists the host's IPs with their subnets, such as 192.0.2.7/24. It is optional. If set, it must contain
	// the local node's IP, Pod CIDRs must not overlap the subnets, and a peer in one of the subnets is on link.
	// With [Policy].DirectOnLink, list only the IPs of the link that has the node's IP, because direct routes leave by
	// that link. The subnets of other links belong in HostRoutes.
	Underlay []netip.Prefix
	// HostRoutes are other destinations that the host must continue to reach by its own routes, such as its
	// connected subnets. Pod CIDRs must not overlap them. The kernel uses the longest prefix, so a route that
	// contains the local Pod CIDR, such as a route to 10.0.0.0/8, does not conflict, nor does a route inside it.
	// Omit the routes of the overlay and the plugins.
	HostRoutes []netip.Prefix
	// OnLink has further subnets on the link with the node's IP. Unlike Underlay it only affects the path.
	OnLink []netip.Prefix
	// Addresses are the addresses of all links of the host. They are optional. Without them or Underlay, a [Tracker]
	// cannot tell a source that has lost the local node's address from a node that has moved to the other family, and a
	// node behind NAT does not find its private address.
	Addresses []netip.Addr
	// OffLink lists the host's IPs on links that don't lead to other nodes, such as the loopback.
	// A node with such an address tunnels to all peers, whatever the policy.
	OffLink []netip.Addr
}

// has reports whether the host is known to have an address.
func (l Local) has(a netip.Addr) bool {
	return slices.Contains(l.Addresses, a) ||
		slices.ContainsFunc(l.Underlay, func(p netip.Prefix) bool { return p.Addr() == a })
}

// onLink reports whether an address is in a subnet of the link to the other nodes.
func (l Local) onLink(a netip.Addr) bool {
	has := func(subnet netip.Prefix) bool { return subnet.Contains(a) }
	return slices.ContainsFunc(l.Underlay, has) || slices.ContainsFunc(l.OnLink, has)
}

// A Topology is the network from the point of view of one node.
//
// It usually comes from [Plan] or a [Tracker], but you can also build one and pass it to [Backend].SetTopology. Each
// [Peer] then needs Name and PodCIDRs, and the MAC and Underlay that its backend uses; no two may share a value. For a
// node without pods, list its tunnel IP as a /32 or /128. Convert a net.IP with [netip.Addr.Unmap].
//
// The backends in this module refuse an unusable local node before they change anything. They leave out an unusable
// peer, and name it in the error of SetTopology or in [Description].Problems.
type Topology struct {
	Self     *Peer     // nil: the local node is absent or unusable, see Problems
	Peers    []Peer    // the other usable nodes, sorted by name
	Problems []Problem // sorted by node, kind and message
}

// Equal reports whether t and o are equal in every field.
func (t Topology) Equal(o Topology) bool {
	return samePeer(t.Self, o.Self) && slices.EqualFunc(t.Peers, o.Peers, Peer.Equal) &&
		slices.Equal(t.Problems, o.Problems)
}

// String prints the local node, each peer and each problem on a line of its own.
func (t Topology) String() string {
	var b strings.Builder
	if t.Self != nil {
		fmt.Fprintf(&b, "self %v\n", t.Self)
	}
	for _, p := range t.Peers {
		fmt.Fprintf(&b, "peer %v\n", p)
	}
	for _, p := range t.Problems {
		fmt.Fprintf(&b, "problem: %v\n", p)
	}
	return b.String()
}

// Plan turns nodes into a topology. It is pure, and the order of the nodes does not affect the result.
//
// Conflicts between nodes are decided in the same way on every node of the network, independently of local facts:
// the node that was created first wins, then the node with the lower UID; nodes without a creation time come last.
// If two nodes have the same address, name, UID or tunnel MAC address, the loser is omitted. If Pod CIDRs overlap,
// only the losing Pod CIDR is dropped: the families are independent, and a node with a remaining Pod CIDR is a peer.
// An omitted node does not conflict with others.
//
// Local facts are applied afterwards and concern this host only: a Pod CIDR that overlaps one of the
// host's own destinations is dropped on this host, and is not given to the loser of a conflict instead.
// A [Tracker] keeps a Pod CIDR that is in use.
//
// The policy chooses each node's addresses. A node whose tunnel uses a different IP family from ours is not a peer.
// A conflict of an Alternate address only costs the loser that address.
//
// The local node is behind NAT if the host lacks its address but has a private one, see [Node].Private. Peers in its
// site get their private addresses. A conflict of a private address within a site only costs the loser its site.
func Plan(nodes []Node, local Local, policy Policy) Topology {
	return planInput{local: local, policy: policy}.plan(nodes, TunnelMAC, nil)
}

// plan is Plan with the Pod CIDRs that stay in use despite a host route.
func (input planInput) plan(nodes []Node, mac func(uid string) MAC, inUse map[netip.Prefix]bool) Topology {
	local := input.local
	cs := admit(nodes, input.policy.addressPolicy(), mac)
	host := newHostSide(input, cs, inUse)

	var t Topology
	var names []string
	for _, c := range cs {
		v := host.resolve(c)
		t.Problems = append(t.Problems, v.problems...)
		names = append(names, v.Name)
		switch {
		case v.rejected:
		case v.Name == local.NodeName:
			self := v.Peer
			t.Self = &self
		default:
			t.Peers = append(t.Peers, v.Peer)
		}
	}
	if !slices.Contains(names, local.NodeName) {
		t.Problems = append(t.Problems, unknownSelf(local.NodeName, names))
	}

	slices.SortFunc(t.Peers, func(a, b Peer) int { return strings.Compare(a.Name, b.Name) })
	t.Problems = sortProblems(t.Problems)
	return t
}

// admit evaluates all nodes, the oldest first.
func admit(nodes []Node, policy AddressPolicy, mac func(uid string) MAC) []*candidate {
	cs := make([]*candidate, len(nodes))
	parser := newParser(mac)
	admitted := newClaims()
	for i, n := range nodes {
		n.Data = maps.Clone(n.Data) // the peer shares it
		cs[i] = parser.parse(&n, policy)
		admitted.addLengths(cs[i])
	}

	slices.SortFunc(cs, byAge)
	for _, c := range cs {
		admitted.evaluate(c)
		if !c.rejected {
			admitted.set(c, true) // add
		}
	}
	return cs
}

// unknownSelf returns the problem that no node has the local name. It lists a few names, to help spot a typo.
func unknownSelf(name string, names []string) Problem {
	p := Problem{Node: name, Kind: NotHere, Value: name}
	if name == "" {
		p.Message = `node "": the local node's name is empty; set it to this node's name in the node list`
		return p
	}

	var known []string
	for _, n := range names {
		if n != "" {
			known = append(known, strconv.Quote(n))
		}
	}
	slices.Sort(known)
	known = slices.Compact(known)

	const few = 3
	which := "which are " + strings.Join(known[:min(few, len(known))], ", ")
	fix := "correct the name, or add the node"
	if len(known) > few {
		which += fmt.Sprintf(" and %d more", len(known)-few)
	} else if len(known) == 0 {
		which, fix = "because no node in the list has a name", "add the node"
	}
	p.Message = fmt.Sprintf("node %q: is not among the nodes, %s; %s", name, which, fix)
	return p
}

// Path is the path of packets to a peer.
type Path int

// The paths.
const (
	Tunnel Path = iota // encapsulated
	Direct             // routed to the peer's underlay address, which must be on link
)

// String returns "tunnel" or "direct".
func (p Path) String() string {
	if p == Direct {
		return "direct"
	}
	return "tunnel"
}

// A Peer is a usable node, with all data that a backend needs to reach its pods.
type Peer struct {
	Name     string
	UID      string
	MAC      MAC            // of its tunnel device: [Node].MAC, or else TunnelMAC(UID)
	Underlay netip.Addr     // the IP at which this host reaches it; the same family for all nodes of a topology
	PodCIDRs []netip.Prefix // masked, IPv4 before IPv6, each in address order; empty only with SkipPodCIDRs
	Path     Path

	Alternate netip.Addr // its address in the other family than Underlay; invalid unless it is a dual-stack node
	Tunnel    Parameters // with which it receives packets

	// Data has the valid values of [Node].Data, or is nil. The map is shared and must not be changed.
	Data map[string]string
	// Created is the creation time of a node with Data, and otherwise zero. A backend gives a value that two nodes
	// claim, such as a key, to the older one, as [Plan] does.
	Created time.Time

	// Private means that Underlay is not the IP by which other sites know the node. For the local node, it means that
	// the host is behind NAT, and Underlay is the host's IP. For a peer, it means that the peer is in our site or has no
	// public IP. The latter needs [Policy].Roaming, and Underlay is invalid if such a peer is in another site.
	Private bool
	Public  netip.Addr // with Private: the address by which other sites know the node, if it has one

	// SiteAddress is set only for the local node, if it has a site. It is the private IP to which the other nodes of
	// that site send, unless that is Underlay.
	SiteAddress netip.Addr
}

// Address returns the address of the node, Underlay or Alternate, in the family of like. It is invalid if the node
// lacks that family.
func (p Peer) Address(like netip.Addr) netip.Addr {
	if p.Underlay.IsValid() && p.Underlay.Is4() == like.Is4() {
		return p.Underlay
	}
	return p.Alternate
}

// Equal reports whether p and o are equal in every field.
func (p Peer) Equal(o Peer) bool {
	return p.Name == o.Name && p.UID == o.UID && p.MAC == o.MAC && p.Underlay == o.Underlay && p.Path == o.Path &&
		p.Alternate == o.Alternate && p.Tunnel == o.Tunnel && slices.Equal(p.PodCIDRs, o.PodCIDRs) &&
		p.Private == o.Private && p.Public == o.Public && maps.Equal(p.Data, o.Data) && p.Created.Equal(o.Created) &&
		p.SiteAddress == o.SiteAddress
}

// String prints the most important fields.
func (p Peer) String() string {
	at := p.Underlay.String()
	switch {
	case p.Private && !p.Underlay.IsValid():
		at = "a private address"
	case p.Public.IsValid():
		at += fmt.Sprintf(" (public %v)", p.Public)
	}
	return fmt.Sprintf("%s at %s by %v, MAC %v, pods %v", p.Name, at, p.Path, p.MAC, p.PodCIDRs)
}

// The kinds of problems. Some depend on this host, so other nodes may not report them.
const (
	BadName          = "bad-name"          // the name is missing, or another node has it
	BadUID           = "bad-uid"           // the UID is missing, or another node has it
	NoAddress        = "no-address"        // the node has no usable address
	DuplicateAddress = "duplicate-address" // another node has the address
	AddressInPods    = "address-in-pods"   // the address lies in a Pod CIDR of another node
	MACCollision     = "mac-collision"     // another node has the tunnel MAC address
	BadMAC           = "bad-mac"           // the tunnel MAC address is not a unicast Ethernet address
	NoPodCIDR        = "no-pod-cidr"       // the node has no Pod CIDR
	BadPodCIDR       = "bad-pod-cidr"      // the Pod CIDR is not a valid prefix for pods
	PodCIDROverlap   = "pod-cidr-overlap"  // the Pod CIDR overlaps that of another node
	PodCIDROnNode    = "pod-cidr-on-node"  // the Pod CIDR contains the address of a node
	BadTunnel        = "bad-tunnel"        // an advertised parameter is not valid; the node is used without it
	BadData          = "bad-data"          // a value of the data exceeds a limit; the node is used without it
	HostOverlap      = "host-overlap"      // the Pod CIDR overlaps a host route or address; reported only on this node
	NotHere          = "not-here"          // the node is unlisted, or the host lacks its IP; reported only on this node
	NoSite           = "no-site"           // direct paths behind NAT need a site; reported only on this node
	Stale            = "stale"             // the node list is cached, see [CacheOptions]; reported only on this node
)

// A Problem is the reason why a node, or one of its Pod CIDRs, is not used.
type Problem struct {
	Node    string `json:"node"`            // the node concerned
	Kind    string `json:"kind"`            // one of the constants, or a constant of a backend
	Value   string `json:"value"`           // the invalid value
	Other   string `json:"other,omitempty"` // the node that has it, in a conflict
	Message string `json:"message"`         // node, value, reason and fix, in one line
}

// String returns the message.
func (p Problem) String() string { return p.Message }

// problem returns a problem. The argument what names the value; reason holds the cause and the fix.
func problem(node, kind, what, value, reason string, args ...any) Problem {
	return Problem{
		Node: node, Kind: kind, Value: value,
		Message: fmt.Sprintf("node %q: %s %q: %s", node, what, value, fmt.Sprintf(reason, args...)),
	}
}

// with sets the other node of a conflict.
func (p Problem) with(other string) Problem {
	p.Other = other
	return p
}

// maxListed limits how many of a node's Pod CIDRs get their own problem per check, and how many values one lists.
// Each problem repeats the name of its node, so it may be a thousand times larger than its cause.
const maxListed = 3

// A problemList collects the problems with the Pod CIDRs of one node.
type problemList struct {
	listed []Problem
	more   int
}

// add is like [problem] for a Pod CIDR.
func (t *problemList) add(node, kind, cidr, other, reason string, args ...any) {
	if len(t.listed) == maxListed {
		t.more++
		return
	}
	t.listed = append(t.listed, problem(node, kind, "pod CIDR", cidr, reason, args...).with(other))
}

// problems returns the first few problems. The last of them says how many more there are.
func (t *problemList) problems() []Problem {
	if t.more > 0 {
		t.listed[maxListed-1].Message += fmt.Sprintf("; %d more pod CIDRs of the node have a problem", t.more)
	}
	return t.listed
}

// joinFew returns the first values, with commas.
func joinFew(values []string) string {
	if len(values) <= maxListed {
		return strings.Join(values, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(values[:maxListed], ", "), len(values)-maxListed)
}

// sortProblems sorts by node, kind and text, and drops duplicates.
func sortProblems(ps []Problem) []Problem {
	slices.SortFunc(ps, func(a, b Problem) int {
		return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Message, b.Message),
			cmp.Compare(a.Value, b.Value), cmp.Compare(a.Other, b.Other))
	})
	return slices.Compact(ps)
}
