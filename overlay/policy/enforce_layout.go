package policy

import (
	"encoding/binary"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// These are constants of Linux and of ICMPv6.
const (
	familyINet   = 1
	familyIPv4   = 2
	familyBridge = 7
	familyIPv6   = 10

	stateRelated   = 1 << 2
	stateNew       = 1 << 3
	statusExpected = 1 << 0
	statusSNAT     = 1 << 4
	statusDNAT     = 1 << 5

	packetHost      = 0
	packetBroadcast = 1
	packetMulticast = 2

	icmpv6                = 58
	routerSolicitation    = 133
	neighborSolicitation  = 135
	neighborAdvertisement = 136
)

// family has the values that differ between IPv4 and IPv6.
type family struct {
	suffix       string // appended to set names
	bits         int
	only         nft.Expr // matches the packets of this family
	source, dest nft.Field
	client       nft.Field // the source of a request before SNAT
}

func families() []family {
	return []family{
		{
			suffix: "_v4", bits: 32, only: nft.Is(nft.Family, familyIPv4),
			source: nft.Source4, dest: nft.Dest4, client: nft.OriginalSource4,
		},
		{
			suffix: "_v6", bits: 128, only: nft.Is(nft.Family, familyIPv6),
			source: nft.Source6, dest: nft.Dest6, client: nft.OriginalSource6,
		},
	}
}

// A packetPath is either the requests or the replies of the connections in one direction. Every packet gets a verdict,
// so new rules apply to open connections at once, without a change to conntrack. On both paths, the hooks see
// the client's real IP and, for a Service, the backend's IP and port.
type packetPath struct {
	direction
	replies   bool // from the server to the client
	afterSNAT bool // only conntrack still has the client's IP; for egress to the node
}

func packetPaths() []packetPath {
	return []packetPath{
		{direction: ingress}, {direction: ingress, replies: true}, {direction: egress}, {direction: egress, replies: true},
	}
}

// name returns the name of a chain for this path.
func (w packetPath) name(chain string) string {
	if w.replies {
		return chain + "_replies"
	}
	return chain
}

func (w packetPath) String() string { return w.name(w.direction.String()) }

// ends returns the header fields that hold the IPs of the local pod and of its peer.
func (w packetPath) ends(f family) (pod, peer nft.Field) {
	if w.afterSNAT && w.replies {
		return f.client, f.source
	}
	if w.afterSNAT {
		return f.client, f.dest
	}
	if (w.direction == ingress) != w.replies {
		return f.dest, f.source
	}
	return f.source, f.dest
}

// port returns the header field that holds the server's port.
func (w packetPath) port() nft.Field {
	if w.replies {
		return nft.SourcePort
	}
	return nft.Port
}

// These methods return the names of the sets that always exist.
func (f family) chains(w packetPath) string  { return w.String() + f.suffix }
func (f family) isolated(d direction) string { return "isolated_" + d.String() + f.suffix }
func (f family) hairpins() string            { return "hairpins" + f.suffix }

// bridges is the set that contains the bridge while any pod is isolated.
const bridges = "bridges"

// A layout is a desired or observed state of the kernel.
type layout struct {
	nft.Table         // the sets of [isolatedPorts] are empty
	bypassed     bool // bridged packets skip the rules
	portsDrifted bool // the ports that the kernel isolates are not those of the isolated pods
	portsIntact  bool // they are as we left them, so any difference comes from a pod's link

	// portsWritten is only observed. It shows the engine that writes take effect, even if a drain deletes a pod between
	// any two observations.
	portsWritten isolatedPorts

	// epoch counts changes to isolated pods. Such a pod may have a new link even if its rules are the same.
	epoch uint64
	// changedIPs holds the IPs of these pods, and reusedIPs those that an attachment gave to another pod.
	changedIPs, reusedIPs epochs

	lacks lack     // the features that the kernel lacks; known only once it has refused a table
	ipvs  ipvsMode // only desired

	bounds [directions]bounds // only desired

	rules    *Rules // nil if observed
	revision uint64 // 0 if observed
}

// epochs maps IPs to the epoch of their last change.
type epochs map[netip.Addr]uint64

func (all epochs) has(a netip.Addr) bool { return all[a] != 0 }

// after returns a copy with the changes after an epoch.
func (all epochs) after(epoch uint64) epochs {
	later := epochs{}
	for a, at := range all {
		if at > epoch {
			later[a] = at
		}
	}
	return later
}

// noteChanges begins a new epoch if any touched IP is isolated. It forgets the changes up to the epoch written, which
// the kernel already has.
func (l *layout) noteChanges(touched map[netip.Addr]bool, written uint64) {
	next := l.epoch + 1
	l.changedIPs, l.reusedIPs = l.changedIPs.after(written), l.reusedIPs.after(written)

	for a, reused := range touched {
		if l.rules.isolates(a) {
			l.epoch, l.changedIPs[a] = next, next
		}
		if reused && l.rules.isolated[ingress][a] != nil {
			l.reusedIPs[a] = next
		}
	}
}

func (l layout) equal(o layout) bool {
	return l.bypassed == o.bypassed && l.portsDrifted == o.portsDrifted && l.epoch == o.epoch && l.Equal(o.Table)
}

// onlyLinksChanged reports whether the links of pods explain all that differs in an observed layout. A pod's link goes
// away long before its Pod does.
func (l layout) onlyLinksChanged(observed layout) bool {
	observed.portsDrifted = !observed.portsIntact
	return l.equal(observed)
}

// next returns the layout for new rules. It shares unchanged chains and peer sets with l.
func (l layout) next(r *Rules, c Config) layout {
	n := layout{
		rules: r, revision: l.revision + 1, lacks: l.lacks, ipvs: l.ipvs,
		epoch: l.epoch, changedIPs: l.changedIPs, reusedIPs: l.reusedIPs,
		Table: nft.Table{
			Active: true, Chains: make(map[string]nft.Chain, len(l.Chains)), Sets: make(map[string]nft.Set, len(l.Sets)),
		},
	}

	for d := range directions {
		n.bounds[d] = boundsOf(r.isolated[d])
	}
	sameBounds := l // the source of the chains whose rules contain the bounds
	if n.bounds != l.bounds {
		sameBounds = layout{}
	}

	add := func(name string, build func() nft.Chain) { n.addChain(l, name, build) }
	for _, w := range packetPaths() {
		n.addChain(sameBounds, w.String(), func() nft.Chain { return w.fixedChain(c, n.bounds[w.direction]) })
		chainWriter{packetPath: w, layout: n, last: l}.addAll()
	}
	add(multicast, multicastChain)
	add(anonymous, func() nft.Chain { return anonymousChain(c) })
	if !c.SkipOwnNode && len(r.isolated[egress]) > 0 {
		n.addChain(sameBounds, "to_node", func() nft.Chain { return inputChain(c, n.bounds[egress]) })
		add(toNodeAfterSNAT, func() nft.Chain {
			return nft.Chain{Rules: packetPath{direction: egress, afterSNAT: true}.inputRules(c)}
		})
		add("from_node", outputChain)
		add(fromNodeAfterSNAT, func() nft.Chain {
			return nft.Chain{Rules: packetPath{direction: egress, replies: true, afterSNAT: true}.verdicts(c)}
		})
	}

	for _, f := range families() {
		n.addPods(f)
		n.addComments(f)
		for name, g := range r.sets {
			keys, known := l.Sets[name+f.suffix]
			if !known || l.rules.sets[name] != g {
				keys = g.keys(f)
			}
			n.Sets[name+f.suffix] = keys
		}
	}

	n.addBridge(c.Bridge)
	n.addIPVS(c, add)
	n.addPickUps(add)
	n.addDenials(c, add)
	n.setForwardHooks()
	n.addSecondHooks()
	maps.Copy(n.Sets, isolatedPorts{}.sets())
	return n
}

// setForwardHooks hooks the fixed chains only while a pod is isolated, because each hook slows down every packet.
//
// The unhooked chains stay. Their rules keep conntrack on, so it knows the client of every connection that is already
// open when the first pod is isolated. They also tell a starting enforcer that the table was not flushed.
//
// Both chains are hooked together. Otherwise, after a rollback, the older enforcer would replace the whole table to
// hook the other one.
func (l layout) setForwardHooks() {
	var hook nft.Hook
	if l.rules.isolatesAny() {
		hook = nft.Filter(nft.Forward, 0)
	}

	for d := range directions {
		l.Chains[d.String()] = nft.Chain{Hook: hook, Rules: l.Chains[d.String()].Rules}
	}
}

// addChain adds a chain whose name determines its content. It calls build only if the last layout lacks the chain.
func (l layout) addChain(last layout, name string, build func() nft.Chain) {
	if _, done := l.Chains[name]; done {
		return
	}

	chain, known := last.Chains[name]
	if !known {
		chain = build()
	}
	l.Chains[name] = chain
}

// These are base chain priorities. Hooks with the same priority run in an order that depends on which came first.
const (
	afterIPVS         = 101  // in INPUT, IPVS chooses the backend at 99, and SNAT is at 100
	beforeIPVS        = -101 // in OUTPUT, DNAT is at -100, and IPVS gives a reply the Service's IP at -99
	beforeBrNetfilter = -200 // in the bridge family, where br_netfilter skips the other chains of priority 0
)

func rule(comment string, then nft.Expr, conditions ...nft.Expr) nft.Rule {
	return nft.NewRule(comment, slices.Concat(conditions...), then)
}

func isReply() nft.Expr { return nft.Is(nft.Direction, 1) } // IP_CT_DIR_REPLY

func isIPv6() nft.Expr { return nft.Is(nft.Family, familyIPv6) }

func isMulticast() nft.Expr {
	return nft.Between(nft.PacketType, []byte{packetBroadcast}, []byte{packetMulticast})
}

func isLinkLocal(address nft.Field) nft.Expr {
	linkLocal := nft.RangeOf(netip.MustParsePrefix("fe80::/10"))
	return nft.Between(address, linkLocal.First.AsSlice(), linkLocal.Last.AsSlice())
}

// acceptDiscovery accepts IPv6 neighbor discovery: the ICMPv6 types from first up to neighbor advertisement.
func acceptDiscovery(ipv6 nft.Expr, first byte) nft.Rule {
	return rule("neighbour discovery", nft.Accept(), ipv6, nft.Is(nft.Protocol, icmpv6),
		nft.Between(nft.ICMPType, []byte{first}, []byte{neighborAdvertisement}), nft.Is(nft.HopLimit, 255))
}

// acceptRelated accepts ICMP errors, and the connections that a conntrack helper such as FTP's expects.
func acceptRelated() []nft.Rule {
	return []nft.Rule{
		rule("related packets", nft.Accept(), nft.Has(nft.State, stateRelated)),
		rule("related connections", nft.Accept(), nft.Has(nft.Status, statusExpected)),
	}
}

// fixedChain returns the chain that sees every forwarded packet of the path. A packet must be accepted by the chains of
// both directions.
func (w packetPath) fixedChain(c Config, b bounds) nft.Chain {
	verdicts := append(w.acceptOutside(b, families()...), w.verdicts(c)...)
	if w.replies {
		return nft.Chain{Rules: verdicts}
	}

	replies := packetPath{direction: w.direction, replies: true}
	rules := []nft.Rule{rule("replies", nft.Goto(replies.String()), isReply())}
	if w.direction == ingress {
		// The cheap tests come first, so unicast IPv4 skips the set lookup. Its addresses always identify the pods.
		rules = append(rules,
			rule("packets that may be multicast", nft.Jump(multicast), nft.IsNot(nft.PacketType, packetHost)),
			checkClosedBridge(isIPv6()))
	}

	rules = append(rules, w.checkPickUp())
	return nft.Chain{Rules: append(rules, verdicts...)}
}

// multicast is the name of multicastChain.
const multicast = "multicast"

// multicastChain judges the broadcast and multicast packets that the table of ports cannot, and returns for all others.
func multicastChain() nft.Chain {
	return nft.Chain{Rules: []nft.Rule{
		rule("routed broadcast and multicast", nft.Drop(), isMulticast(), nft.In(enforcedBridges, nft.OutLink),
			nft.NotIn(bridges, nft.InLink)),
		checkClosedBridge(isMulticast()),
	}}
}

// checkClosedBridge returns the rule that leads the matching packets to anonymousChain, if their bridge needs it.
func checkClosedBridge(packets nft.Expr) nft.Rule {
	return rule("bridges without known ports", nft.Goto(anonymous), packets, nft.In(closedBridges, nft.OutLink))
}

// verdicts returns the rules that decide by the local pod's IP. The allowed packets of isolated pods need the fewest
// lookups, because most others have left at an earlier rule.
//
// The drop is here and has its own set, instead of ending each pod's chain. A packet that is in the hook during a
// commit may miss a replaced element of the verdict map, or find the new chain still empty.
func (w packetPath) verdicts(c Config) (rules []nft.Rule) {
	for _, f := range families() {
		pod, _ := w.ends(f)
		rules = append(rules, rule("exceptions of the pod", nft.VerdictMap(f.chains(w), pod), f.only), w.notIsolated(f))
	}

	rules = append(rules, w.denialRules(c, w.unenforced)...)
	for _, f := range families() {
		pod, _ := w.ends(f)
		rules = append(rules, rule("isolated pods", nft.Drop(), f.only, nft.In(f.isolated(w.direction), pod)))
	}
	return rules
}

func (w packetPath) notIsolated(f family) nft.Rule {
	pod, _ := w.ends(f)
	return rule("not isolated", nft.Accept(), f.only, nft.NotIn(f.isolated(w.direction), pod))
}

// anonymous is the name of anonymousChain.
const anonymous = "anonymous"

// anonymousChain drops the packets whose addresses do not identify the pods, on a bridge whose ports cannot be checked.
func anonymousChain(c Config) nft.Chain {
	return nft.Chain{Rules: slices.Concat(
		[]nft.Rule{acceptDiscovery(isIPv6(), neighborSolicitation)},
		acceptRelated(),
		[]nft.Rule{
			rule("broadcast and multicast", nft.Drop(), isMulticast()),
			rule("from link-local addresses", nft.Drop(), isIPv6(), isLinkLocal(nft.Source6)),
			rule("to link-local addresses", nft.Drop(), isIPv6(), isLinkLocal(nft.Dest6)),
		},
		packetPath{direction: ingress}.verdicts(c))}
}

// These chains judge the connections to the node whose source the host translates in its input hook.
const (
	toNodeAfterSNAT   = "to_node_after_snat"
	fromNodeAfterSNAT = "from_node_after_snat"
)

// inputChain applies egress policies to packets addressed to the node itself. A host's SNAT rule must not hide a pod.
func inputChain(c Config, b bounds) nft.Chain {
	w := packetPath{direction: egress}
	translated := rule("translated sources", nft.Goto(toNodeAfterSNAT), nft.Has(nft.Status, statusSNAT))
	shortcut := w.acceptOutside(b, families()[0]) // an IPv6 source may be the link-local address of an isolated pod

	rules := slices.Concat([]nft.Rule{translated}, shortcut, w.inputRules(c))
	return nft.Chain{Hook: nft.Filter(nft.Input, afterIPVS), Rules: rules}
}

func (w packetPath) inputRules(c Config) []nft.Rule {
	const comment = "link-local addresses of isolated pods"
	ethernet := nft.Is(nft.InLinkType, binary.NativeEndian.AppendUint16(nil, 1)...) // ARPHRD_ETHER
	source6, _ := w.ends(families()[1])

	return slices.Concat(
		[]nft.Rule{
			// A shortcut for most other traffic. It is IPv4 only, because an IPv6 source may be link-local.
			w.notIsolated(families()[0]),
			rule("connections of the node", nft.Accept(), isReply()),
			acceptDiscovery(isIPv6(), routerSolicitation),
		},
		acceptRelated(),
		[]nft.Rule{
			rule(comment, nft.Drop(), isIPv6(), isLinkLocal(source6), nft.In(egressLinks, nft.InLink)),
			rule(comment, nft.Drop(), isIPv6(), isLinkLocal(source6), nft.In(bridges, nft.InLink), ethernet,
				nft.In(egressMACs, nft.SourceMAC)),
		},
		w.verdicts(c))
}

// outputChain drops the node's replies on connections that are no longer allowed. It runs before NAT has restored the
// pod's IP in a reply.
func outputChain() nft.Chain {
	return nft.Chain{Hook: nft.Filter(nft.Output, beforeIPVS), Rules: []nft.Rule{
		rule("translated sources", nft.Goto(fromNodeAfterSNAT), isReply(), nft.Has(nft.Status, statusSNAT)),
		rule("replies", nft.Goto(packetPath{direction: egress, replies: true}.String()), isReply()),
		egress.checkPickUp(),
	}}
}

// addPods adds the verdict maps and sets that hold the isolated pod IPs of one family.
func (l layout) addPods(f family) {
	var hairpins []nft.Key
	for d := range directions {
		pods := f.jumps(l.rules.isolated[d])
		isolated := make([]nft.Key, len(pods))
		hairpins = slices.Grow(hairpins, len(pods))
		for i, pod := range pods {
			isolated[i].Bytes = pod.Bytes
			hairpins = append(hairpins, nft.Key{Bytes: pod.Bytes + pod.Bytes})
		}
		l.Sets[f.isolated(d)] = nft.Set{Type: nft.SetType{}.Of(f.dest), Keys: isolated}

		for _, w := range []packetPath{{direction: d}, {direction: d, replies: true}} {
			jumps := slices.Clone(pods)
			for i := range jumps {
				jumps[i].Jump = w.name(jumps[i].Jump)
			}
			l.Sets[f.chains(w)] = nft.Set{Type: nft.SetType{Jumps: true}.Of(f.dest), Keys: jumps}
		}
	}

	slices.SortFunc(hairpins, nft.Key.Compare)
	l.Sets[f.hairpins()] = nft.Set{Type: nft.SetType{}.Of(f.source, f.dest), Keys: slices.Compact(hairpins)}
}

// jumps returns the sorted keys that lead from the family's pod IPs to their chains.
func (f family) jumps(chains map[netip.Addr]*chain) []nft.Key {
	keys := make([]nft.Key, 0, len(chains))
	for a, c := range chains {
		if a.BitLen() == f.bits {
			keys = append(keys, nft.Key{Bytes: string(a.AsSlice()), Jump: c.name})
		}
	}

	slices.SortFunc(keys, nft.Key.Compare)
	return keys
}

func (l layout) addBridge(name string) {
	l.Sets[bridges] = linkSet()
	if name != "" && l.rules.isolatesAny() {
		l.Sets[bridges] = linkSet(name)
	}
}

func (l layout) filtersBridge() bool { return len(l.Sets[bridges].Keys) > 0 }

// fields returns the header fields that make up the peer set's key.
func (g *peerSet) fields(address, port nft.Field) []nft.Field {
	if g.hasPorts() {
		return []nft.Field{address, port}
	}
	return []nft.Field{address}
}

// lacks reports whether the peer set can never have an address of the family.
func (g *peerSet) lacks(f family) bool {
	return g.query == nil && g.spans[0].First.BitLen() != f.bits && g.spans[len(g.spans)-1].First.BitLen() != f.bits
}

// keys returns the nftables set for one IP family of the peer set.
func (g *peerSet) keys(f family) nft.Set {
	keys := nft.Set{Type: nft.SetType{Ranges: g.query == nil}.Of(g.fields(f.dest, nft.Port)...), Keys: g.memberKeys(f)}
	keys.Keys = append(keys.Keys, nft.RangeKeys(g.spans, f.bits)...)
	return keys
}

// memberKeys returns the keys of one family's members. They are slices of a single string, which saves allocations,
// because a peer set may contain every pod in the cluster.
func (g *peerSet) memberKeys(f family) []nft.Key {
	// The members are sorted, with IPv4 first.
	split, _ := slices.BinarySearchFunc(g.members, netip.AddrPortFrom(netip.IPv6Unspecified(), 0), netip.AddrPort.Compare)
	members, size := g.members[:split], f.bits/8
	if f.bits == 128 {
		members = g.members[split:]
	}
	if g.hasPorts() {
		size += 4 // nftables pads the port to four bytes
	}

	packed := make([]byte, 0, size*len(members))
	for _, m := range members {
		packed, _ = m.Addr().AppendBinary(packed)
		if g.hasPorts() {
			packed = append(binary.BigEndian.AppendUint16(packed, m.Port()), 0, 0)
		}
	}

	items, all := make([]nft.Key, len(members)), string(packed)
	for i := range items {
		items[i].Bytes = all[i*size:][:size]
	}
	return items
}
