package policy

import (
	"encoding/binary"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/nft"
)

// These are constants of Linux and of ICMPv6.
const (
	familyINet   = 1
	familyIPv4   = 2
	familyBridge = 7
	familyIPv6   = 10

	stateRelated   = 1 << 2
	statusExpected = 1 << 0
	statusDNAT     = 1 << 5

	packetBroadcast = 1
	packetMulticast = 2

	icmpv6                 = 58
	routerSolicitation     = 133
	neighbourSolicitation  = 135
	neighbourAdvertisement = 136
)

// family has the values that differ between IPv4 and IPv6.
type family struct {
	suffix       string // of the names of sets
	bits         int
	only         nft.Condition
	source, dest nft.Field
}

func families() []family {
	return []family{
		{"_v4", 32, nft.Is(nft.Family, familyIPv4), nft.Source4, nft.Dest4},
		{"_v6", 128, nft.Is(nft.Family, familyIPv6), nft.Source6, nft.Dest6},
	}
}

// A way is a part of the packets of the connections in one direction. Each packet needs a verdict, so a change of the rules holds for
// open connections at once, and their entries in connection tracking stay. The hooks see both ways with the real address of the
// client, and with the address and port behind a Service.
type way struct {
	direction
	replies bool // from the server to the client
}

func ways() []way { return []way{{ingress, false}, {ingress, true}, {egress, false}, {egress, true}} }

// name returns the name of a chain for this way.
func (w way) name(chain string) string {
	if w.replies {
		return chain + "_replies"
	}
	return chain
}

func (w way) String() string { return w.name(w.direction.String()) }

// ends returns the fields with the addresses of the local pod and of its peer.
func (w way) ends(f family) (pod, peer nft.Field) {
	if (w.direction == ingress) != w.replies {
		return f.dest, f.source
	}
	return f.source, f.dest
}

// port returns the field with the port of the server.
func (w way) port() nft.Field {
	if w.replies {
		return nft.SourcePort
	}
	return nft.Port
}

// These methods return the names of the sets that always exist.
func (f family) chains(w way) string         { return w.String() + f.suffix }
func (f family) isolated(d direction) string { return "isolated_" + d.String() + f.suffix }
func (f family) hairpins() string            { return "hairpins" + f.suffix }

// bridges is the set that contains the bridge while any pod is isolated.
const bridges = "bridges"

// A layout is a desired or observed state of the kernel.
type layout struct {
	nft.Ruleset      // the sets of [doors] are empty
	bypassed    bool // packets between the ports of the bridge skip the rules
	astray      bool // the kernel has other doors than the pods need

	// epoch counts the changes of isolated pods. They may have other links, although their rules are the same.
	epoch uint64
	heirs []heir

	rules    *Rules // nil if observed
	revision uint64 // 0 if observed
}

// An heir is an address that an attachment has given to another pod.
type heir struct {
	address netip.Addr
	epoch   uint64
}

// follow begins a new epoch if one of the changed addresses is isolated. It drops the heirs up to the epoch that the kernel has.
func (l *layout) follow(touched map[netip.Addr]bool, written uint64) {
	next := l.epoch + 1
	l.heirs = slices.DeleteFunc(slices.Clone(l.heirs), func(h heir) bool { return h.epoch <= written })
	for a, inherited := range touched {
		if l.rules.isolates(a) {
			l.epoch = next
		}
		if inherited && l.rules.isolated[ingress][a] != nil {
			l.heirs = append(l.heirs, heir{a, next})
		}
	}
}

func (l layout) equal(o layout) bool {
	return l.bypassed == o.bypassed && l.astray == o.astray && l.epoch == o.epoch && l.Equal(o.Ruleset)
}

// next returns the table for other rules. It shares unchanged chains and groups with l.
func (l layout) next(r *Rules, c Config) layout {
	n := layout{rules: r, revision: l.revision + 1, epoch: l.epoch, heirs: l.heirs, Ruleset: nft.Ruleset{
		Active: true, Chains: make(map[string]nft.Rules, len(l.Chains)), Sets: make(map[string]nft.Keys, len(l.Sets)),
	}}
	add := func(name string, build func() nft.Rules) {
		if _, done := n.Chains[name]; done {
			return
		}
		lines, known := l.Chains[name]
		if !known {
			lines = build()
		}
		n.Chains[name] = lines
	}
	for _, w := range ways() {
		add(w.String(), w.fixedChain)
		for _, pod := range r.isolated[w.direction] {
			add(w.name(pod.name), func() nft.Rules { return r.podChain(w, pod) })
		}
	}
	add(anonymous, anonymousChain)
	if c.OwnNode {
		add("to_node", inputChain)
		add("from_node", outputChain)
	}
	for _, f := range families() {
		n.addPods(f)
		for name, g := range r.groups {
			keys, known := l.Sets[name+f.suffix]
			if !known || l.rules.groups[name] != g {
				keys = g.keys(f)
			}
			n.Sets[name+f.suffix] = keys
		}
	}
	n.addBridge(c.Bridge)
	maps.Copy(n.Sets, doors{}.sets())
	return n
}

func line(comment string, then nft.Action, conditions ...nft.Condition) nft.Line {
	return nft.NewLine(comment, then, conditions...)
}

func isReply() nft.Condition { return nft.Is(nft.Direction, 1) }

func isIPv6() nft.Condition { return nft.Is(nft.Family, familyIPv6) }

func isMulticast() nft.Condition {
	return nft.Between(nft.PacketType, []byte{packetBroadcast}, []byte{packetMulticast})
}

func isLinkLocal(address nft.Field) nft.Condition {
	linkLocal := spanOf(netip.MustParsePrefix("fe80::/10"))
	return nft.Between(address, linkLocal.first.AsSlice(), linkLocal.last.AsSlice())
}

// discovery accepts neighbour discovery, from the type first on.
func discovery(ipv6 nft.Condition, first byte) nft.Line {
	return line("neighbour discovery", nft.Accept, ipv6, nft.Is(nft.Protocol, icmpv6),
		nft.Between(nft.ICMPType, []byte{first}, []byte{neighbourAdvertisement}), nft.Is(nft.HopLimit, 255))
}

// related accepts ICMP errors, and the connections that a helper such as the one for FTP has announced.
func related() []nft.Line {
	return []nft.Line{
		line("related packets", nft.Accept, nft.Has(nft.State, stateRelated)),
		line("related connections", nft.Accept, nft.Has(nft.Status, statusExpected)),
	}
}

// fixedChain returns the chain that each forwarded packet of the way passes. A packet must pass the chains of both directions.
func (w way) fixedChain() nft.Rules {
	if w.replies {
		return nft.Rules{Lines: w.verdicts()}
	}
	lines := []nft.Line{nft.NewGoto("replies", way{w.direction, true}.String(), isReply())}
	if w.direction == ingress {
		lines = append(lines,
			line("routed broadcast and multicast", nft.Drop, isMulticast(), nft.In(bridges, nft.OutLink), nft.NotIn(bridges, nft.InLink)),
			nft.NewGoto("bridges without known ports", anonymous, nft.In(closedBridges, nft.OutLink)))
	}
	return nft.Rules{Hook: nft.Forward, Lines: append(lines, w.verdicts()...)}
}

// verdicts returns the rules that decide by the address of the pod. The frequent outcomes come first.
//
// The drop is here, with a set of its own, and not at the end of a pod's chain: a packet that is in the hook during a commit may miss
// a replaced element of the map, or find the new chain still empty.
func (w way) verdicts() (lines []nft.Line) {
	for _, f := range families() {
		pod, _ := w.ends(f)
		lines = append(lines,
			line("not isolated", nft.Accept, f.only, nft.NotIn(f.isolated(w.direction), pod)),
			line("exceptions of the pod", nft.Dispatch, f.only, nft.In(f.chains(w), pod)))
	}
	lines = append(lines, discovery(isIPv6(), neighbourSolicitation))
	lines = append(lines, related()...)
	for _, f := range families() {
		pod, _ := w.ends(f)
		lines = append(lines,
			line("a pod to itself", nft.Accept, f.only, nft.Has(nft.Status, statusDNAT), nft.In(f.hairpins(), f.source, f.dest)),
			line("isolated pods", nft.Drop, f.only, nft.In(f.isolated(w.direction), pod)))
	}
	return lines
}

// anonymous is the name of anonymousChain.
const anonymous = "anonymous"

// anonymousChain drops the packets whose addresses do not identify the pods, on a bridge whose ports cannot be checked.
func anonymousChain() nft.Rules {
	return nft.Rules{Lines: slices.Concat(
		[]nft.Line{discovery(isIPv6(), neighbourSolicitation)},
		related(),
		[]nft.Line{
			line("broadcast and multicast", nft.Drop, isMulticast()),
			line("from link-local addresses", nft.Drop, isIPv6(), isLinkLocal(nft.Source6)),
			line("to link-local addresses", nft.Drop, isIPv6(), isLinkLocal(nft.Dest6)),
		},
		way{ingress, false}.verdicts())}
}

// inputChain applies the policies for egress to the packets for the node itself.
func inputChain() nft.Rules {
	const comment = "link-local addresses of isolated pods"
	ethernet := nft.Is(nft.InLinkType, binary.NativeEndian.AppendUint16(nil, 1)...)
	lines := slices.Concat(
		[]nft.Line{line("connections of the node", nft.Accept, isReply()), discovery(isIPv6(), routerSolicitation)},
		related(),
		[]nft.Line{
			line(comment, nft.Drop, isIPv6(), isLinkLocal(nft.Source6), nft.In(egressLinks, nft.InLink)),
			line(comment, nft.Drop, isIPv6(), isLinkLocal(nft.Source6), nft.In(bridges, nft.InLink), ethernet, nft.In(egressMACs, nft.SourceMAC)),
		},
		way{egress, false}.verdicts())
	return nft.Rules{Hook: nft.Input, Lines: lines}
}

// outputChain stops the answers of the node on a connection that is no longer allowed.
func outputChain() nft.Rules {
	return nft.Rules{Hook: nft.Output, Lines: []nft.Line{nft.NewGoto("replies", way{egress, true}.String(), isReply())}}
}

func (r *Rules) podChain(w way, c *chain) (rules nft.Rules) {
	for _, g := range c.grants {
		var ports []nft.Condition
		if g.protocol != 0 {
			ports = append(ports, nft.Is(nft.Protocol, byte(g.protocol)))
		}
		if g.first != 0 {
			ports = append(ports, nft.Between(w.port(), binary.BigEndian.AppendUint16(nil, g.first), binary.BigEndian.AppendUint16(nil, g.last)))
		}
		if g.group == "" {
			rules.Lines = append(rules.Lines, line(g.String(), nft.Accept, ports...))
			continue
		}
		peers := r.groups[g.group]
		for _, f := range families() {
			if peers.lacks(f) {
				continue
			}
			_, peer := w.ends(f)
			member := nft.In(g.group+f.suffix, peers.fields(peer, w.port())...)
			rules.Lines = append(rules.Lines, line(g.String()+f.suffix, nft.Accept, slices.Concat(ports, []nft.Condition{f.only, member})...))
		}
	}
	return rules
}

// addPods adds the sets with the isolated addresses of a family.
func (l layout) addPods(f family) {
	var hairpins []nft.Item
	for _, w := range ways() {
		var jumps, isolated []nft.Item
		chains := l.rules.isolated[w.direction]
		for _, a := range slices.SortedFunc(maps.Keys(chains), netip.Addr.Compare) {
			if key := string(a.AsSlice()); a.BitLen() == f.bits {
				jumps = append(jumps, nft.Item{Key: key, Jump: w.name(chains[a].name)})
				isolated = append(isolated, nft.Item{Key: key})
				hairpins = append(hairpins, nft.Item{Key: key + key})
			}
		}
		l.Sets[f.chains(w)] = nft.Keys{Type: nft.SetType{Jumps: true}.Of(f.dest), Items: jumps}
		l.Sets[f.isolated(w.direction)] = nft.Keys{Type: nft.SetType{}.Of(f.dest), Items: isolated}
	}
	slices.SortFunc(hairpins, nft.Item.Compare)
	l.Sets[f.hairpins()] = nft.Keys{Type: nft.SetType{}.Of(f.source, f.dest), Items: slices.Compact(hairpins)}
}

func (l layout) addBridge(name string) {
	l.Sets[bridges] = linkSet()
	if name != "" && l.rules.isolatesAny() {
		l.Sets[bridges] = linkSet(name)
	}
}

func (l layout) filtersBridge() bool { return len(l.Sets[bridges].Items) > 0 }

// fields returns the parts of a key of the group.
func (g *group) fields(address, port nft.Field) []nft.Field {
	if g.hasPorts() {
		return []nft.Field{address, port}
	}
	return []nft.Field{address}
}

// lacks reports whether the group can never have an address of the family.
func (g *group) lacks(f family) bool {
	return g.query == nil && g.spans[0].first.BitLen() != f.bits && g.spans[len(g.spans)-1].first.BitLen() != f.bits
}

// keys returns the set for one family of the group.
func (g *group) keys(f family) nft.Keys {
	keys := nft.Keys{Type: nft.SetType{Ranges: g.query == nil}.Of(g.fields(f.dest, nft.Port)...), Items: g.memberItems(f)}
	for _, s := range g.spans {
		if s.first.BitLen() != f.bits {
			continue
		}
		keys.Items = append(keys.Items, nft.Item{Key: string(s.first.AsSlice())})
		if behind := s.last.Next(); behind.IsValid() {
			keys.Items = append(keys.Items, nft.Item{Key: string(behind.AsSlice()), Behind: true})
		}
	}
	return keys
}

// memberItems cuts all keys from one string, because a group may have every pod of the cluster.
func (g *group) memberItems(f family) []nft.Item {
	split, _ := slices.BinarySearchFunc(g.members, netip.AddrPortFrom(netip.IPv6Unspecified(), 0), netip.AddrPort.Compare)
	members, size := g.members[:split], f.bits/8
	if f.bits == 128 {
		members = g.members[split:]
	}
	if g.hasPorts() {
		size += 4
	}
	packed := make([]byte, 0, size*len(members))
	for _, m := range members {
		if packed, _ = m.Addr().AppendBinary(packed); g.hasPorts() {
			packed = append(binary.BigEndian.AppendUint16(packed, m.Port()), 0, 0)
		}
	}
	items, all := make([]nft.Item, len(members)), string(packed)
	for i := range items {
		items[i].Key = all[i*size:][:size]
	}
	return items
}
