package pair

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

// Del deletes the pair, its rules and its conntrack entries. It releases the address in the order of
// ifconfig.Detach, and always does once the container can no longer use it.
//
// served reports whether a node's end without an alias is connected the way the plugin connects its
// own. The reference plugin, which may have served the network before, sets no aliases.
//
// The plugin's own cleanups run once the link is gone, and before the address is released.
func (a *Attachment) Del(ctx context.Context, served func(host netif.Link) bool, cleanups ...func() error) error {
	// Wait for the kernel to free the link only at the end, so that the other steps overlap with it.
	freed := func() {}
	defer func() { freed() }()

	var cleanupErr error // reported, but does not prevent the release of the address
	addrs, fromResult := a.ownAddresses(ctx)
	err := a.detach(ctx, func() error {
		var gone bool
		freed, gone = a.deleteMarkedEnd()
		if !gone {
			cut, err := a.deletePair(served)
			if !cut && !a.netns.Gone {
				return err
			}
			cleanupErr = err
		}
		if !gone || !fromResult {
			addrs = a.unusedAddresses(addrs)
		}

		for _, cleanup := range cleanups {
			cleanupErr = errors.Join(cleanupErr, cleanup())
		}
		cleanupErr = errors.Join(cleanupErr, a.deleteRules(ctx), a.notify.run(ctx, (*cni.Delegate).Del))
		a.flushConntrack(addrs)
		return nil
	})
	return errors.Join(cleanupErr, err)
}

// deleteMarkedEnd handles the usual case, in which the node's end has the attachment's name and alias, and
// reports whether the pair is gone. freed is that of [netif.Interface.BeginDelete].
func (a *Attachment) deleteMarkedEnd() (freed func(), gone bool) {
	link, err := a.Node.Link(a.HostName())
	if o, marked := a.ownerOf(link); err != nil || !marked || o != a.Owner || !link.Paired() {
		return func() {}, false
	}

	freed, err = a.Node.On(link).BeginDelete()
	return freed, err == nil // deletePair tries again, and reports the error
}

// deletePair deletes the pair through any end that exists. cut is true if the container has
// certainly lost the link, even if err is not nil.
func (a *Attachment) deletePair(served func(netif.Link) bool) (cut bool, err error) {
	hostErr := a.deleteHostEnd()
	if a.netns.Gone {
		return true, errors.Join(hostErr, a.deleteNamedEnd(served))
	}

	podErr := a.deleteContainerEnd(served)
	if hostErr != nil && podErr == nil {
		hostErr = a.deleteHostEnd() // gone with the other end, if that was deleted
	}

	err = errors.Join(hostErr, podErr, a.deleteNamedEnd(served))
	return err == nil, err
}

// deleteHostEnd deletes the interface with the name for this attachment, if this module
// created it. An interface without an alias counts as created by this module: an ADD was killed
// before it could set the alias.
func (a *Attachment) deleteHostEnd() error {
	host, err := a.Node.Link(a.HostName())
	if errors.Is(err, netif.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}

	owner, _ := a.ownerOf(host)
	foreign := host.Alias != "" && owner != a.Owner
	if !host.Paired() || foreign {
		a.Log.Info("not deleting an interface that belongs to something else", "interface", host.Name,
			"kind", host.Kind, "alias", host.Alias)
		return nil
	}
	return a.Node.Named(host.Name).Delete()
}

// deleteContainerEnd deletes the container's interface if this network attached it: a pair of
// this module whose node's end was renamed, or a pair of the plugin that served the network
// before.
func (a *Attachment) deleteContainerEnd(served func(netif.Link) bool) error {
	pod, err := netif.Open(a.netns.Path)
	if errors.Is(err, fs.ErrNotExist) {
		a.netns.Gone = true // since the start of the request
		return nil
	}
	if err != nil {
		return err
	}
	defer pod.Close()

	link, err := pod.Link(a.Owner.IfName)
	if errors.Is(err, netif.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	host, err := otherEnd(a.Node, link)
	if err != nil {
		return err
	}

	if !a.attachedHere(link, host, served) {
		a.Log.Info("not deleting the container's interface, which belongs to something else", "interface", link.Name,
			"kind", link.Kind, "alias", host.Alias)
		return nil
	}
	if !removable(link) {
		return fmt.Errorf("the container's %s is a %s, which another plugin attached: DEL it with that plugin; "+
			"its address stays reserved until then",
			link.Name, link.Kind)
	}

	return pod.Named(link.Name).Delete()
}

// otherEnd returns the node's end of a container's interface; the zero Link if it does not
// exist.
func otherEnd(node *netif.Namespace, inPod netif.Link) (netif.Link, error) {
	if !inPod.Paired() {
		return netif.Link{}, nil
	}

	host, err := node.LinkByIndex(inPod.Peer)
	isPeer := host.Paired() && host.Peer == inPod.Index
	if errors.Is(err, netif.ErrNotFound) || (err == nil && !isPeer) {
		return netif.Link{}, nil
	}
	return host, err
}

// attachedHere reports whether the container's interface belongs to this attachment. The alias
// decides if there is one, else the previous result, else the way the node's end is connected.
func (a *Attachment) attachedHere(link, host netif.Link, served func(netif.Link) bool) bool {
	if o, marked := a.ownerOf(host); marked {
		return o == a.Owner
	}
	if a.prev != nil && len(a.prev.Interfaces) > 0 {
		return slices.ContainsFunc(a.prev.Interfaces, func(i cni.Interface) bool {
			return i.Name == link.Name && i.Sandbox != ""
		})
	}
	return host.Index != 0 && served(host)
}

// removable reports whether the interface exists for the container alone. Other kinds may be
// interfaces of the node that the container uses temporarily.
func removable(link netif.Link) bool {
	return link.Paired() || slices.Contains([]string{"macvlan", "macvtap", "ipvlan"}, link.Kind)
}

// deleteNamedEnd deletes the node's end that the previous plugin of the network created, when
// the container's end cannot be reached. The previous result names it. Another container may
// now have an interface of that name, with another MAC address.
func (a *Attachment) deleteNamedEnd(served func(netif.Link) bool) error {
	for _, named := range a.HostSide() {
		host, err := a.Node.Link(named.Name)
		if errors.Is(err, netif.ErrNotFound) {
			continue
		}
		if err != nil {
			return err
		}

		if !isNamed(host, named) || !host.Paired() || host.Alias != "" || !served(host) {
			continue
		}
		if err := a.Node.Named(host.Name).Delete(); err != nil {
			return err
		}
	}
	return nil
}

// isNamed reports whether the link is the interface in a result. The reference plugins name
// the node's ends veth and a random number, and old versions do not report a MAC address.
func isNamed(link netif.Link, i cni.Interface) bool {
	if i.MAC == "" {
		return strings.HasPrefix(link.Name, "veth")
	}
	return strings.EqualFold(i.MAC, link.MAC.String())
}

// HostSide returns the node's interfaces in the previous result that belong to the
// container's interface, if another plugin created them. It is empty for an attachment of
// this module.
func (a *Attachment) HostSide() []cni.Interface {
	if a.prev == nil || a.ownsPrevResult() {
		return nil
	}

	names := []string{a.Owner.IfName}
	for _, i := range a.prev.Interfaces {
		names = append(names, i.Name) // so that Split keeps the container's other interfaces out of the first part
	}
	part := a.prev.Split(names...)[0]
	return slices.DeleteFunc(part.Interfaces, func(i cni.Interface) bool { return i.Sandbox != "" })
}

// GC deletes the pairs, rules and conntrack entries of this network whose attachments are not valid, then runs
// GC of the IPAM plugin. It continues after errors.
func (a *Attachment) GC(ctx context.Context, valid []cni.Attachment) error {
	keep := map[cni.Attachment]bool{}
	for _, v := range valid {
		keep[v] = true
	}

	links, err := a.Node.Links()
	errs := []error{err}
	for _, link := range links {
		o, marked := a.ownerOf(link)
		if marked && link.Paired() && o.Network == a.Owner.Network &&
			!keep[cni.Attachment{ContainerID: o.ContainerID, IfName: o.IfName}] {
			a.Log.Info("deleting the interface of a stale attachment", "interface", link.Name, "alias", link.Alias)
			errs = append(errs, a.Node.Named(link.Name).Delete())
		}
	}

	errs = append(errs, a.collectRules(ctx, valid), a.notify.run(ctx, (*cni.Delegate).GC))
	a.flushConntrack(a.unusedAddresses(a.staleAddresses(ctx, valid)))

	if a.delegate != nil {
		errs = append(errs, a.delegate.GC(ctx))
	}
	return errors.Join(errs...)
}
