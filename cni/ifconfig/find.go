package ifconfig

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/inet"
)

// InContainer calls fn with the container's namespace and its interface CNI_IFNAME. The handles are closed when fn
// returns. In an ADD they are from [netif.Namespace.WithUndo], so a failed ADD undoes their changes. In an ADD and a
// CHECK, the error for a missing interface matches [netif.ErrNotFound].
//
// A DEL also finds a renamed interface. It succeeds without calling fn if the namespace or the interface is gone, or
// if CNI_NETNS leads to another container by now. It recognizes the interface by the alias of a [netif.Owner] on either
// end, else by the MAC address of either end in the previous result, and without those by its name. A GC does not
// have a namespace, so it succeeds without calling fn.
func InContainer[C any](r *cni.Request[C], fn func(pod *netif.Namespace, i netif.Interface) error) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()

	pod, link, err := openContainer(r, node)
	cleaningUp := r.Command == cni.CommandDel || r.Command == cni.CommandGC
	if errors.Is(err, netif.ErrNotFound) && cleaningUp {
		return nil
	}
	if err != nil {
		return err
	}
	defer pod.Close()

	if r.Command == cni.CommandAdd {
		pod = pod.WithUndo(r.Undo)
	}
	return fn(pod, pod.On(link))
}

// HostEnd returns the node's end of the pair that an earlier plugin created for the attachment,
// whatever its name is. node is the plugin's namespace, from [netif.Current].
//
// It follows the container's interface. A DEL without that interface, or whose CNI_NETNS leads to
// another container, takes the pair that the previous result lists with name and MAC address.
//
// The error matches [netif.ErrNotFound] if the pair does not exist, and [netif.ErrWrongKind] if the
// container's interface is not a veth or netkit pair that leads to the node. Neither is a fault in DEL or GC.
func HostEnd[C any](r *cni.Request[C], node *netif.Namespace) (netif.Interface, error) {
	pod, link, err := openContainer(r, node)
	if errors.Is(err, netif.ErrNotFound) && r.Command == cni.CommandDel {
		link, err = listedEnd(r, node)
		return node.On(link), err
	}
	if err != nil {
		return node.On(netif.Link{}), err
	}
	defer pod.Close()

	link, err = otherEnd(node, pod, link)
	return node.On(link), err
}

// openContainer returns the container's namespace, which the caller closes, and its interface.
// A DEL may come long after the container has stopped, so it alone does not trust CNI_NETNS and CNI_IFNAME.
func openContainer[C any](r *cni.Request[C], node *netif.Namespace) (*netif.Namespace, netif.Link, error) {
	gone := fmt.Errorf("interface %q of container %s: %w", r.IfName, r.ContainerID, netif.ErrNotFound)
	if r.NetNS.Gone {
		return nil, netif.Link{}, gone
	}

	pod, err := netif.Open(r.NetNS.Path)
	if errors.Is(err, fs.ErrNotExist) && r.Command == cni.CommandDel {
		err = gone
	}
	if err != nil {
		return nil, netif.Link{}, err
	}

	var link netif.Link
	if r.Command != cni.CommandDel {
		link, err = pod.Link(r.IfName)
	} else if link, err = findAttachedLink(r, node, pod); err == nil && link.Index == 0 {
		err = gone
	}
	if err != nil {
		pod.Close()
		return nil, netif.Link{}, err
	}
	return pod, link, nil
}

// findAttachedLink returns the attachment's interface under any name; the zero Link if pod does not have it.
func findAttachedLink[C any](r *cni.Request[C], node, pod *netif.Namespace) (found netif.Link, _ error) {
	links, err := pod.Links()
	if err != nil {
		return netif.Link{}, err
	}

	for _, link := range links {
		end, err := otherEnd(node, pod, link)
		if err != nil && !errors.Is(err, netif.ErrWrongKind) && !errors.Is(err, netif.ErrNotFound) {
			return netif.Link{}, err
		}

		preferred := found.Index == 0 || link.Name == r.IfName
		if isAttachedLink(r, link, end) && preferred {
			found = link
		}
	}
	return found, nil
}

// isAttachedLink reports whether link, with its end on the node if it has one, is the attachment's interface.
// An owner's alias decides. Otherwise the MAC address of either end does, because a later plugin may have changed one.
func isAttachedLink[C any](r *cni.Request[C], link, end netif.Link) bool {
	named := link.Name == r.IfName
	for _, alias := range []string{link.Alias, end.Alias} {
		o, marked := netif.ParseOwner(alias)
		if l, lent := loanOf(netif.Link{Alias: alias}); lent {
			o, marked = l.owner, true
		}
		if marked {
			return o.ContainerID == r.ContainerID && (named || o.IfName == r.IfName)
		}
	}

	listed, onNode := listedInterfaces(r)
	if slices.ContainsFunc(onNode, func(i cni.Interface) bool { return i.Name == end.Name && hasMAC(end, i) }) {
		return true
	}
	if named {
		return inet.MAC(listed.MAC) == nil || hasMAC(link, listed)
	}

	// These kinds take their MAC address from another interface, so it does not identify them.
	sharesMAC := slices.Contains([]string{"vlan", "ipvlan", "bond", "bridge"}, link.Kind)
	return !sharesMAC && hasMAC(link, listed)
}

// listedInterfaces returns the container's interface in the previous result, and its interfaces on the node.
// If the result has further interfaces of the container, only those that directly precede it count.
func listedInterfaces[C any](r *cni.Request[C]) (container cni.Interface, node []cni.Interface) {
	if r.PrevResult == nil {
		return container, nil
	}

	all := slices.DeleteFunc(slices.Clone(r.PrevResult.Interfaces), func(i cni.Interface) bool { return i.Name == "lo" })
	at := slices.IndexFunc(all, func(i cni.Interface) bool { return i.Name == r.IfName && i.Sandbox != "" })
	if at < 0 {
		return container, nil
	}

	container = all[at]
	node = slices.Concat(all[:at], all[at+1:])
	inside := func(i cni.Interface) bool { return i.Sandbox != "" }
	if !slices.ContainsFunc(node, inside) {
		return container, node
	}

	first := at
	for first > 0 && !inside(node[first-1]) {
		first--
	}
	return container, node[first:at]
}

// listedEnd returns the end of a pair that the previous result lists. The MAC address must match too, because
// names are reused.
func listedEnd[C any](r *cni.Request[C], node *netif.Namespace) (netif.Link, error) {
	_, listed := listedInterfaces(r)
	for _, i := range listed {
		link, err := node.Link(i.Name)
		if err != nil && !errors.Is(err, netif.ErrNotFound) {
			return netif.Link{}, err
		}
		if link.Paired() && hasMAC(link, i) {
			return link, nil
		}
	}
	return netif.Link{}, fmt.Errorf("the node's end of %q: %w", r.IfName, netif.ErrNotFound)
}

func hasMAC(link netif.Link, listed cni.Interface) bool {
	return len(link.MAC) > 0 && bytes.Equal(inet.MAC(listed.MAC), link.MAC)
}

// otherEnd returns the node's end of an interface in pod.
func otherEnd(node, pod *netif.Namespace, link netif.Link) (netif.Link, error) {
	if !link.Paired() {
		return netif.Link{}, fmt.Errorf("%q is a %s, not one end of a pair: %w", link.Name, link.Kind, netif.ErrWrongKind)
	}

	leads, err := pod.LeadsTo(link.Name, node)
	if err != nil {
		return netif.Link{}, err
	}
	if !leads {
		return netif.Link{}, fmt.Errorf("the other end of %q is not on the node: %w", link.Name, netif.ErrWrongKind)
	}

	return node.LinkByIndex(link.Peer)
}
