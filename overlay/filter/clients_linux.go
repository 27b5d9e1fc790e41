package filter

import (
	"encoding/binary"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// These sets exist with [Config].TranslateSources, for each family.
const (
	clientsSet      = "clients"      // the routed clients that may be SNATed to the tunnel address
	untranslatedSet = "untranslated" // the other routed clients, which the kernel records
)

const dropUntranslated = "drop routed clients that the peer would refuse"

// kubeProxyMark is on the packets that kube-proxy masquerades. The rule that translates them has to clear it, or the
// outer packet would inherit it and be masqueraded, too.
const kubeProxyMark = 0x4000

// beforeKubeProxy is the priority of a forward chain that precedes the rules of iptables.
const beforeKubeProxy = ruleset.PriorityFilter - 10

// stateInvalid is the conntrack state bit NF_CT_STATE_INVALID_BIT.
const stateInvalid = 1

// untrackRoutedClients keeps kube-proxy from dropping the TCP segments of a client that reaches a remote pod through
// this node. The replies bypass this node, so conntrack calls all segments after the SYN invalid.
//
// The segments become untracked but are not accepted, so the host's firewall still decides. A SYN always stays tracked,
// and the pod's own node, which sees both directions, judges the rest.
func (t *table) untrackRoutedClients(forward ruleset.Chain) {
	if !t.config.hasConntrack || t.config.encrypted { // an encrypted tunnel carries only translated clients
		return
	}

	// Every forwarded packet pays for this rule. A packet has only one state, so the test needs no mask.
	valid := nft.IsNot(nft.State, binary.NativeEndian.AppendUint32(nil, stateInvalid)...)
	forward.Rule("pass valid packets outside of tunnels", valid, t.otherPorts(), nft.Accept())

	invalid := slices.Concat(nft.Has(nft.State, stateInvalid), nft.LacksSYN())
	for _, own := range t.config.podCIDRs {
		family := ruleset.FamilyOf(own.Addr())
		f := ruleset.Families()[family]

		// An invalid segment is never translated. The pod would answer it with a reset, which can end the real connection.
		untranslated := []nft.Expr{nil}
		if t.config.translatedTo != nil {
			untranslated = []nft.Expr{nft.NotIn(clientsSet+f.Name, f.Source), nft.In(uplinksSet, nft.OutLink)}
		}

		for _, to := range t.podLookups(family, f.Dest) {
			routed := slices.Concat(f.Only(), to.matches(), outsideOf(f.Dest, own), t.outsideOfPods(family, f.Source))
			for _, client := range untranslated {
				forward.Rule("do not track routed clients of remote "+to.comment, invalid, routed, client, nft.NoTrack())
			}
		}
	}
}

// outsideOf matches the packets whose address is not in a prefix.
func outsideOf(address nft.Field, p netip.Prefix) nft.Expr {
	return nft.IsNot(address.Prefix(p.Bits()), p.Masked().Addr().AsSlice()...)
}

// translateOthers gives the tunnel address to sources that are not pods, so that the replies return through the tunnel.
//
// Without its rules before and after post the outcome is the same: kube-proxy selects the same address, and the peer
// drops the client's packets.
func (t *table) translateOthers(before, post, after ruleset.Chain) {
	for _, own := range t.config.translatedTo {
		family := ruleset.FamilyOf(own.Addr())
		f := ruleset.Families()[family]
		others := t.outsideOfPods(family, f.Source)
		t.Sets[clientsSet+f.Name] = nft.Set{Type: nft.SetType{Ranges: true}.Of(f.Source)}
		t.Sets[untranslatedSet+f.Name] = recentSources(f)

		// Neither the match nor the translation depends on the device, so connections survive a change of the tunnel.
		// The kernel ends a masqueraded connection when its interface changes.
		remote := slices.Concat(outsideOf(f.Dest, own), nft.NotIn(uplinksSet, nft.OutLink))
		for _, to := range t.podLookups(family, f.Dest) {
			entering := slices.Concat(f.Only(), to.matches(), remote)
			snat := nft.SNAT(f.Proto, own.Addr())
			before.Rule("translate for kube-proxy to remote "+to.comment, entering, nft.Has(nft.Mark, kubeProxyMark),
				nft.ClearMark(kubeProxyMark), nft.RandomSNAT(f.Proto, own.Addr()))
			// The node's own packets have the input ifindex 0.
			post.Rule("translate the node to remote "+to.comment, entering, others, nft.Is(nft.InIndex, 0, 0, 0, 0), snat)
			post.Rule("translate clients to remote "+to.comment, entering, others, nft.In(clientsSet+f.Name, f.Source), snat)
		}

		// A connection reaches this chain only if no program has translated it.
		client := slices.Concat(f.Only(), leavesOn(t.config.device), others, nft.IsNot(nft.InIndex, 0, 0, 0, 0))
		after.Rule("record untranslated clients", client, nft.Remember(untranslatedSet+f.Name, f.Source))
		if t.config.encrypted {
			after.Rule(dropUntranslated, client, nft.Drop())
		}
	}

	if node := t.config.masqueradedNode; node.IsValid() {
		post.Rule("let replies to the node pass its strict rp_filter", ruleset.Families()[0].Only(),
			nft.Is(nft.Source4, node.AsSlice()...), leavesOn(t.config.device),
			nft.Lacks(nft.Mark, kubeProxyMark), nft.Masquerade())
	}
}

// clients returns the ranges in the sets of clients, sorted.
func (t *table) clients() (all []nft.Range, err error) {
	for _, own := range t.config.translatedTo {
		elements, err := t.Conn.Elements(clientsSet + ruleset.Families()[ruleset.FamilyOf(own.Addr())].Name)
		if err != nil {
			return nil, err
		}
		all = append(all, nft.DecodeRanges(elements)...)
	}
	return nft.Merge(all), nil
}

// setClients replaces the ranges in the sets of clients, in one transaction.
func (t *table) setClients(all []nft.Range) error {
	b := t.Conn.Batch()
	b.Declare(nft.Table{Sets: t.Sets})
	for _, own := range t.config.translatedTo {
		set := clientsSet + ruleset.Families()[ruleset.FamilyOf(own.Addr())].Name
		b.FlushSet(set)
		b.Declare(nft.Table{Sets: map[string]nft.Set{
			set: {Type: t.Sets[set].Type, Keys: nft.RangeKeys(all, own.Addr().BitLen())},
		}})
	}
	return b.Commit()
}
