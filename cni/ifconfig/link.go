package ifconfig

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

// CreateLink creates the container's interface for an ADD, leaves it down, and registers its deletion with
// [cni.Request.Undo]. Its parent is an interface of the node. It gets the alias of a [netif.Owner] with this plugin
// name, by which [DeleteLink] finds it. CreateLink sets Name and Alias of d.
//
// Call it before the IPAM plugin, as [CreatePair]. The node does not get an interface, so GC has nothing to delete.
func CreateLink[C any](r *cni.Request[C], plugin string, d netif.Device) error {
	node, pod, err := openVacant(r, plugin)
	if err != nil {
		return err
	}
	defer node.Close()
	defer pod.Close()

	// The kernel cannot create an interface with an alias. Until the alias is set, DeleteLink finds it by this name.
	d.Name = netif.HostName(r.ContainerID, r.IfName)
	d.Alias = owner(r, plugin).Alias()
	link, err := node.WithUndo(r.Undo).CreateLink(d, pod)
	if err != nil {
		return err
	}

	return pod.On(link).SetName(r.IfName)
}

// DeleteLink deletes the interface with the attachment's alias from the container, for a DEL. It finds a renamed
// interface, and does not touch another container to which CNI_NETNS leads by now. An absent interface or namespace
// is not an error.
func DeleteLink[C any](r *cni.Request[C], plugin string) error {
	alias := owner(r, plugin).Alias()
	name := netif.HostName(r.ContainerID, r.IfName)

	return eachInContainer(r, func(pod *netif.Namespace, l netif.Link) error {
		unfinished := l.Alias == "" && l.Name == name && !l.Up // ADD was killed before it set the alias
		if l.Alias != alias && !unfinished {
			return nil
		}
		return pod.On(l).Delete()
	})
}

// openVacant opens both namespaces for an ADD that provides the container's interface. It fails if CNI_IFNAME is taken.
func openVacant[C any](r *cni.Request[C], plugin string) (node, pod *netif.Namespace, err error) {
	if err := owner(r, plugin).Validate(); err != nil {
		return nil, nil, err
	}

	if pod, err = netif.Open(r.NetNS.Path); err != nil {
		return nil, nil, err
	}

	if _, err = pod.Link(r.IfName); err == nil {
		err = fmt.Errorf("interface %q: %w", r.IfName, netif.ErrExists)
	} else if errors.Is(err, netif.ErrNotFound) {
		node, err = netif.Current()
	}
	if err != nil {
		pod.Close()
		return nil, nil, err
	}
	return node, pod, nil
}

// eachInContainer calls fn for each interface in the request's namespace, if it has one.
func eachInContainer[C any](r *cni.Request[C], fn func(*netif.Namespace, netif.Link) error) error {
	if r.NetNS.Gone || r.NetNS.Path == "" {
		return nil
	}

	pod, err := netif.Open(r.NetNS.Path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer pod.Close()

	links, err := pod.Links()
	for _, link := range links {
		err = errors.Join(err, fn(pod, link))
	}
	return err
}
