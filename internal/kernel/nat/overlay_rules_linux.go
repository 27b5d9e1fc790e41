package nat

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

const dropStrangers = "drop tunnel packets of unknown nodes"

// layOut adds the chains. Earlier releases rewrite only these chains, so another chain at a hook would stay in force
// after a rollback.
//
// Each packet of a pod passes seven of these chains on its way to another node, and a look-up in a set costs about half
// a percent of that way. So the usual packets leave each chain at its first rules.
func (o *Overlay) layOut() {
	arriving := o.table.chain("prerouting", nft.Filter(nft.Prerouting, priorityRaw))
	leaving := o.table.chain("output", nft.Filter(nft.Output, priorityRaw))
	local := o.table.chain("input", nft.Filter(nft.Input, priorityFilter))
	forward := o.table.chain("forward", nft.Filter(nft.Forward, priorityFilter))
	post := o.table.chain("postrouting", nft.NAT(nft.Postrouting, prioritySNAT))

	// These chains receive the packets to any of the tunnels.
	toNode, through := o.table.chain("tunnel_input", nft.Hook{}), o.table.chain("tunnel_forward", nft.Hook{})

	if o.config.Tunnel != (Tunnel{}) {
		o.passOtherPorts(arriving, local, forward)
		if !o.config.TrackLeaving {
			o.passOtherPorts(leaving)
		}
		o.skipTracking(arriving, leaving)
		if !o.config.NoFIB {
			o.learnUplinks(arriving)
		}
		o.passNodes(local)
		o.selectTunnels(local, toNode)
		o.selectTunnels(forward, through)
		o.selectPeerPorts(forward, through)
		o.excludePods(toNode, through)
		if !o.config.AdmitAll {
			o.excludeStrangers(toNode)
		}
	}
	if !o.config.KeepSources {
		o.masquerade(post)
	}
	o.table.omitEmpty(arriving, leaving, local, forward)
}

func (o *Overlay) tunnels() []Tunnel { return append([]Tunnel{o.config.Tunnel}, o.config.Others...) }

// ports returns the ports of all tunnels, sorted.
func (o *Overlay) ports() []int {
	ports := slices.Clone(o.config.PeerPorts)
	for _, t := range o.tunnels() {
		ports = append(ports, t.Port)
	}
	slices.Sort(ports)
	return slices.Compact(ports)
}

// passOtherPorts accepts the packets that the later rules of the chains cannot match. It does not test the protocol,
// because the kernel compares two bytes of a packet without a call.
func (o *Overlay) passOtherPorts(chains ...chain) {
	var others nft.Expr
	for _, port := range o.ports() {
		others = append(others, nft.IsNot(nft.Port, portBytes(port)...)...)
	}
	for _, c := range chains {
		c.rule("pass packets to other ports", others, nft.Accept())
	}
}

// passNodes accepts the packets of other nodes to this node on an uplink. Of the later rules only the one for sources
// in a Pod CIDR could drop them, and a pod that reaches an uplink could as well forge the address of any other node.
func (o *Overlay) passNodes(local chain) {
	own := o.config.Address
	if !own.IsValid() {
		return
	}
	f := families()[familyOf(own)]
	ofNode := slices.Concat(f.only(), nft.Is(f.dest, own.AsSlice()...))
	isNode := nft.In(o.groups[Nodes][familyOf(own)].Name, f.source)
	if link := o.config.Uplink; link != "" { // saves a look-up
		local.rule("pass packets of nodes from "+link, ofNode, arrivesOn(link), isNode, nft.Accept())
	}
	for _, link := range o.config.Inside { // the set may have the device of another tunnel
		ofNode = append(ofNode, nft.IsNot(nft.InLink, nft.LinkName(link)...)...)
	}
	local.rule("pass packets of nodes from uplinks", ofNode, nft.In(uplinksSet, nft.InLink), isNode, nft.Accept())
}

func (t Tunnel) comment(what string) string {
	if t.VNI == 0 {
		return fmt.Sprintf("%s, port %d", what, t.Port)
	}
	return fmt.Sprintf("%s, port %d, VNI %d", what, t.Port, t.VNI)
}

// skipTracking exempts the packets between this node and the other nodes, but not packets that the host forwards.
func (o *Overlay) skipTracking(arriving, leaving chain) {
	own := o.config.Address
	for _, t := range o.tunnels() {
		comment := t.comment("do not track tunnel packets")
		for i, f := range families() {
			nodes := o.groups[Nodes][i]
			if !o.config.TrackArriving && own.IsValid() && familyOf(own) == i {
				toNode := slices.Concat(f.member(nodes, f.source), nft.Is(f.dest, own.AsSlice()...))
				arriving.rule(comment, t.packets(), toNode, nft.NoTrack())
			}
			if !o.config.TrackLeaving {
				leaving.rule(comment, t.packets(), f.member(nodes, f.dest), nft.NoTrack(), nft.Accept())
			}
		}
	}
}

// learnUplinks records a link that is not in the set of uplinks if it delivers a datagram of a node, and the route to
// that node leads through it. A pod cannot cause that. Before Linux 5.19 only this hook can look up the route.
func (o *Overlay) learnUplinks(arriving chain) {
	if link := o.config.Uplink; link != "" {
		arriving.rule("pass packets from "+link, arrivesOn(link), nft.Accept())
	}
	i := familyOf(o.config.Address)
	f := families()[i]
	for _, port := range o.ports() {
		t := Tunnel{Port: port}
		ofNode := slices.Concat(nft.NotIn(uplinksSet, nft.InLink), f.member(o.groups[Nodes][i], f.source))
		arriving.rule(t.comment("learn new uplinks"), t.toPort(), ofNode,
			nft.IsNot(nft.ReverseLink, 0, 0, 0, 0), nft.Remember(learnedSet, nft.InLink))
	}
}

// selectPeerPorts passes on only the datagrams to nodes. Otherwise a node that advertises port 53 would block DNS.
func (o *Overlay) selectPeerPorts(from, to chain) {
	check := nft.Goto(to.name)
	for _, port := range o.config.PeerPorts {
		t := Tunnel{Port: port}
		for i, f := range families() {
			from.rule(t.comment("check packets to nodes"), t.toPort(), f.member(o.groups[Nodes][i], f.dest), check)
		}
	}
}

// selectTunnels passes the packets of the tunnels to another chain. Without connection tracking, fragments are not
// joined before the hooks, so it also passes on a first fragment that ends before the VNI.
func (o *Overlay) selectTunnels(from, to chain) {
	check := nft.Goto(to.name)
	for _, t := range o.tunnels() {
		from.rule(t.comment("check tunnel packets"), t.packets(), check)
	}
	var ports []int
	for _, t := range o.tunnels() {
		if t.VNI != 0 && !slices.Contains(ports, t.Port) {
			ports = append(ports, t.Port)
			from.rule("pass other packets to the port", t.toPort(), nft.IsNot(nft.VNI, t.vni()...), nft.Accept())
			from.rule("check fragments that hide the VNI", t.longEnough(), check)
		}
	}
}

// excludePods drops the packets of pods to this node, and through it to any destination but pods. Every link that
// is not an uplink counts as the link of a pod, so the rules do not change for a new pod.
func (o *Overlay) excludePods(toNode, through chain) {
	drop := slices.Concat(nft.Counter(), nft.Drop())
	for i, f := range families() {
		for _, to := range o.pods(i, f.dest) {
			through.rule("pass packets to "+to.comment, f.only(), to.matches(), nft.Return())
		}
	}
	for _, c := range []chain{toNode, through} {
		for _, link := range o.config.Inside {
			c.rule("drop tunnel packets from "+link, arrivesOn(link), drop)
		}
		unknown := slices.Concat(nft.NotIn(uplinksSet, nft.InLink), nft.NotIn(learnedSet, nft.InLink))
		c.rule("drop tunnel packets from links that are not uplinks", unknown, drop)
		for i, f := range families() {
			for _, of := range o.pods(i, f.source) {
				c.rule("drop tunnel packets of "+of.comment, f.only(), of.matches(), drop)
			}
		}
	}
	// The node of a pod passes these as packets to pods, and on a direct path they arrive on an uplink.
	for i, f := range families() {
		only := f.only()
		if own := o.config.Address; own.IsValid() && familyOf(own) == i { // saves the look-ups for real packets
			only = append(only, nft.IsNot(f.dest, own.AsSlice()...)...)
		}
		for _, to := range o.pods(i, f.dest) {
			toNode.rule("drop tunnel packets to the gateway of "+to.comment, only, to.matches(), drop)
		}
	}
}

// excludeStrangers records the source in a rule of its own, because a rule ends if the set is full.
func (o *Overlay) excludeStrangers(toNode chain) {
	for i, f := range families() {
		stranger := slices.Concat(f.only(), nft.NotIn(o.groups[Nodes][i].Name, f.source))
		toNode.rule("record unknown nodes", stranger, nft.Remember(strangersSet+f.name, f.source))
		toNode.rule(dropStrangers, stranger, nft.Counter(), nft.Drop())
	}
}

// kubeProxyMark is on the packets that kube-proxy masquerades. Its own rule has to see them, because it also clears the
// mark, which the outer packet would inherit.
const kubeProxyMark = 0x4000

func (o *Overlay) masquerade(post chain) {
	if node := o.config.MasqueradedNode; node.IsValid() {
		post.rule("let replies to the node pass its strict rp_filter", families()[0].only(),
			nft.Is(nft.Source4, node.AsSlice()...), nft.Is(nft.OutLink, nft.LinkName(o.config.Device)...),
			nft.Lacks(nft.Mark, kubeProxyMark), nft.Masquerade())
	}
	for i, f := range families() {
		for _, to := range o.pods(i, f.dest) {
			post.rule("keep the source of packets to "+to.comment, f.only(), to.matches(), nft.Return())
		}
		exempt := o.groups[Exempt][i]
		post.rule("keep the source of packets to set "+exempt.Name, f.member(exempt, f.dest), nft.Return())
		o.followRoutes(post, i)
		for _, of := range o.pods(i, f.source) {
			post.rule("masquerade the rest", f.only(), of.matches(), nft.Masquerade())
		}
	}
}

// followRoutes adds the rules for the Sources of a family. Masquerading ignores the source address of a route.
func (o *Overlay) followRoutes(post chain, family int) {
	f := families()[family]
	routes := slices.DeleteFunc(slices.Clone(o.config.Sources), func(r SourceRoute) bool {
		return familyOf(r.To.Addr()) != family
	})
	if len(routes) == 0 {
		return
	}
	var others nft.Expr
	for _, of := range o.pods(family, f.source) {
		others = append(others, nft.NotIn(of.set, of.key)...)
	}
	post.rule("keep the source of packets that are not of pods", f.only(), others, nft.Return())
	for _, r := range routes {
		to := f.only()
		if r.To.Bits() > 0 {
			to = append(to, nft.Within(f.dest, r.To)...)
		}
		post.rule("use the source of the route to "+r.To.String(),
			to, nft.Is(nft.OutLink, nft.LinkName(r.Link)...), f.translateSource(r.Source))
	}
}

func (f family) translateSource(to netip.Addr) nft.Expr {
	if !to.IsValid() {
		return nft.Masquerade()
	}
	return nft.SNAT(f.proto, to)
}

// A podLookup searches an address in one of the sets of pods.
type podLookup struct {
	comment, set string
	key          nft.Field
}

func (l podLookup) matches() nft.Expr { return nft.In(l.set, l.key) }

// pods returns look-ups, of which one matches if the address belongs to a pod.
func (o *Overlay) pods(family int, address nft.Field) []podLookup {
	all := []podLookup{{"pods", o.groups[Pods][family].Name, address}}
	if bits := o.config.BlockBits[family]; bits != 0 {
		comment := fmt.Sprintf("pods in blocks of /%d", bits)
		all = append(all, podLookup{comment, o.groups[Blocks][family].Name, address.Prefix(bits)})
	}
	return all
}

// member matches packets of the family whose address is in a set.
func (f family) member(s *set, address nft.Field) nft.Expr {
	return slices.Concat(f.only(), nft.In(s.Name, address))
}

// arrivesOn matches packets from a link.
func arrivesOn(link string) nft.Expr { return nft.Is(nft.InLink, nft.LinkName(link)...) }

// toPort matches packets to the port of the tunnel.
func (t Tunnel) toPort() nft.Expr {
	return slices.Concat(nft.Is(nft.Protocol, unix.IPPROTO_UDP), nft.Is(nft.Port, portBytes(t.Port)...))
}

func portBytes(port int) []byte { return binary.BigEndian.AppendUint16(nil, uint16(port)) }

// packets matches packets of the tunnel. Other networks may use the port of a VXLAN network.
func (t Tunnel) packets() nft.Expr {
	if t.VNI == 0 {
		return t.toPort()
	}
	return slices.Concat(t.toPort(), nft.Is(nft.VNI, t.vni()...))
}

func (t Tunnel) vni() []byte { return binary.BigEndian.AppendUint32(nil, uint32(t.VNI))[1:] }

// longEnough matches datagrams to the port that have room for a header of VXLAN.
func (t Tunnel) longEnough() nft.Expr {
	return slices.Concat(t.toPort(), nft.AtLeast(nft.UDPLength, 0, 16))
}

// Drops reads the counters. A missing table has not dropped packets.
func (o *Overlay) Drops() (d OverlayDrops, err error) {
	rules, err := o.table.conn.Rules("")
	if err != nil {
		return d, err
	}
	for _, r := range rules {
		if r.Comment == dropStrangers {
			d.OfStrangers += r.Packets()
		} else {
			d.OfPods += r.Packets()
		}
	}
	for _, f := range families() {
		members, err := o.table.conn.Elements(strangersSet + f.name)
		if err != nil {
			return d, err
		}
		for _, r := range ranges(members, false) {
			d.Strangers = append(d.Strangers, r.First)
		}
	}
	return d, nil
}

// HasHostPorts reports whether a plugin has mapped ports with nftables or iptables-nft in the namespace of the
// calling thread.
func HasHostPorts() bool {
	own, err := nft.Open(nil, unix.NFPROTO_INET, PortsTable)
	if err != nil {
		return false
	}
	defer own.Close()
	found, _ := own.Exists()
	for _, f := range families() {
		table, _ := own.Beside(f.proto, "cni_hostport").Exists()
		chain, _ := own.Beside(f.proto, "nat").HasChain(referencePortsChain)
		found = found || table || chain
	}
	return found
}
