package hostnet

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay"
)

// A Fault is the reason why a value of a node is unusable. Only a topology that was built by hand has such values,
// because [overlay.Plan] drops them. The checks return nil for a usable value.
type Fault struct{ Reason, Fix string }

func (f *Fault) String() string { return f.Reason + "; " + f.Fix }

// A Refusal is the error of a backend that has changed nothing, because the local node is unusable.
type Refusal struct {
	Node string
	Err  error
}

func (r Refusal) Error() string { return fmt.Sprintf("local node %q: %v", r.Node, r.Err) }
func (r Refusal) Unwrap() error { return r.Err }

// NoPrefix returns the fault of a node without Pod CIDRs.
func NoPrefix() *Fault {
	return &Fault{"missing", "list the node's Pod CIDRs or, without pods, its tunnel IP as a /32 or /128"}
}

// Taken returns the fault of a value that belongs to another node. owner describes that node.
func Taken(owner string) *Fault { return &Fault{owner + " already uses it", "give each node its own"} }

// mapped returns the fault of an IPv4 address that has 16 bytes, as most values of net.IP do.
func mapped() *Fault {
	return &Fault{"an IPv4 address in IPv6 form", "convert it with netip.Addr.Unmap"}
}

// IsNetwork reports whether p is valid and has no host bits.
func IsNetwork(p netip.Prefix) bool { return p.IsValid() && p == p.Masked() }

// CheckPrefix checks the form of a Pod CIDR.
func CheckPrefix(p netip.Prefix) *Fault {
	switch {
	case p.Addr().Is4In6():
		return mapped()
	case !IsNetwork(p):
		return &Fault{"not a network address", "use the network address of a Pod CIDR, or a tunnel IP as a /32 or /128"}
	}
	return nil
}

// CheckOwnPrefix checks a Pod CIDR of the local node, whose network address the tunnel device gets.
func CheckOwnPrefix(p netip.Prefix) *Fault {
	if fault := CheckPrefix(p); fault != nil {
		return fault
	}

	if a := p.Addr(); a.IsLoopback() || CheckAddress(a) != nil {
		return &Fault{
			fmt.Sprintf("%v cannot be a tunnel address", a), "list only the node's own Pod CIDRs or tunnel IPs",
		}
	}
	return nil
}

// CheckAddress checks that a link can have an address, and that the kernel would report it in the same form.
func CheckAddress(a netip.Addr) *Fault {
	switch {
	case !a.IsValid():
		return &Fault{"missing", "set it to an address of the node"}
	case a.Is4In6():
		return mapped()
	case a.Zone() != "":
		return &Fault{"has a zone", "remove the zone"}
	case !a.IsGlobalUnicast() && !a.IsLinkLocalUnicast() && !a.IsLoopback():
		return &Fault{"not a unicast address", "use an address of the node"}
	}
	return nil
}

// CheckRemote checks an address to which the packets for a peer are sent. own has addresses of the local node.
func CheckRemote(a netip.Addr, own ...netip.Addr) *Fault {
	if a.IsLoopback() || (a.IsValid() && slices.Contains(own, a)) {
		return Taken("this node")
	}
	return CheckAddress(a)
}

// CheckEndpoint is [CheckRemote] for a peer's underlay address, which must also be in the family of the tunnel.
func CheckEndpoint(a netip.Addr, overIPv4 bool, own ...netip.Addr) *Fault {
	if !a.IsValid() {
		return &Fault{"missing", "set it as soon as the node has an address"}
	}
	if a.Is4() == overIPv4 || a.Is4In6() {
		return CheckRemote(a, own...)
	}

	reason := "not IPv6, which this node uses"
	if overIPv4 {
		reason = "not IPv4, which this node uses"
	}
	return &Fault{reason, "give all nodes an address of one family"}
}

// CheckMAC checks the MAC address of a node's tunnel device.
func CheckMAC(mac overlay.MAC) *Fault {
	if !Unicast(mac) {
		return &Fault{"not a unicast address", "use that of the node's device, or derive one with overlay.TunnelMAC"}
	}
	return nil
}

// CheckPeerMAC checks the MAC address for a forwarding entry that leads to the underlay address at. A VXLAN device
// drops frames from its own MAC address, and sends all frames for another one to a single node.
func CheckPeerMAC(mac, own overlay.MAC, at netip.Addr, fdb map[FDBKey]FDBEntry) *Fault {
	if fault := CheckMAC(mac); fault != nil {
		return fault
	}
	if mac == own {
		return Taken("this node")
	}

	if other, taken := fdb[FDBKey{MAC: mac}]; taken && other.Dst != IPOf(at) {
		return Taken("the peer at " + other.Dst.String())
	}
	return nil
}

// OffLinkKind is a kind of problem: a direct route's gateway is not on the link by which the route must leave.
const OffLinkKind = "off-link"

// PodCIDRProblem returns a backend's problem with one Pod CIDR of a peer. reason includes the fix.
func PodCIDRProblem(node, kind string, cidr netip.Prefix, reason string) overlay.Problem {
	message := fmt.Sprintf("node %q: pod CIDR %q: %s", node, cidr, reason)
	return overlay.Problem{Node: node, Kind: kind, Value: cidr.String(), Message: message}
}
