package policy

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/nft"
)

// Audit selects the pods in audit mode: a packet that their policies deny is counted and logged, and passes.
// The policies of the pod at the other end still hold. A pod that the source has not delivered is never in audit mode.
//
// It is a part of the configuration, and not of a [Namespace], because it switches protections off: the owner of a
// namespace must not be able to choose it.
type Audit struct {
	// All selects all pods and all policies.
	All bool

	// Namespaces selects their pods. The denials of the tier Admin still hold for them, because these may protect the
	// pods of other namespaces.
	Namespaces []string
}

func (a *Audit) clone() *Audit {
	if a == nil || !a.All && len(a.Namespaces) == 0 {
		return nil
	}
	return &Audit{All: a.All, Namespaces: slices.Clone(a.Namespaces)}
}

// covers reports whether a namespace is in audit mode. A nil a does not cover any.
func (a *Audit) covers(namespace string) bool {
	return a != nil && (a.All || slices.Contains(a.Namespaces, namespace))
}

// lifts reports whether a denial for the local pod at an address is only audited. forbidden is true for [way.forbid].
func (a *Audit) lifts(r *Rules, pod netip.Addr, forbidden bool) bool {
	o := r.owners[pod]
	return o.delivered && a.covers(o.namespace) && (a.All || !forbidden)
}

// enforces reports whether the rules of a direction may drop packets of the local pod at an address.
func (a *Audit) enforces(r *Rules, d direction, pod netip.Addr) bool {
	c := r.isolated[d][pod]
	return c != nil && !a.lifts(r, pod, c.forbids)
}

// An owner is the pod of a local address.
type owner struct {
	namespace string
	delivered bool // by the source; otherwise only an attachment names it
}

func (x *index) owners() map[netip.Addr]owner {
	all := make(map[netip.Addr]owner, len(x.local))
	for a := range x.local {
		namespace, pod := x.owner(a)
		all[a] = owner{namespace, pod != nil}
	}
	return all
}

// inAudit returns the name of the set with the isolated pods in audit mode.
func (d direction) inAudit(f family) string { return "audit_" + d.String() + f.suffix }

// unenforced returns the name of the set with those of them that are never dropped.
func (d direction) unenforced(f family) string { return "unenforced_" + d.String() + f.suffix }

// enforcedBridges is the set that contains the bridge while the rules may drop the packets of any pod.
const enforcedBridges = "enforced_bridges"

// addAudit adds the sets that depend on audit mode.
func (l layout) addAudit(c Config) {
	l.Sets[enforcedBridges] = linkSet()
	for d := range directions {
		for a := range l.rules.isolated[d] {
			if c.Audit.enforces(l.rules, d, a) {
				l.Sets[enforcedBridges] = l.Sets[bridges]
				break
			}
		}
		if c.Audit == nil {
			continue
		}
		for _, f := range families() {
			l.Sets[d.inAudit(f)] = l.isolatedIf(d, f, func(a netip.Addr) bool { return c.Audit.lifts(l.rules, a, false) })
			l.Sets[d.unenforced(f)] = l.isolatedIf(d, f, func(a netip.Addr) bool { return !c.Audit.enforces(l.rules, d, a) })
		}
	}
}

// isolatedIf returns a part of the set of isolated pods.
func (l layout) isolatedIf(d direction, f family, wanted func(netip.Addr) bool) nft.Set {
	set := l.Sets[f.isolated(d)]
	set.Keys = slices.DeleteFunc(slices.Clone(set.Keys), func(k nft.Key) bool { return !wanted(addressIn(k)) })
	return set
}

func addressIn(k nft.Key) netip.Addr {
	a, _ := netip.AddrFromSlice([]byte(k.Bytes))
	return a
}
