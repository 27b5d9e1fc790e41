package overlay

import (
	"crypto/sha256"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"
)

// A Node is a member of the network as described by its source. Its strings are not parsed, so that an invalid string does
// not affect other nodes; [Plan] parses them and reports problems.
type Node struct {
	Name      string    // unique in the network
	UID       string    // identity: a node that is deleted and created again gets a new UID
	Created   time.Time // the older node wins a conflict
	PodCIDRs  []string  // prefixes of its pods, such as "10.1.2.0/24"; any number of either family
	Addresses []string  // its addresses on the network between the nodes, the preferred one first
	Tunnel    string    // the [Parameters] that it advertises, such as "port=4789,vni=5000,mtu=1450"; optional
}

// Equal reports whether n and o are equal in every field. Creation times are compared as instants.
func (n Node) Equal(o Node) bool {
	return n.Name == o.Name && n.UID == o.UID && n.Created.Equal(o.Created) && n.Tunnel == o.Tunnel &&
		slices.Equal(n.PodCIDRs, o.PodCIDRs) && slices.Equal(n.Addresses, o.Addresses)
}

func (n Node) clone() Node {
	n.PodCIDRs, n.Addresses = slices.Clone(n.PodCIDRs), slices.Clone(n.Addresses)
	return n
}

// A MAC is an Ethernet address. It is comparable and may be a map key.
type MAC [6]byte

// String prints the usual form, such as "02:00:5e:10:00:01".
func (m MAC) String() string { return m.HardwareAddr().String() }

// HardwareAddr returns a copy in the type of package net.
func (m MAC) HardwareAddr() net.HardwareAddr { return net.HardwareAddr(m[:]) }

// TunnelMAC derives the address of a node's tunnel interface from the node's UID: the first six bytes of the SHA-256 of
// "cnikit tunnel mac\x00" and the UID, with the bit for "locally administered" set and the bit for "group" cleared. Every
// node computes the same address for a peer, the address survives a reboot, and a recreated node gets a new address. Of the
// 48 bits, 46 are variable: among 10,000 nodes two share an address with a probability of 7e-7, and [Plan] reports it.
func TunnelMAC(uid string) MAC {
	sum := sha256.Sum256([]byte("cnikit tunnel mac\x00" + uid))
	m := MAC(sum[:6])
	m[0] = m[0]&^0x01 | 0x02
	return m
}

// parseUnderlay returns the first IPv4 unicast address of the addresses, the destination of the node's packets. It skips
// invalid, IPv6, IPv4-mapped, loopback, link-local and multicast addresses.
func parseUnderlay(addresses []string) (netip.Addr, bool) {
	for _, s := range addresses {
		if a, err := netip.ParseAddr(s); err == nil && a.Is4() && a.IsGlobalUnicast() {
			return a, true
		}
	}
	return netip.Addr{}, false
}

// noAddress returns the problem of a node without a usable address. An address written as a prefix is most likely a mistake.
func noAddress(n Node) Problem {
	for _, s := range n.Addresses {
		bare, _, found := strings.Cut(s, "/")
		if _, ok := parseUnderlay([]string{bare}); found && ok {
			return problem(n.Name, NoAddress, "address", s, "has a prefix length; write %s", bare)
		}
	}
	return problem(n.Name, NoAddress, "addresses", strings.Join(n.Addresses, ", "),
		"do not contain an IPv4 unicast address; give the node one that the other nodes reach")
}

// special returns the ranges that a Pod CIDR must not overlap. They also exclude absurdly large prefixes: any IPv4 prefix
// shorter than /4 covers one of them.
func special() []netip.Prefix {
	var ps []netip.Prefix
	for _, s := range []string{
		"0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "240.0.0.0/4", "::/127", "fe80::/10", "ff00::/8",
	} {
		ps = append(ps, netip.MustParsePrefix(s))
	}
	return ps
}

// parsePodCIDR parses a Pod CIDR, which must not overlap the special ranges. reason is empty for a valid one.
func parsePodCIDR(s string, special []netip.Prefix) (p netip.Prefix, reason string) {
	p, err := netip.ParsePrefix(s)
	switch {
	case err != nil:
		return p, "is not a prefix; write an address and a length, such as 10.1.2.0/24"
	case p.Addr().Is4In6():
		return p, "is an IPv4 prefix in IPv6 form; write it as IPv4"
	case p != p.Masked():
		return p, "has host bits set; write " + p.Masked().String() + " if that is meant"
	case p.Addr().BitLen()-p.Bits() < 2:
		return p, "is too small for a tunnel address, a gateway and a pod; use at least four addresses"
	}
	if i := slices.IndexFunc(special, p.Overlaps); i >= 0 {
		return p, "overlaps " + special[i].String() + ", which has another use; choose a private range"
	}
	return p, ""
}

// A candidate is a parsed node that may become a peer.
type candidate struct {
	Peer
	node     Node
	problems []Problem
	out      bool // cannot be a peer, whatever its Pod CIDRs
}

// reject records a problem that excludes the whole node.
func (c *candidate) reject(p Problem) {
	c.problems = append(c.problems, p)
	c.out = true
}

// parse checks a node without the other nodes.
func parse(n Node, mac func(uid string) MAC, special []netip.Prefix) *candidate {
	c := &candidate{Peer: Peer{Name: n.Name, UID: n.UID}, node: n}
	if n.Name == "" {
		c.reject(problem("", BadName, "UID", n.UID, "has no name; give every node one"))
	}
	if n.UID == "" {
		c.reject(problem(n.Name, BadUID, "UID", "", "is missing; give every node an identity that changes when it is recreated"))
	} else {
		c.MAC = mac(n.UID)
	}
	var ok bool
	if c.Underlay, ok = parseUnderlay(n.Addresses); !ok {
		c.reject(noAddress(n))
	}
	if len(n.PodCIDRs) == 0 {
		c.reject(problem(n.Name, NoPodCIDR, "pod CIDRs", "", "are missing; assign one to the node"))
	}
	for _, s := range n.PodCIDRs {
		p, reason := parsePodCIDR(s, special)
		if reason != "" {
			c.problems = append(c.problems, problem(n.Name, BadPodCIDR, "pod CIDR", s, "%s", reason))
			continue
		}
		c.PodCIDRs = append(c.PodCIDRs, p)
	}
	slices.SortFunc(c.PodCIDRs, comparePrefix)
	var reason string
	if c.Tunnel, reason = parseParameters(n.Tunnel); reason != "" {
		c.problems = append(c.problems, problem(n.Name, BadTunnel, "tunnel", n.Tunnel, "%s", reason))
	}
	return c
}

// comparePrefix orders IPv4 before IPv6, then by address, then by length.
func comparePrefix(a, b netip.Prefix) int {
	if c := a.Addr().Compare(b.Addr()); c != 0 {
		return c
	}
	return a.Bits() - b.Bits()
}
