package filter

import (
	"encoding/binary"
	"fmt"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
)

// layOut adds the chains. Earlier releases rewrite only the ones named here, so another chain at a hook stays in force
// after a rollback, and must be harmless then.
//
// Each pod packet passes eight of these chains on its way to another node, and a set lookup adds about half a percent
// to the cost of that path. So the usual packets leave each chain at its first rules.
func (t *table) layOut() {
	prerouting := t.Chain("prerouting", nft.Filter(nft.Prerouting, ruleset.PriorityRaw))
	output := t.Chain("output", nft.Filter(nft.Output, ruleset.PriorityRaw))
	input := t.Chain("input", nft.Filter(nft.Input, ruleset.PriorityFilter))
	lastInput := t.Chain("last_input", nft.Filter(nft.Input, afterIPVS))
	forward := t.Chain("forward", nft.Filter(nft.Forward, beforeKubeProxy))

	// These chains receive the packets to any of the tunnels.
	toNode, through := t.Chain("tunnel_input", nft.Hook{}), t.Chain("tunnel_forward", nft.Hook{})

	t.excludeForgedPods(prerouting, forward)

	if t.config.tunnel != (tunnelID{}) {
		t.untrackRoutedClients(forward)
		t.passOtherPorts(prerouting, input, forward)
		if !t.config.trackOutput || len(t.redirectable()) > 0 {
			t.passOtherPorts(output)
		}
		t.excludeRedirected(output, through, lastInput)
		t.skipTracking(prerouting, output)
		if !t.config.noFIB {
			t.learnUplinks(prerouting)
			t.excludeForgedNodes(prerouting, through)
		}

		t.passNodes(input)
		t.selectTunnels(input, toNode)
		t.selectTunnels(forward, through)
		t.selectPeerPorts(forward, through)
		t.excludePods(toNode, through)
		if !t.config.admitAll {
			t.excludeUnknownSources(toNode)
			t.excludeOtherAddresses(toNode)
		}
		t.excludeGuests(through)
	}

	t.OmitEmpty(prerouting, output, input, lastInput, forward)
	t.layOutNAT()
}

// tunnels returns the configured tunnel and the others in use. A tunnel for IPv6-in-IP also covers IPv4-in-IP.
func (t *table) tunnels() []tunnelID {
	all := []tunnelID{t.config.tunnel}
	if t.config.tunnel.Protocol == tunnels.IPv6InIP {
		all = append(all, tunnelID{Protocol: tunnels.IPv4InIP})
	}
	return append(all, t.config.others...)
}

// forgeable returns the tunnels that don't verify their senders.
func (t *table) forgeable() []tunnelID {
	if t.config.authenticated {
		return t.config.others
	}
	return t.tunnels()
}

// portsOrProtocols returns the distinct ports of all tunnels, sorted, or their IP protocols.
func (t *table) portsOrProtocols() (all []tunnelID) {
	for _, port := range t.config.peerPorts {
		all = append(all, tunnelID{Port: port})
	}
	for _, u := range t.tunnels() {
		all = append(all, tunnelID{Port: u.Port, Protocol: u.Protocol})
	}

	slices.SortStableFunc(all, func(a, b tunnelID) int { return a.Port - b.Port })
	return slices.Compact(all)
}

// passOtherPorts accepts the packets that the later rules of the chains cannot match.
func (t *table) passOtherPorts(chains ...ruleset.Chain) {
	comment := "pass packets to other ports"
	if t.config.tunnel.Protocol != 0 {
		comment = "pass packets of other protocols"
	}

	for _, c := range chains {
		c.Rule(comment, t.otherPorts(), nft.Accept())
	}
}

// otherPorts matches packets that belong to no tunnel. It tests the port without the protocol, because the kernel
// compares two packet bytes without a function call.
func (t *table) otherPorts() (others nft.Expr) {
	for _, u := range t.portsOrProtocols() {
		if u.Protocol != 0 {
			others = append(others, nft.IsNot(nft.Protocol, byte(u.Protocol))...)
		} else {
			others = append(others, nft.IsNot(nft.Port, portBytes(u.Port)...)...)
		}
	}
	return others
}

// passNodes is the fast path: it accepts packets that other nodes send to this one through an uplink. That skips only
// the drop of sources in a Pod CIDR, and a pod that reaches an uplink could as well forge any other node's IP.
func (t *table) passNodes(input ruleset.Chain) {
	own := t.config.address
	if !own.IsValid() {
		return
	}

	f := ruleset.Families()[ruleset.FamilyOf(own)]
	ofNode := slices.Concat(f.Only(), nft.Is(f.Dest, own.AsSlice()...))
	isNode := nft.In(nodeGroup.set(f), f.Source)
	if link := t.config.uplink; link != "" { // saves a look-up
		input.Rule("pass packets of nodes from "+link, ofNode, arrivesOn(link), isNode, nft.Accept())
	}

	for _, link := range t.config.inside { // the set may have the device of another tunnel
		ofNode = append(ofNode, nft.IsNot(nft.InLink, nft.LinkName(link)...)...)
	}
	input.Rule("pass packets of nodes from uplinks", ofNode, nft.In(uplinksSet, nft.InLink), isNode, nft.Accept())
}

func (u tunnelID) comment(what string) string {
	if u.Protocol != 0 {
		return fmt.Sprintf("%s, protocol %d", what, u.Protocol)
	}
	if u.VNI == 0 {
		return fmt.Sprintf("%s, port %d", what, u.Port)
	}
	return fmt.Sprintf("%s, port %d, VNI %d", what, u.Port, u.VNI)
}

// skipTracking exempts the packets between this node and the other nodes, but not packets that the host forwards.
func (t *table) skipTracking(prerouting, output ruleset.Chain) {
	own := t.config.address
	for _, u := range t.tunnels() {
		comment := u.comment("do not track tunnel packets")
		for i, f := range ruleset.Families() {
			if !t.config.trackInput && own.IsValid() && ruleset.FamilyOf(own) == i {
				toNode := slices.Concat(inGroup(nodeGroup, f, f.Source), nft.Is(f.Dest, own.AsSlice()...))
				prerouting.Rule(comment, u.regularPackets(), toNode, nft.NoTrack())
			}
			if !t.config.trackOutput {
				output.Rule(comment, u.regularPackets(), inGroup(nodeGroup, f, f.Dest), nft.NoTrack(), nft.Accept())
			}
		}
	}
}

// learnUplinks records a link that is not in the set of uplinks if it delivers a datagram of a node, and the route to
// that node leads through it. A pod cannot cause that. Before Linux 5.19 only this hook can look up the route.
func (t *table) learnUplinks(prerouting ruleset.Chain) {
	if link := t.config.uplink; link != "" {
		prerouting.Rule("pass packets from "+link, arrivesOn(link), nft.Accept())
	}

	f := ruleset.Families()[ruleset.FamilyOf(t.config.address)]
	for _, u := range t.portsOrProtocols() {
		ofNode := slices.Concat(nft.NotIn(uplinksSet, nft.InLink), inGroup(nodeGroup, f, f.Source))
		prerouting.Rule(u.comment("learn new uplinks"), u.packets(), ofNode, fromItsRoute(),
			nft.Remember(learnedSet, nft.InLink))
	}
}

// selectPeerPorts passes on only the datagrams to nodes. Otherwise a node that advertises port 53 would block DNS.
func (t *table) selectPeerPorts(from, to ruleset.Chain) {
	check := nft.Goto(to.Name)
	for _, port := range t.config.peerPorts {
		u := tunnelID{Port: port}
		for _, f := range ruleset.Families() {
			from.Rule(u.comment("check packets to nodes"), u.toPort(), inGroup(nodeGroup, f, f.Dest), check)
		}
	}
}

// selectTunnels sends tunnel packets to another chain. Without conntrack, fragments are not reassembled before the
// hooks, so it also sends on a first fragment that ends before the VNI.
func (t *table) selectTunnels(from, to ruleset.Chain) {
	check := nft.Goto(to.Name)
	for _, u := range t.forgeable() {
		from.Rule(u.comment("check tunnel packets"), u.packets(), check)
	}

	var ports []int
	for _, u := range t.forgeable() {
		if u.VNI != 0 && !slices.Contains(ports, u.Port) {
			ports = append(ports, u.Port)
			from.Rule("pass other packets to the port", u.toPort(), nft.IsNot(nft.VNI, u.vni()...), nft.Accept())
			from.Rule("check fragments that hide the VNI", u.longEnough(), check)
		}
	}
}

// excludePods drops the tunnel packets that pods send to this node, or through it to anything but a pod. Every link
// that is not an uplink counts as a pod's link, so the rules do not change for a new pod.
func (t *table) excludePods(toNode, through ruleset.Chain) {
	drop := nft.Drop()
	for i, f := range ruleset.Families() {
		for _, to := range t.podLookups(i, f.Dest) {
			through.Rule("pass packets to "+to.comment, f.Only(), to.matches(), nft.Return())
		}
		if len(t.config.podCIDRs) == 0 { // The pods belong to another network, so only nodes are known.
			through.Rule("pass packets to others than nodes", f.Only(), nft.NotIn(nodeGroup.set(f), f.Dest), nft.Return())
		}
	}

	through.Rule("pass frames of layer 2 segments",
		ruleset.OfSegment(nft.InGroup), ruleset.OfSegment(nft.OutGroup), nft.Return())

	for _, c := range []ruleset.Chain{toNode, through} {
		for _, link := range t.config.inside {
			c.Rule("drop tunnel packets from "+link, arrivesOn(link), drop)
		}
		unknown := slices.Concat(nft.NotIn(uplinksSet, nft.InLink), nft.NotIn(learnedSet, nft.InLink))
		c.Rule("drop tunnel packets from links that are not uplinks", unknown, drop)
		for i, f := range ruleset.Families() {
			for _, of := range t.podLookups(i, f.Source) {
				c.Rule("drop tunnel packets of "+of.comment, f.Only(), of.matches(), drop)
			}
		}
	}

	// A remote pod can send tunnel packets to our pods' gateway. Its node passes them as packets to pods, and on a direct
	// path they arrive on an uplink.
	for i, f := range ruleset.Families() {
		only := f.Only()
		if own := t.config.address; own.IsValid() && ruleset.FamilyOf(own) == i { // saves the look-ups for real packets
			only = append(only, nft.IsNot(f.Dest, own.AsSlice()...)...)
		}
		for _, to := range t.podLookups(i, f.Dest) {
			toNode.Rule("drop tunnel packets to the gateway of "+to.comment, only, to.matches(), drop)
		}
	}
}

// excludeUnknownSources drops tunnel packets that don't come from a node. It records the source in a separate rule,
// because the kernel abandons a rule if the set is full.
func (t *table) excludeUnknownSources(toNode ruleset.Chain) {
	for _, f := range ruleset.Families() {
		unknown := slices.Concat(f.Only(), nft.NotIn(nodeGroup.set(f), f.Source))
		toNode.Rule("record unknown nodes", unknown, nft.Remember(unknownSourcesSet+f.Name, f.Source))
		toNode.Rule(dropUnknownSources, unknown, nft.Drop())
	}
}

// A podLookup looks up an address in one of the Pod CIDR sets.
type podLookup struct {
	comment, set string
	key          nft.Field
}

func (l podLookup) matches() nft.Expr { return nft.In(l.set, l.key) }

// podLookups returns set lookups, one of which matches if the address is a pod IP.
func (t *table) podLookups(family int, address nft.Field) []podLookup {
	f := ruleset.Families()[family]
	all := []podLookup{{"pods", podGroup.set(f), address}}
	if bits := t.config.blockBits[family]; bits != 0 {
		comment := fmt.Sprintf("pods in blocks of /%d", bits)
		all = append(all, podLookup{comment, blockGroup.set(f), address.Prefix(bits)})
	}
	return all
}

// outsideOfPods matches the packets of a family whose address is outside of all Pod CIDRs.
func (t *table) outsideOfPods(family int, address nft.Field) (others nft.Expr) {
	for _, of := range t.podLookups(family, address) {
		others = append(others, nft.NotIn(of.set, of.key)...)
	}
	return others
}

// inGroup matches packets of a family whose address is in a group.
func inGroup(g group, f ruleset.Family, address nft.Field) nft.Expr {
	return slices.Concat(f.Only(), nft.In(g.set(f), address))
}

// arrivesOn matches packets from a link.
func arrivesOn(link string) nft.Expr { return nft.Is(nft.InLink, nft.LinkName(link)...) }

// leavesOn matches packets to a link.
func leavesOn(link string) nft.Expr { return nft.Is(nft.OutLink, nft.LinkName(link)...) }

// toPort matches packets to the port of the tunnel.
func (u tunnelID) toPort() nft.Expr {
	return slices.Concat(nft.Is(nft.Protocol, unix.IPPROTO_UDP), nft.Is(nft.Port, portBytes(u.Port)...))
}

func portBytes(port int) []byte { return binary.BigEndian.AppendUint16(nil, uint16(port)) }

// packets matches packets of the tunnel. Other networks may use the port of a VXLAN network.
func (u tunnelID) packets() nft.Expr {
	if u.Protocol != 0 {
		return nft.Is(nft.Protocol, byte(u.Protocol))
	}
	if u.VNI == 0 {
		return u.toPort()
	}
	return slices.Concat(u.toPort(), nft.Is(nft.VNI, u.vni()...))
}

// regularPackets is like packets, but also requires that the reserved byte after the VNI is zero, because the kernel
// loads four bytes faster than three. A sender can choose that byte, so no rule that drops may use this match.
func (u tunnelID) regularPackets() nft.Expr {
	if u.Protocol != 0 || u.VNI == 0 {
		return u.packets()
	}
	return slices.Concat(u.toPort(), nft.Is(nft.VNIWord, append(u.vni(), 0)...))
}

// vni returns the VNI's three bytes as they appear in the VXLAN header.
func (u tunnelID) vni() []byte { return binary.BigEndian.AppendUint32(nil, uint32(u.VNI))[1:] }

// longEnough matches datagrams to the port that have at least 16 bytes, which is a UDP and a VXLAN header.
func (u tunnelID) longEnough() nft.Expr {
	return slices.Concat(u.toPort(), nft.AtLeast(nft.UDPLength, 0, 16))
}
