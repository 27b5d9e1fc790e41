package nat

import (
	"errors"
	"net/netip"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// ErrInUse means that a table has elements of attachments.
var ErrInUse = errors.New("it is still in use by attachments")

// ErrOtherMAC means that a port is restricted to another MAC address.
var ErrOtherMAC = errors.New("the port is restricted to another MAC address")

// Owner is the attachment to which elements belong.
type Owner struct{ Network, ContainerID, IfName string }

// A Link is the node's end of an attachment. The zero value stands for an attachment without one.
type Link struct {
	Name  string `json:"name"`
	Index int    `json:"index"`
}

// Host describes what the node shows of a network's attachments, to tell the running ones from the dead.
type Host struct {
	Network string
	Links   map[Link]bool  // all interfaces
	Marked  map[Owner]Link // the interfaces that this module's plugins have created and marked with an alias

	// MayRun reports whether a running container may have the IP. It decides for attachments that are not in Marked.
	MayRun func(netip.Addr) bool

	// Open names one of the network's interfaces that has route_localnet enabled, if any.
	Open string
}

// Faults are the differences between a table and a [Host]. The zero value means none.
type Faults struct {
	Text string

	// Damaged is false if only records are due, or the leftovers of attachments that have ended. A DEL causes those,
	// because it deletes the link before the rules.
	Damaged bool
}

// These are the tables of attachments.
const (
	MasqueradeTable = "cnikit_masquerade"
	MACsTable       = "cnikit_macs"
	PortsTable      = "cnikit_hostports"
)

// IPVSLink has all Service IPs in kube-proxy's IPVS mode. An IP that is only there is not the node's.
const IPVSLink = "kube-ipvs0"

// Elsewhere returns an address of the same family that only a default route leads to (RFC 1112, RFC 6666). Pods
// may use 240.0.0.0/4, but no Pod CIDR reaches up to the broadcast address.
func Elsewhere(like netip.Addr) netip.Addr {
	if like.Is4() {
		return netip.MustParseAddr("255.255.255.254")
	}
	return netip.MustParseAddr("100::1")
}

// maxContainerID is the maximum length of the container ID in a comment.
const maxContainerID = 64

// comment returns the comment on the elements of the owner.
func (o Owner) comment() string {
	return commentPrefix(o.Network) + ruleset.Short(o.ContainerID, maxContainerID) + ":" + quotable(o.IfName)
}

// quotable replaces the character that nft(8) cannot read back in a comment.
func quotable(text string) string { return strings.ReplaceAll(text, `"`, "'") }

// commentPrefix returns the prefix of a network's comments. Network names cannot contain a colon.
func commentPrefix(name string) string { return ruleset.Short(name, ruleset.MaxNetwork) + ":" }

// Target is a container IP with the host ports that are forwarded to it.
type Target struct {
	Addr  netip.Addr
	Ports []PortMapping

	// Masquerade lists the clients that are SNATed to a node IP, because the container's replies would otherwise bypass
	// the node: the container's neighbors, and the node itself at 127.0.0.1.
	Masquerade []Range

	// Behind lets the container's other attachments keep the ports that they have. Set it for an interface through which
	// the container does not reply.
	Behind bool
}

// PortMapping forwards a host port to a container port.
type PortMapping struct {
	Protocol byte // as in an IP header
	Port, To uint16
	From     []Range // client IPs
	At       []Range // node IPs to which the clients send
}

// Range is a range of addresses of one family, both ends included.
type Range = nft.Range

// RangeOf returns the addresses of a prefix.
func RangeOf(p netip.Prefix) Range { return nft.RangeOf(p) }

// isWholeFamily reports whether a range has all addresses of its family.
func isWholeFamily(r Range) bool { return r.First.IsUnspecified() && !r.Last.Next().IsValid() }

// familyOfTable returns the nftables family of a table of attachments.
func familyOfTable(name string) byte {
	const inet, bridge = 1, 7 // NFPROTO_*, which x/sys has only on Linux
	if name == MACsTable {
		return bridge
	}
	return inet
}

// NewKeeper returns a keeper that can watch a table of attachments.
func NewKeeper(netNS, table string) *nft.Keeper {
	return nft.NewKeeper(netNS, familyOfTable(table), table)
}
