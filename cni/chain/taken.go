package chain

import (
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/internal/foreign"
)

// notes returns the notes about interfaces that an ADD has found in its namespace.
func (r Runner) notes() foreign.Notes { return foreign.Notes(r.dir("foreign")) }

// noteInterface reports whether the interface of an ADD exists already, and notes that for the DEL after a failure or a
// kill. The ADD goes ahead, because a list may only adjust an interface. leftovers is the record of an earlier ADD.
func (x run) noteInterface(leftovers *record) (taken bool, err error) {
	k := x.call.key
	link, taken := foreign.Find(x.call.netns, k.ifName)
	if !taken || x.list.loopback() {
		x.notes().Remove(k.String())
		return false, nil
	}

	// An earlier attempt in this namespace has either made the interface, or has noted it.
	if leftovers != nil && leftovers.Incomplete {
		if same, known := leftovers.Identity.compare(x.identity); same || !known {
			return true, nil
		}
	}
	return true, x.notes().Add(k.String(), link)
}

// blameInterface extends the error of an ADD whose interface was taken, and still is, by its owner.
func (x run) blameInterface(cause error) error {
	if !x.taken {
		return cause
	}

	k := x.call.key
	at := inspectPath(x.call.netns, k.ifName)
	d, ours := x.deletion(nil, x.call.netns), hostRefs{ifName: k.ifName, identity: x.identity}
	entries, _ := x.cache().list() // they only improve the error
	rivals := slices.DeleteFunc(entries, func(e entry) bool { return e.key.ifName != k.ifName || !d.isRival(e, at, ours) })

	owner := slices.IndexFunc(rivals, func(e entry) bool { return e.added() && at.hasLinkOf(e.record.hostRefs()) })
	if owner >= 0 {
		// Its record protects the interface. Once that is gone, a DEL under our ID may clear what is left.
		x.notes().Remove(k.String())
	}

	switch {
	case !at.hasLink():
		return cause
	case len(rivals) > 0:
		return fmt.Errorf("%w; interface %s belongs to %s; DEL that first, or choose another interface name",
			cause, k.ifName, rivals[max(owner, 0)].key)
	case x.notes().Has(k.String(), x.call.netns):
		return fmt.Errorf("%w; interface %s existed before this ADD, and no cached attachment has it; "+
			"if the network needs that name, remove the interface or choose another name", cause, k.ifName)
	default:
		return cause
	}
}
