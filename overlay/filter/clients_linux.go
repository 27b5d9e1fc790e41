package filter

import (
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
		remote := slices.Concat(nft.IsNot(f.Dest.Prefix(own.Bits()), own.Addr().AsSlice()...),
			nft.NotIn(uplinksSet, nft.OutLink))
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
