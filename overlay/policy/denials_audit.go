package policy

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// Audit selects the pods in audit mode: a packet that their policies deny is counted and logged, and passes.
// The policies of the pod at the other end still apply. A pod that the source has not delivered is never in audit mode.
//
// Audit is part of the configuration, not of a [Namespace], because it turns protection off: the owner of a namespace
// must not be able to enable it.
type Audit struct {
	// All selects all pods and all policies.
	All bool

	// Namespaces selects the pods in these namespaces. Denials by the Admin tier are still enforced for them, because
	// these may protect pods in other namespaces.
	Namespaces []string
}

// clone returns a deep copy, or nil if a selects no pods.
func (a *Audit) clone() *Audit {
	if a == nil || (!a.All && len(a.Namespaces) == 0) {
		return nil
	}
	return &Audit{All: a.All, Namespaces: slices.Clone(a.Namespaces)}
}

// covers reports whether a namespace is in audit mode. A nil a does not cover any.
func (a *Audit) covers(namespace string) bool {
	return a != nil && (a.All || slices.Contains(a.Namespaces, namespace))
}

// notForbidden asks [Audit.lifts] about a denial by a NetworkPolicy or the Baseline tier.
const notForbidden = false

// lifts reports whether audit mode lets a denied packet of a local pod pass. forbidden means that the Admin tier denied
// it; see [packetPath.forbid].
func (a *Audit) lifts(r *Rules, pod netip.Addr, forbidden bool) bool {
	o := r.owners[pod]
	return o.delivered && a.covers(o.namespace) && (a.All || !forbidden)
}

// enforces reports whether the rules of a direction may actually drop packets of a local pod.
func (a *Audit) enforces(r *Rules, d direction, pod netip.Addr) bool {
	c := r.isolated[d][pod]
	return c != nil && !a.lifts(r, pod, c.forbids)
}

// liftsAll reports whether a local pod is in audit mode and has no Admin tier denials, which auditing its namespace
// would not lift.
func (a *Audit) liftsAll(r *Rules, pod netip.Addr) bool {
	forbids := func(d direction) bool { return r.isolated[d][pod] != nil && r.isolated[d][pod].forbids }
	return a.lifts(r, pod, notForbidden) && !forbids(ingress) && !forbids(egress)
}

// enforced returns a copy of last without the IPs that were in audit mode and still are.
func (a *Audit) enforced(last map[netip.Addr]Standing) map[netip.Addr]Standing {
	last = maps.Clone(last)
	maps.DeleteFunc(last, func(_ netip.Addr, s Standing) bool { return a.covers(s.Namespace) && (a.All || s.Audited) })
	return last
}

// endAudit removes the pods that k.Audit no longer covers from the audit sets that an earlier enforcer wrote. They
// would otherwise stay unprotected for as long as the source is unreachable.
func (k *kernel) endAudit(last map[netip.Addr]Standing) error {
	if k.Audit != nil && k.Audit.All {
		return nil
	}

	err := k.withTable(func(w *nft.Conn) (err error) {
		for d := range directions {
			for _, f := range families() {
				err = cmp.Or(err, k.Audit.narrowSets(w, d, f, last))
			}
		}
		return err
	})
	if err != nil && !errors.Is(err, errors.ErrUnsupported) {
		return fmt.Errorf("turn off audit mode in the existing rules: %w", err)
	}
	return nil
}

// narrowSets does the work of endAudit for one direction and family. It learns each pod's namespace from the name of
// the pod's counter.
func (a *Audit) narrowSets(w *nft.Conn, d direction, f family, last map[netip.Addr]Standing) error {
	audited := outcome{packetPath: packetPath{direction: d}, audited: true}
	counters, err := w.Elements(audited.String() + f.suffix)
	if err != nil {
		return err
	}

	covered := map[string]bool{}
	for _, e := range counters {
		counted, ok := denialsOf(e.Jump)
		covered[string(e.Key)] = ok && a.covers(counted.Namespace)
	}

	leaving, empty := map[string]nft.Set{}, map[string]nft.Set{}
	for _, name := range []string{d.inAudit(f), d.unenforced(f)} {
		pods, err := w.Elements(name)
		if err != nil {
			return err
		}

		var keys []nft.Key
		for _, e := range pods {
			key := nft.Key{Bytes: string(e.Key)}
			s := last[addressIn(key)]
			forbids := s.Namespace != "" && !s.Audited // only cluster-wide audit mode lifted these denials
			if !covered[key.Bytes] || (forbids && name == d.unenforced(f)) {
				keys = append(keys, key)
			}
		}
		leaving[name], empty[name] = nft.Set{Keys: keys}, nft.Set{}
	}

	// The difference between these two tables deletes just the leaving elements.
	return w.Update(nft.Table{Active: true, Sets: leaving}, nft.Table{Active: true, Sets: empty})
}

// An owner describes the pod that has a local IP.
type owner struct {
	namespace string
	delivered bool // the source has delivered the pod; otherwise it is known only from an attachment
}

func (x *index) owners() map[netip.Addr]owner {
	all := make(map[netip.Addr]owner, len(x.local))
	for a := range x.local {
		namespace, pod := x.owner(a)
		all[a] = owner{namespace: namespace, delivered: pod != nil}
	}
	return all
}

// inAudit returns the name of the set with the isolated pods in audit mode.
func (d direction) inAudit(f family) string { return "audit_" + d.String() + f.suffix }

// unenforced returns the name of the set with the pods in audit mode that are never dropped.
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
			l.Sets[d.inAudit(f)] = l.isolatedIf(d, f, func(a netip.Addr) bool { return c.Audit.lifts(l.rules, a, notForbidden) })
			l.Sets[d.unenforced(f)] = l.isolatedIf(d, f, func(a netip.Addr) bool { return !c.Audit.enforces(l.rules, d, a) })
		}
	}
}

// isolatedIf returns the set of the isolated pod IPs for which wanted is true.
func (l layout) isolatedIf(d direction, f family, wanted func(netip.Addr) bool) nft.Set {
	set := l.Sets[f.isolated(d)]
	set.Keys = slices.DeleteFunc(slices.Clone(set.Keys), func(k nft.Key) bool { return !wanted(addressIn(k)) })
	return set
}

func addressIn(k nft.Key) netip.Addr {
	a, _ := netip.AddrFromSlice([]byte(k.Bytes))
	return a
}
