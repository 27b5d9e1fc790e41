package cni

import (
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/foreign"
)

// attachment identifies the delegate's attachment among those of all plugins on the node.
func (d *Delegate) attachment() string {
	return strings.Join([]string{d.plugin, d.network, d.inv.ContainerID, d.ifName}, "/")
}

// mayMeetForeignLink reports whether an interface with the delegate's name could be somebody else's, and at risk from
// its DEL. It is not if a result lists it as part of the attachment. An IPAM plugin removes none, and usually runs
// after its caller has created the interface.
func (d *Delegate) mayMeetForeignLink() bool {
	listed := func(r *Result) bool {
		return r != nil && slices.ContainsFunc(r.Interfaces, func(i Interface) bool {
			return i.Name == d.ifName && i.Sandbox != ""
		})
	}
	return !listed(d.prev) && !listed(d.options.PrevResult) && !d.isIPAM()
}

// isIPAM reports whether the delegate is the IPAM plugin of the request's configuration.
func (d *Delegate) isIPAM() bool {
	config, _ := d.memo.Parse(d.inv.Config) // the handler has already parsed it
	ipam, _ := d.memo.Parse(config.Fold("ipam").Get("ipam"))
	return d.config == nil && ipam.Fold("type").Text("type") == d.plugin
}

// occupant says who has the delegate's interface name in the container.
type occupant int

const (
	nobody     occupant = iota // or it does not matter, or we cannot tell
	earlierAdd                 // of the same attachment
	stranger
)

// findOccupant looks at the delegate's interface name before an ADD. The link is zero if no note is needed.
func (d *Delegate) findOccupant() (foreign.Link, occupant) {
	if !d.mayMeetForeignLink() {
		return foreign.Link{}, nobody
	}

	// A plugin that allows its own namespace has asked for delegates to get it too.
	if kind, _ := inspectNetNS(d.memo, d.inv.NetNS); kind != netnsOther {
		return foreign.Link{}, nobody
	}

	link, found := foreign.Find(d.inv.NetNS, d.ifName)
	switch {
	case !found:
		return link, nobody
	case foreign.Claimed.Has(d.attachment(), d.inv.NetNS):
		return link, earlierAdd
	}
	return link, stranger
}

// claim lets the delegate's DELs have the namespace, for as long as it has this interface.
func (d *Delegate) claim(link foreign.Link) {
	d.spares = false
	foreign.Occupied.Remove(d.attachment())
	_ = foreign.Claimed.Put(d.attachment(), link) // mustSpare expects no claim where none can be written
}

// spare keeps the namespace from the delegate's DELs for as long as it has this interface.
func (d *Delegate) spare(link foreign.Link) {
	d.spares = true
	if err := foreign.Occupied.Add(d.attachment(), link); err != nil {
		d.inv.logger().Warn("the runtime's DEL may remove an interface that this ADD has not created", "error", err)
	}
}

// mustSpare reports whether a DEL with the namespace could remove somebody else's interface.
func (d *Delegate) mustSpare(netns string) bool {
	switch {
	case d.spares:
		return true
	case foreign.Occupied.Has(d.attachment(), netns):
		return d.mayMeetForeignLink()
	case !d.renamed || d.added != nil:
		return false
	}

	// The runtime vouches only for its own CNI_IFNAME, and knows nothing of this one.
	_, who := d.findOccupant()
	return who == stranger && foreign.Claimed.Writable()
}

// tidyNotes removes the notes that a successful command has outdated.
func (d *Delegate) tidyNotes(command Command) {
	switch {
	case command == CommandDel:
		foreign.Claimed.Remove(d.attachment())
	case command == CommandGC && !d.isIPAM():
		foreign.Claimed.Sweep()
		foreign.Occupied.Sweep()
	}
}

// refuseTakenNames returns an error if the container has an interface that one of the delegates would create.
func (ds Delegates) refuseTakenNames() error {
	var errs []error
	for _, d := range ds {
		link, who := d.findOccupant()
		if who == stranger {
			d.spare(link)
		}
		if who != nobody {
			errs = append(errs, Errorf(CodeInvalidEnvironment, "delegate to plugin %q: CNI_IFNAME=%q cannot be used: "+
				"the container already has that interface; DEL its attachment first, or choose another name", d.plugin, d.ifName))
		}
	}
	return joinErrors(errs...)
}
