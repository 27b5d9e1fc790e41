package policy

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// An endpoint is an [End] that has been looked up in the cluster.
type endpoint struct {
	End
	pod       *Pod         // nil for a pod that the source has not delivered, and for other ends
	addresses []netip.Addr // of both families
	inPodCIDR bool         // the end is a bare IP that could belong to a pod

	// These are for one IP family; see inFamily.
	at    netip.Addr  // Address, or a stand-in for it
	spans []nft.Range // the possible addresses, if Address is not known
}

func (p endpoint) isPod() bool { return p.Namespace != "" && !p.HostNetwork }

// isUnknownPod reports whether an unknown pod may have the address.
func (p endpoint) isUnknownPod() bool {
	return p.Namespace == "" && !p.HostNetwork && (p.Node != "" || p.inPodCIDR)
}

// isUnconstrained reports whether the end may have any address.
func (p endpoint) isUnconstrained() bool { return len(p.addresses)+len(p.Within) == 0 }

// nodeName returns the pod's node. For a pod without one, it makes up a name that no real node can have.
func (p endpoint) nodeName() string { return cmp.Or(p.Node, "/"+p.Namespace+"/"+p.Name) }

// inFamily narrows the end to IP family 4 or 6, and reports whether it can have an address in that family.
func (p endpoint) inFamily(family int) (endpoint, bool) {
	other := func(a netip.Addr) bool { return a.Is4() != (family == 4) }
	if len(p.addresses) > 0 {
		own := slices.DeleteFunc(slices.Clone(p.addresses), other)
		if len(own) == 0 {
			return p, false
		}
		p.Address, p.at = own[0], own[0]
		p.Within = nil
		return p, true
	}

	prefixes := p.Within
	if p.isUnconstrained() {
		prefixes = []netip.Prefix{netip.PrefixFrom(netip.IPv4Unspecified(), 0), netip.PrefixFrom(netip.IPv6Unspecified(), 0)}
	}
	prefixes = slices.DeleteFunc(slices.Clone(prefixes), func(p netip.Prefix) bool { return other(p.Addr()) })
	if len(p.Within) > 0 {
		p.Within = prefixes
	}

	if len(prefixes) == 1 && prefixes[0].IsSingleIP() && p.HostNetwork {
		p.Address, p.at = prefixes[0].Addr(), prefixes[0].Addr()
		p.Within = nil
		return p, true
	}

	for _, prefix := range prefixes {
		p.spans = append(p.spans, nft.RangeOf(prefix))
	}
	p.spans = nft.Merge(p.spans)
	return p, len(prefixes) > 0
}

// identify validates an end of the question, and looks up its pod or node.
func (e *explainer) identify(end End) (endpoint, error) {
	if i := slices.IndexFunc(end.Within, func(p netip.Prefix) bool { return !p.IsValid() || p.Addr().Is4In6() }); i >= 0 {
		return endpoint{}, fmt.Errorf("invalid prefix %v in Within; write an IPv4 or IPv6 prefix such as 10.244.0.0/16",
			end.Within[i])
	}

	a := end.Address.Unmap().WithZone("")
	linkLocal4 := a.Is4() && a.IsLinkLocalUnicast() // allowed, because DNS caches use 169.254.0.0/16
	switch {
	case a.IsValid() && !a.IsGlobalUnicast() && !linkLocal4:
		return endpoint{}, fmt.Errorf("address %v: does not identify a host; "+
			"use a unicast address that is neither loopback nor IPv6 link-local", a)
	case end.HostNetwork:
		return endpoint{End: end, addresses: normalize([]netip.Addr{a})}, nil
	case end.Name != "":
		return e.byName(end, a)
	case a.IsValid():
		return e.byAddress(end, a), nil
	}
	return endpoint{}, errors.New("the source or destination is empty; specify a pod or an address")
}

// endpointAt returns the pod that owns an IP, or an unnamed endpoint if there is none.
func (x *index) endpointAt(a netip.Addr) endpoint {
	p := endpoint{addresses: []netip.Addr{a}}
	p.Namespace, p.pod = x.owner(a)
	if attachment := x.attached[a]; attachment != nil && p.Namespace != "" {
		p.Name, p.Node = attachment.Name, x.node
	} else if p.pod != nil {
		p.Name, p.Node = p.pod.Name, p.pod.Node
	}
	return p
}

// byAddress finds the owner of an IP. It tries the known pods, the caller's other pods, and then the nodes.
func (e *explainer) byAddress(end End, a netip.Addr) endpoint {
	p := e.known.endpointAt(a)
	if p.isPod() {
		return p
	}

	var podsAt []*Pod
	for _, pod := range e.others {
		if slices.Contains(pod.Addresses, a) {
			podsAt = append(podsAt, &pod)
		}
	}
	if len(podsAt) > 0 {
		p.pod = slices.MinFunc(podsAt, precedence)
		p.Namespace, p.Name = p.pod.Namespace, p.pod.Name
		p.Node = p.pod.Node
		return p
	}

	for _, name := range slices.Sorted(maps.Keys(e.known.nodes)) {
		if slices.Contains(e.known.nodes[name].Addresses, a) {
			p.Node, p.HostNetwork = name, true
			return p
		}
	}
	if cidr := e.known.reservingCIDR(a); cidr != nil {
		p.Node, p.HostNetwork = cidr.Node, true
		return p
	}

	within := slices.ContainsFunc(end.Within, func(p netip.Prefix) bool { return p.Contains(a) })
	p.Node, p.inPodCIDR = end.Node, within || e.known.isUnknownPod(a)
	return p
}

// byName returns a pod with the IPs that it still owns. If only is valid, the result has just that IP.
func (e *explainer) byName(end End, only netip.Addr) (endpoint, error) {
	x, p := e.known, endpoint{End: end}
	isIt := func(namespace, name string) bool { return namespace == end.Namespace && name == end.Name }
	p.pod = x.pods[end.Namespace][end.Name]
	if i := slices.IndexFunc(e.others, func(p Pod) bool { return isIt(p.Namespace, p.Name) }); i >= 0 && p.pod == nil {
		p.pod = &e.others[i]
	}

	for _, a := range slices.SortedFunc(maps.Keys(x.attached), netip.Addr.Compare) {
		if owner := x.endpointAt(a); isIt(owner.Namespace, owner.Name) {
			p.addresses = append(p.addresses, a)
			p.pod, p.Node = owner.pod, x.node
		}
	}

	switch {
	case len(p.addresses) > 0: // attachments override the Pod's status
	case p.pod == nil:
		return p, fmt.Errorf("%s: is not known; specify the namespace and name of a running pod, or an address", end.short())
	default:
		p.Node = p.pod.Node
		var lost error
		for _, a := range normalize(p.pod.Addresses) {
			if owner := x.endpointAt(a); owner.isPod() && !isIt(owner.Namespace, owner.Name) {
				lost = fmt.Errorf("%s: its address %v belongs to %s now; ask about that pod", end.short(), a, owner.short())
			} else {
				p.addresses = append(p.addresses, a)
			}
		}
		if len(p.addresses) == 0 && lost != nil {
			return p, lost
		}
	}

	if only.IsValid() {
		if !slices.Contains(p.addresses, only) {
			return p, fmt.Errorf("%s: does not have the address %v; specify either the pod or the address", end.short(), only)
		}
		p.addresses = []netip.Addr{only}
	}
	return p, nil
}

// icmp stands for ICMP and ICMPv6, which the rules treat alike.
const icmp Protocol = 1

func formatPort(protocol Protocol, port uint16) string {
	if protocol == icmp {
		return "icmp"
	}
	return fmt.Sprint(port, "/", protocol)
}

// parsePort reads [Question].Port.
func parsePort(text string, to endpoint) (Protocol, uint16, error) {
	const usage = "write it like 80, 53/udp, 9000/sctp, http or icmp"
	protocols := map[string]Protocol{"tcp": TCP, "udp": UDP, "sctp": SCTP}

	name, suffix, qualified := strings.Cut(strings.ToLower(text), "/")
	protocol := protocols[suffix]
	switch number, err := strconv.ParseUint(name, 10, 16); {
	case !qualified && (name == "icmp" || name == "icmpv6"):
		return icmp, 0, nil
	case qualified && protocol == 0, name == "":
		return 0, 0, fmt.Errorf("port %q: is not a port with a protocol; %s", text, usage)
	case err == nil && number > 0:
		return cmp.Or(protocol, TCP), uint16(number), nil
	case strings.Trim(name, "-0123456789") == "":
		return 0, 0, fmt.Errorf("port %q: is out of range; use one number from 1 to 65535", text)
	}

	// What remains is a named port of the destination.
	var names, others []string
	var found []NamedPort
	for _, p := range cmp.Or(to.pod, &Pod{}).Ports {
		names = append(names, p.Name)
		if !strings.EqualFold(p.Name, name) {
			continue
		}

		others = append(others, formatPort(p.Protocol, p.Number))
		if cmp.Or(protocol, p.Protocol) == p.Protocol && (len(found) == 0 || p != found[0]) {
			found = append(found, p)
		}
	}

	switch {
	case len(found) == 1:
		return found[0].Protocol, found[0].Number, nil
	case len(found) > 1:
		return 0, 0, fmt.Errorf("port %q: %s defines it as %s and as %s; use one of these", text, to.short(),
			formatPort(found[0].Protocol, found[0].Number), formatPort(found[1].Protocol, found[1].Number))
	case len(others) > 0:
		return 0, 0, fmt.Errorf("port %q: %s defines %s as %s; omit the protocol, or use a number", text, to.short(),
			name, enumerate(others))
	case protocols[name] != 0:
		return 0, 0, fmt.Errorf("port %q: lacks a number; write it like 9000/%s", text, name)
	case len(names) > 0:
		return 0, 0, fmt.Errorf("port %q: %s has no port with this name; use a number, or one of %s", text, to.short(),
			enumerate(names))
	}
	return 0, 0, fmt.Errorf("port %q: %s has no known named ports; use a number", text, to.short())
}
