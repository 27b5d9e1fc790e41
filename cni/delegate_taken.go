package cni

import (
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/foreign"
	"github.com/cnikit/cnikit/internal/ordered"
)

// foreignNotes is where plugins note the interfaces that a failed ADD has found, for the runtime's DEL.
const foreignNotes foreign.Notes = "/run/cnikit/foreign"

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
	config, _ := ordered.Parse(d.inv.Config) // the handler has already parsed it
	ipam, _ := ordered.Parse(config.Fold("ipam").Get("ipam"))
	return d.config == nil && ipam.Fold("type").Text("type") == d.plugin
}

// findForeignLink returns the interface that is in the way of the delegate's ADD. If there is none, it drops the note
// of an earlier ADD.
func (d *Delegate) findForeignLink() (link foreign.Link, found bool) {
	if !d.mayMeetForeignLink() {
		return foreign.Link{}, false
	}

	// A plugin that allows its own namespace has asked for delegates to get it too.
	if kind, _ := inspectNetNS(d.inv.NetNS); kind == netnsOther {
		link, found = foreign.Find(d.inv.NetNS, d.ifName)
	}
	if !found {
		foreignNotes.Remove(d.attachment())
	}
	return link, found
}

// spare keeps the namespace from the delegate's DELs for as long as it has this interface.
func (d *Delegate) spare(link foreign.Link) {
	d.spares = true
	if err := foreignNotes.Add(d.attachment(), link); err != nil {
		d.inv.logger().Warn("the runtime's DEL may remove an interface that this ADD has not created", "error", err)
	}
}

// mustSpare reports whether a DEL with the namespace would remove the interface that a failed ADD has found.
func (d *Delegate) mustSpare(netns string) bool {
	return d.spares || (foreignNotes.Has(d.attachment(), netns) && d.mayMeetForeignLink())
}

// refuseTakenNames returns an error if the container has an interface that one of the delegates would create.
func (ds Delegates) refuseTakenNames() error {
	var errs []error
	for _, d := range ds {
		if link, found := d.findForeignLink(); found {
			d.spare(link)
			errs = append(errs, Errorf(CodeInvalidEnvironment, "delegate to plugin %q: CNI_IFNAME=%q cannot be used: "+
				"the container already has that interface; DEL its attachment first, or choose another name", d.plugin, d.ifName))
		}
	}
	return joinErrors(errs...)
}
