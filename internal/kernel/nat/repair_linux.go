package nat

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// A repair has the differences between a table and the attachments of one network.
type repair struct {
	rules      bool      // the rules are missing, changed or switched off
	dead, lost []element // to delete, and to add
	strays     bool      // some of the dead elements are not leftovers of an attachment that has ended
	services   int       // the number of Service IPs to delete or add

	unrecorded map[string][]element // of running attachments, by comment
	outdated   []string             // comments of records
	links      map[string]Link      // of the marked attachments, by comment
}

// String names the faults of the table; it is empty without any.
func (r repair) String() string {
	var faults []string
	if r.rules {
		faults = append(faults, "its rules are missing or changed")
	}
	if len(r.lost) > 0 {
		faults = append(faults, fmt.Sprintf("%d elements are missing, the first for %s", len(r.lost), r.lost[0].Comment))
	}
	if len(r.dead) > 0 {
		faults = append(faults, fmt.Sprintf("%d elements are left over, the first for %s", len(r.dead), r.dead[0].Comment))
	}
	if r.services > 0 {
		faults = append(faults, fmt.Sprintf("%d Service IPs differ from those on %s", r.services, IPVSLink))
	}
	if n := len(r.unrecorded) + len(r.outdated); n > 0 {
		faults = append(faults, fmt.Sprintf("%d records are missing or outdated", n))
	}
	return strings.Join(faults, ", ")
}

// faults sums up the differences.
func (r repair) faults() Faults {
	return Faults{Text: r.String(), Damaged: r.rules || r.strays || len(r.lost) > 0 || r.services > 0}
}

// Faults returns the changes that Repair would make. Without the lock of the node it may report the state in the middle
// of an ADD or DEL.
func (t *table) Faults(h Host) (Faults, error) {
	r, err := t.diff(h, false) // an unused table may be missing
	return r.faults(), err
}

// Repair restores the rules and the recorded elements of running attachments, removes the elements of dead ones,
// and records the attachments that have elements but no record. The caller holds the lock of the node.
func (t *table) Repair(h Host) error { return t.repair(h, false) }

// repair implements Repair. If needed is set, it creates a missing table even if there are no elements to restore.
func (t *table) repair(h Host, needed bool) error {
	var r repair
	err := t.converge(func() (out, in []element, err error) {
		if r, err = t.diff(h, needed); err == nil && r.rules {
			err = t.withRules().Rewrite()
		}
		t.added = append(t.added, r.lost...)
		return r.dead, r.lost, err
	})
	if err != nil {
		return err
	}

	for _, comment := range r.outdated {
		err = errors.Join(err, t.dropRecord(comment))
	}
	for _, comment := range slices.Sorted(maps.Keys(r.unrecorded)) { // so that a lasting failure keeps its text
		err = errors.Join(err, t.writeRecord(comment, r.links[comment], r.unrecorded[comment]))
	}
	return err
}

// diff compares the table with the host. A missing table is a fault only if it is needed, or has lost elements.
func (t *table) diff(h Host, needed bool) (r repair, err error) {
	exists, err := t.Conn.Exists()
	if err != nil {
		return r, err
	}
	var all []element
	if exists {
		if all, err = t.list(func(s *set) bool { return !isMapping(s) }); err != nil {
			return r, err
		}
	}

	if r, err = t.compareOwners(h, all); err != nil {
		return r, err
	}

	// Another attachment may have taken the place of a lost element. It is the newer one.
	others := indexOverlaps(except(all, r.dead))
	r.lost = slices.DeleteFunc(r.lost, func(e element) bool { return len(others.overlapping(e)) > 0 })

	if exists || needed || len(r.lost) > 0 {
		inForce, err := t.withRules().InForce()
		r.rules = !inForce
		return r, err
	}
	return r, nil
}

// compareOwners compares the elements of the network's attachments with their records and the host's interfaces.
func (t *table) compareOwners(h Host, all []element) (repair, error) {
	r := repair{unrecorded: map[string][]element{}, links: map[string]Link{}}
	for o, link := range h.Marked {
		r.links[o.comment()] = link
	}

	ofOurs := ownersExcept(h.Network, nil)
	has := map[string][]element{}
	for _, e := range all {
		if ofOurs(e.Comment) {
			has[e.Comment] = append(has[e.Comment], e)
		}
	}

	recorded, err := t.recorded()
	ended := map[string]bool{}
	for _, comment := range slices.DeleteFunc(recorded, func(c string) bool { return !ofOurs(c) }) {
		link, wanted, ok := t.readRecord(comment)
		linkGone := link != (Link{}) && !h.Links[link]
		if !ok || linkGone {
			r.outdated = append(r.outdated, comment)
			ended[comment] = ok // an unreadable record says nothing about its attachment
			continue
		}

		r.dead = append(r.dead, except(has[comment], wanted)...)
		r.lost = append(r.lost, except(wanted, has[comment])...)
		delete(has, comment)
	}
	r.strays = len(r.dead) > 0

	// The remaining attachments have no valid record.
	for comment, elements := range has {
		mayRun := func(e element) bool { return isClaim(e.set) && h.MayRun(e.container()) }

		// A DEL removes the tombstones last, in a transaction of their own. A record would bring them back.
		inDel := !slices.ContainsFunc(elements, func(e element) bool { return !e.isTombstone() })
		if _, marked := r.links[comment]; marked && !inDel && t.recordDir != "" {
			r.unrecorded[comment] = elements
		} else if !marked && (ended[comment] || !slices.ContainsFunc(elements, mayRun)) {
			r.dead = append(r.dead, elements...)
		}
	}
	return r, err
}
