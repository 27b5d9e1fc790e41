package flowtable

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/overlay"
)

// maxLinks is the kernel's limit for the devices in one request. It accepts more in several requests, but nft(8) could
// not restore such a flowtable.
const maxLinks = 255

// A network has the facts of a topology that the flowtable depends on.
type network struct {
	own     []netip.Prefix // Pod CIDRs of this node
	others  []nft.Range    // of the other nodes, merged into a few ranges
	uplinks []netip.Addr   // addresses of the links that carry pod traffic without a tunnel
}

// networkOf extracts from a topology the Pod CIDRs and the uplinks whose traffic may be offloaded.
func networkOf(t overlay.Topology, backend overlay.Description) network {
	n := network{own: t.Self.PodCIDRs}
	direct := backend.Device == ""
	for _, p := range t.Peers {
		direct = direct || p.Path == overlay.Direct
		for _, cidr := range p.PodCIDRs {
			n.others = append(n.others, nft.RangeOf(cidr))
		}
	}
	n.others = nft.Merge(n.others)

	// An offloaded packet skips the rule that keeps it from leaving unencrypted.
	if direct && !backend.Encrypted {
		n.uplinks = []netip.Addr{t.Self.Underlay, t.Self.Alternate}
	}
	return n
}

func (n network) equal(o network) bool {
	return slices.Equal(n.own, o.own) && slices.Equal(n.others, o.others) && slices.Equal(n.uplinks, o.uplinks)
}

func (n network) owns(a netip.Addr) bool {
	return slices.ContainsFunc(n.own, func(cidr netip.Prefix) bool { return cidr.Contains(a) })
}

// A link is a device of the flowtable.
type link struct {
	name  string
	index int

	// mac is the MAC address of the pod behind a bridge port. The kernel picks an offloaded connection's port by the FDB
	// entry for it, and packets from this port then skip the source address check. So the entry must not move to a pod
	// that forges the MAC address.
	mac string
}

// A host has the links that may be devices of the flowtable.
type host struct {
	bridge  link   // of the pods; may be zero
	outside []link // lead to other nodes
	pods    []pod

	secondTunnel string // a device that exists only while the network changes its tunnel
	constraints
}

// constraints are the facts that limit offloading and that change without a link event.
type constraints struct {
	conflict string // why the flowtable timeouts, which are host-wide, are not ours to set

	// isolated has the pod IPs that a policy selects. A policy tells replies from new connections by conntrack, so
	// these pods would not survive the early loss of an entry.
	isolated map[netip.Addr]bool
}

func (c constraints) equal(o constraints) bool {
	return c.conflict == o.conflict && maps.Equal(c.isolated, o.isolated)
}

// pauseReason returns why nothing may be offloaded, or "".
func (h host) pauseReason() string {
	if h.secondTunnel != "" { // conntrack would see only one direction of a connection
		return "the tunnel is changing, and the node also receives on " + h.secondTunnel
	}
	return h.conflict
}

// A pod is the host-side link of a local pod, with the pod's IPs.
type pod struct {
	link
	bridged bool
	addrs   []netip.Addr

	// limited means that the pod's packets pass an ifb device, after which they skip the flowtable. Conntrack would see
	// only one direction, treat its data as unacknowledged, and forget an idle stream after five minutes.
	limited bool
}

// A layout is a desired or observed state of the kernel.
type layout struct {
	table  nft.Table
	links  []link // sorted by name
	bridge int    // index of the link whose ports have the pods; only desired
	paused bool   // the table must not exist
	flawed bool   // the flowtable or its sysctls differ in another way; only observed
}

func (l layout) equal(o layout) bool {
	return l.paused == o.paused && l.flawed == o.flawed && slices.Equal(l.links, o.links) && l.table.Equal(o.table)
}

// layout returns the desired state for the host. It prefers older pods, which have lower ifindexes, so that pods that
// come and go do not displace others.
func (h host) layout(n network) (l layout, s Status) {
	if reason := h.pauseReason(); reason != "" {
		return layout{paused: true}, Status{Paused: reason}
	}

	l.links, l.bridge = slices.Clone(h.outside), h.bridge.index
	if h.bridge != (link{}) && !slices.Contains(l.links, h.bridge) {
		l.links = append(l.links, h.bridge)
	}

	claims := map[string]int{}
	for _, p := range h.pods {
		claims[p.mac]++
	}

	addresses := slices.Clone(n.others)
	slices.SortFunc(h.pods, func(a, b pod) int { return cmp.Compare(a.index, b.index) })
	for _, p := range h.pods {
		isolated := slices.ContainsFunc(p.addrs, func(a netip.Addr) bool { return h.isolated[a] })
		ambiguousMAC := p.bridged && (p.mac == "" || claims[p.mac] > 1)
		if len(l.links) == maxLinks || p.limited || isolated || !slices.ContainsFunc(p.addrs, n.owns) || ambiguousMAC {
			s.Omitted++
			continue
		}

		s.Pods++
		l.links = append(l.links, p.link)
		for _, a := range p.addrs {
			if n.owns(a) {
				addresses = append(addresses, nft.Range{First: a, Last: a})
			}
		}
	}

	slices.SortFunc(l.links, func(a, b link) int { return cmp.Compare(a.name, b.name) })
	l.table = nft.Table{Active: true, Chains: chains(h.bridge.name), Sets: sets(l.links, nft.Merge(addresses))}
	return l, s
}

// These are the names of the sets.
const (
	linkSet = "links"
	podSet4 = "pods4"
	podSet6 = "pods6"
)

func sets(links []link, addresses []nft.Range) map[string]nft.Set {
	var names []nft.Key
	for _, l := range links {
		names = append(names, nft.Key{Bytes: string(nft.LinkName(l.name))})
	}

	return map[string]nft.Set{
		linkSet: {Type: nft.SetType{}.Of(nft.InLink), Keys: names},
		podSet4: {Type: nft.SetType{Ranges: true}.Of(nft.Dest4), Keys: nft.RangeKeys(addresses, 32)},
		podSet6: {Type: nft.SetType{Ranges: true}.Of(nft.Dest6), Keys: nft.RangeKeys(addresses, 128)},
	}
}
