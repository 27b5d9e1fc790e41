package overlay

import (
	"cmp"
	"crypto/sha256"
	"maps"
	"net"
	"net/netip"
	"slices"
	"time"
)

// A Node is a member of the network as described by its source. Its strings are not parsed, so that an invalid string
// does not affect other nodes; [Plan] parses them and reports problems.
type Node struct {
	Name      string    // unique in the network
	UID       string    // identity: a node that is deleted and created again gets a new UID
	Created   time.Time // the older node wins a conflict
	PodCIDRs  []string  // prefixes of its pods, such as "10.1.2.0/24"; any number of either family
	Addresses []string  // its addresses on the network between the nodes, the preferred one first
	Tunnel    string    // the [Parameters] that it advertises, such as "port=4789,vni=5000,mtu=1450"; optional

	// Data has the values that the node publishes for the backends of all nodes, such as a public key. It is optional.
	// [ValidData] has the limits. The values are not secret: each node gets them, and stores them on disk.
	// A value that disappears from the source is removed at once, so that a node can withdraw a key.
	Data map[string]string

	// Private has addresses of the node behind NAT. Other sites never send to them. It is optional: of several Addresses
	// of one family, the ones that the [Policy] does not choose count as private, too. If its host lacks the chosen,
	// public address, a node sends from the first private one that the host has.
	Private []string
	// Site names the nodes that reach each other at their first private addresses, on one link or through routers.
	// Different sites may use the same private addresses, and paths between them are never direct. It is optional.
	Site string

	// MAC is the address of its tunnel device, such as "02:00:5e:10:00:01", for a network that assigns these itself.
	// Empty means [TunnelMAC] of the UID. A node with an invalid value is omitted, because the other nodes could not
	// reach it at the derived address; a [Tracker] uses the last valid value, if it has one.
	MAC string
}

// Equal reports whether n and o are equal in every field. Creation times are compared as instants.
func (n Node) Equal(o Node) bool {
	return n.Name == o.Name && n.UID == o.UID && n.Created.Equal(o.Created) && n.Tunnel == o.Tunnel &&
		slices.Equal(n.PodCIDRs, o.PodCIDRs) && n.sameAddresses(o) && n.Site == o.Site && n.MAC == o.MAC &&
		maps.Equal(n.Data, o.Data)
}

func (n Node) sameAddresses(o Node) bool {
	return slices.Equal(n.Addresses, o.Addresses) && slices.Equal(n.Private, o.Private)
}

func (n *Node) takeAddresses(o Node) { n.Addresses, n.Private = o.Addresses, o.Private }

func (n Node) clone() Node {
	n.PodCIDRs, n.Addresses = slices.Clone(n.PodCIDRs), slices.Clone(n.Addresses)
	n.Private, n.Data = slices.Clone(n.Private), maps.Clone(n.Data)
	return n
}

// A MAC is an Ethernet address. It is comparable and may be a map key.
type MAC [6]byte

// String prints the usual form, such as "02:00:5e:10:00:01".
func (m MAC) String() string { return m.HardwareAddr().String() }

// HardwareAddr returns a copy in the type of package net.
func (m MAC) HardwareAddr() net.HardwareAddr { return net.HardwareAddr(m[:]) }

// TunnelMAC derives the address of a node's tunnel interface from the node's UID: the first six bytes of the SHA-256
// of "cnikit tunnel mac\x00" and the UID, with the bit for "locally administered" set and the bit for "group" cleared.
// Every node computes the same address for a peer, the address survives a reboot, and a recreated node gets a new
// address. Of the 48 bits, 46 are variable: among 10,000 nodes two share an address with a probability of 7e-7,
// and [Plan] reports it.
func TunnelMAC(uid string) MAC {
	sum := sha256.Sum256([]byte("cnikit tunnel mac\x00" + uid))
	m := MAC(sum[:6])
	m[0] = m[0]&^0x01 | 0x02 // unicast, locally administered
	return m
}

// parseMAC parses a [Node].MAC that is not empty. reason is empty for a valid one.
func parseMAC(s string) (m MAC, reason string) {
	addr, err := net.ParseMAC(s)
	switch {
	case err != nil || len(addr) != len(m):
		return MAC{}, "is not an Ethernet address; write six bytes, such as 02:00:5e:10:00:01"
	case addr[0]&0x01 != 0 || MAC(addr) == MAC{}:
		return MAC{}, "is not a unicast address; use the address of the node's tunnel device"
	}
	return MAC(addr), ""
}

// reservedRanges returns the ranges that a Pod CIDR must not overlap. Linux routes all of 240.0.0.0/4 except the
// broadcast address, and clusters use it where the private ranges are taken.
func reservedRanges() []netip.Prefix {
	var ps []netip.Prefix
	for _, s := range []string{
		"0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "255.255.255.255/32",
		"::/127", "fe80::/10", "ff00::/8",
	} {
		ps = append(ps, netip.MustParsePrefix(s))
	}
	return ps
}

// parsePodCIDR parses a Pod CIDR, which must not overlap the reserved ranges. reason is empty for a valid one.
func parsePodCIDR(s string, reserved []netip.Prefix) (p netip.Prefix, reason string) {
	p, err := netip.ParsePrefix(s)
	switch {
	case err != nil:
		return p, "is not a prefix; write an address and a length, such as 10.1.2.0/24"
	case p.Addr().Is4In6():
		return p, "is an IPv4 prefix in IPv6 form; write it as IPv4"
	case p != p.Masked():
		return p, "has host bits set; write " + p.Masked().String() + " if you mean that network"
	case p.Addr().BitLen()-p.Bits() < 2:
		return p, "is too small for a tunnel address, a gateway and a pod; use at least four addresses"
	}

	if i := slices.IndexFunc(reserved, p.Overlaps); i >= 0 {
		return p, "overlaps " + reserved[i].String() + ", which is reserved; choose a private range"
	}
	return p, ""
}

// A parser turns nodes into candidates.
type parser struct {
	mac      func(uid string) MAC
	reserved []netip.Prefix
	serial   uint64
}

func newParser(mac func(uid string) MAC) parser { return parser{mac: mac, reserved: reservedRanges()} }

// parse returns a candidate that is not admitted yet.
func (r *parser) parse(n *Node, policy AddressPolicy) *candidate {
	r.serial++
	parsed := r.check(*n, policy)
	pending := verdict{rejected: true}
	return &candidate{
		verdict: &pending, parsed: &parsed, node: n, serial: r.serial, roams: policy.roaming, routed: !policy.skipPodCIDRs,
	}
}

// check validates a node in isolation.
func (r *parser) check(n Node, policy AddressPolicy) verdict {
	c := verdict{Peer: Peer{Name: n.Name, UID: n.UID}, position: position{site: n.Site}}
	if n.Name == "" {
		c.reject(problem("", BadName, "UID", n.UID, "has no name; give every node one"))
	}
	if n.UID == "" {
		c.reject(problem(n.Name, BadUID, "UID", "",
			"is missing; give every node an identity that changes when it is recreated"))
	}

	var key, reason string
	if n.MAC == "" {
		c.MAC = r.mac(n.UID)
	} else {
		c.MAC, reason = parseMAC(n.MAC)
	}
	if reason != "" {
		c.reject(problem(n.Name, BadMAC, "MAC address", n.MAC, "%s", reason))
	}

	c.Underlay, c.Alternate = policy.choose(n.Addresses)

	if policy.skipPodCIDRs {
		n.PodCIDRs = nil
	} else if len(n.PodCIDRs) == 0 {
		c.reject(problem(n.Name, NoPodCIDR, "pod CIDRs", "", "are missing; assign one to the node "+
			"(Kubernetes does so with kubeadm's --pod-network-cidr, or the controller manager's --allocate-node-cidrs)"))
	}
	var invalid problemList
	for _, s := range n.PodCIDRs {
		p, reason := parsePodCIDR(s, r.reserved)
		if reason != "" {
			invalid.add(n.Name, BadPodCIDR, s, "", "%s", reason)
			continue
		}
		c.PodCIDRs = append(c.PodCIDRs, p)

		// Some clouds route one prefix to both a node and its pods. A node IP inside it can't serve as a gateway.
		if p.Contains(c.Alternate) {
			c.Alternate = netip.Addr{}
		}
	}
	c.addProblems(invalid.problems()...)
	slices.SortFunc(c.PodCIDRs, comparePrefix)

	if private := policy.privateIPs(n, c.PodCIDRs); len(private) > 0 {
		c.private = private[0]
	}
	if !c.siteAddress().IsValid() {
		c.reject(policy.noAddress(n))
	}

	c.Tunnel, reason = parseParameters(n.Tunnel)
	if reason != "" {
		c.addProblems(problem(n.Name, BadTunnel, "tunnel", n.Tunnel, "%s", reason))
	}

	c.Data, key, reason = checkData(n.Data)
	if reason != "" {
		c.addProblems(problem(n.Name, BadData, "data", key, "%s", reason))
	}
	if c.Data != nil {
		c.Created = n.Created
	}
	return c
}

// comparePrefix orders IPv4 before IPv6, then by address, then by length.
func comparePrefix(a, b netip.Prefix) int {
	return cmp.Or(a.Addr().Compare(b.Addr()), a.Bits()-b.Bits())
}
