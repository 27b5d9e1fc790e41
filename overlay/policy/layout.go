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
	familyINet = 1
	familyIPv4 = 2
	familyIPv6 = 10

	stateEstablished = 1 << 1
	stateRelated     = 1 << 2
	statusDNAT       = 1 << 5

	packetBroadcast = 1
	packetMulticast = 2

	icmpv6                 = 58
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

// ends returns the fields with the addresses of the local pod and of its peer.
func (f family) ends(d direction) (pod, peer nft.Field) {
	if d == ingress {
		return f.dest, f.source
	}
	return f.source, f.dest
}

// These methods return the names of the sets that always exist.
func (f family) chains(d direction) string   { return d.String() + f.suffix }
func (f family) isolated(d direction) string { return "isolated_" + f.chains(d) }
func (f family) hairpins() string            { return "hairpins" + f.suffix }

// bridges is the set that contains the bridge while any pod is isolated.
const bridges = "bridges"

// A layout is a desired or observed state of the kernel.
type layout struct {
	nft.Ruleset
	bypassed bool // packets between the ports of the bridge skip the rules

	rules    *Rules // nil if observed
	revision uint64 // 0 if observed
}

func (l layout) equal(o layout) bool { return l.bypassed == o.bypassed && l.Equal(o.Ruleset) }

// next returns the table for other rules. It shares unchanged chains and groups with l.
func (l layout) next(r *Rules, bridge string) layout {
	n := layout{rules: r, revision: l.revision + 1, Ruleset: nft.Ruleset{
		Active: true, Chains: make(map[string]nft.Rules, len(l.Chains)), Sets: make(map[string]nft.Keys, len(l.Sets)),
	}}
	for d := range directions {
		base, known := l.Chains[d.String()]
		if !known {
			base = baseChain(d)
		}
		n.Chains[d.String()] = base
		for _, c := range r.isolated[d] {
			lines, known := l.Chains[c.name]
			if !known {
				lines = r.podChain(d, c)
			}
			n.Chains[c.name] = lines
		}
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
	n.addBridge(bridge)
	return n
}

func line(comment string, then nft.Action, conditions ...nft.Condition) nft.Line {
	return nft.NewLine(comment, then, conditions...)
}

// baseChain returns the fixed rules of a direction. A packet must pass both base chains.
//
// The drop is here, with a set of its own, and not at the end of a pod's chain: a packet that is in the hook during a commit may miss
// a replaced element of the map, or find the new chain still empty.
func baseChain(d direction) nft.Rules {
	lines := []nft.Line{
		line("known connections", nft.Accept, nft.Has(nft.State, stateEstablished|stateRelated)),
		line("neighbour discovery", nft.Accept, nft.Is(nft.Family, familyIPv6), nft.Is(nft.Protocol, icmpv6),
			nft.Between(nft.ICMPType, []byte{neighbourSolicitation}, []byte{neighbourAdvertisement}), nft.Is(nft.HopLimit, 255)),
	}
	if d == ingress {
		lines = append(lines, anonymous()...)
	}
	for _, f := range families() {
		pod, _ := f.ends(d)
		lines = append(lines,
			line("exceptions of the pod", nft.Dispatch, f.only, nft.In(f.chains(d), pod)),
			line("a pod to itself", nft.Accept, f.only, nft.Has(nft.Status, statusDNAT), nft.In(f.hairpins(), f.source, f.dest)),
			line("isolated pods", nft.Drop, f.only, nft.In(f.isolated(d), pod)))
	}
	return nft.Rules{Hook: nft.Forward, Lines: lines}
}

// anonymous returns the rules for packets on the bridge whose addresses do not identify the pods.
func anonymous() []nft.Line {
	bridged, ipv6 := nft.In(bridges, nft.OutLink), nft.Is(nft.Family, familyIPv6)
	linkLocal := spanOf(netip.MustParsePrefix("fe80::/10"))
	first, last := linkLocal.first.AsSlice(), linkLocal.last.AsSlice()
	return []nft.Line{
		line("broadcast and multicast", nft.Drop, nft.Between(nft.PacketType, []byte{packetBroadcast}, []byte{packetMulticast}), bridged),
		line("from link-local addresses", nft.Drop, ipv6, nft.Between(nft.Source6, first, last), bridged),
		line("to link-local addresses", nft.Drop, ipv6, nft.Between(nft.Dest6, first, last), bridged),
	}
}

func (r *Rules) podChain(d direction, c *chain) (rules nft.Rules) {
	for _, g := range c.grants {
		var ports []nft.Condition
		if g.protocol != 0 {
			ports = append(ports, nft.Is(nft.Protocol, byte(g.protocol)))
		}
		if g.first != 0 {
			ports = append(ports, nft.Between(nft.Port, binary.BigEndian.AppendUint16(nil, g.first), binary.BigEndian.AppendUint16(nil, g.last)))
		}
		if g.group == "" {
			rules.Lines = append(rules.Lines, line(g.String(), nft.Accept, ports...))
			continue
		}
		for _, f := range families() {
			_, peer := f.ends(d)
			member := nft.In(g.group+f.suffix, r.groups[g.group].fields(peer)...)
			rules.Lines = append(rules.Lines, line(g.String()+f.suffix, nft.Accept, append(slices.Clip(ports), f.only, member)...))
		}
	}
	return rules
}

// addPods adds the sets with the isolated addresses of a family.
func (l layout) addPods(f family) {
	var hairpins []nft.Item
	for d, chains := range l.rules.isolated {
		var jumps, isolated []nft.Item
		for _, a := range slices.SortedFunc(maps.Keys(chains), netip.Addr.Compare) {
			if key := string(a.AsSlice()); a.BitLen() == f.bits {
				jumps = append(jumps, nft.Item{Key: key, Jump: chains[a].name})
				isolated = append(isolated, nft.Item{Key: key})
				hairpins = append(hairpins, nft.Item{Key: key + key})
			}
		}
		l.Sets[f.chains(direction(d))] = nft.Keys{Type: nft.SetType{Jumps: true}.Of(f.dest), Items: jumps}
		l.Sets[f.isolated(direction(d))] = nft.Keys{Type: nft.SetType{}.Of(f.dest), Items: isolated}
	}
	slices.SortFunc(hairpins, nft.Item.Compare)
	l.Sets[f.hairpins()] = nft.Keys{Type: nft.SetType{}.Of(f.source, f.dest), Items: slices.Compact(hairpins)}
}

func (l layout) addBridge(name string) {
	keys := nft.Keys{Type: nft.SetType{}.Of(nft.OutLink)}
	if name != "" && len(l.rules.isolated[ingress])+len(l.rules.isolated[egress]) > 0 {
		var padded [16]byte
		copy(padded[:], name)
		keys.Items = []nft.Item{{Key: string(padded[:])}}
	}
	l.Sets[bridges] = keys
}

func (l layout) filtersBridge() bool { return len(l.Sets[bridges].Items) > 0 }

// redirected returns the isolated addresses that had another chain before, or none.
func (l layout) redirected(before nft.Ruleset) map[netip.Addr]bool {
	found := map[netip.Addr]bool{}
	if !before.Active {
		before.Sets = nil
	}
	for d := range directions {
		for _, f := range families() {
			_, added := nft.Difference(before.Sets[f.chains(d)].Items, l.Sets[f.chains(d)].Items)
			for _, item := range added {
				a, _ := netip.AddrFromSlice([]byte(item.Key))
				found[a] = true
			}
		}
	}
	return found
}

// fields returns the parts of a key of the group.
func (g *group) fields(address nft.Field) []nft.Field {
	if g.hasPorts() {
		return []nft.Field{address, nft.Port}
	}
	return []nft.Field{address}
}

// keys returns the set for one family of the group.
func (g *group) keys(f family) nft.Keys {
	keys := nft.Keys{Type: nft.SetType{Ranges: g.query == nil}.Of(g.fields(f.dest)...), Items: g.memberItems(f)}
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
