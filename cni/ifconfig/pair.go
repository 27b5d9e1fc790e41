package ifconfig

import (
	"context"
	"errors"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

// A Pair is the pair of interfaces of an attachment. Its handles are valid until [Pair.Close].
type Pair struct {
	Node, Pod       *netif.Namespace
	Host, Container netif.Link // the ends in Node and in Pod
}

// CreatePair creates the pair of interfaces for an ADD, both down, and registers its
// deletion with [cni.Request.Undo]. The node's end gets the alias of a [netif.Owner] with this
// plugin name, by which [DeletePair] and [DeleteStalePairs] find it. CreatePair sets Name, Alias
// and Peer of v.
//
// Call it before the IPAM plugin: it fails if the container already has the interface, and the
// failure of a repeated ADD would otherwise release the addresses of the first.
func CreatePair[C any](r *cni.Request[C], plugin string, v netif.Veth) (*Pair, error) {
	node, pod, err := openVacant(r, plugin)
	if err != nil {
		return nil, err
	}
	p := &Pair{Node: node, Pod: pod}

	v.Name = netif.HostName(r.ContainerID, r.IfName)
	v.Alias = owner(r, plugin).Alias()
	v.Peer = r.IfName
	if p.Host, p.Container, err = node.CreateVeth(v, p.Pod); err != nil {
		p.Close()
		return nil, err
	}

	r.Undo("link "+v.Name, func(context.Context) error { return DeletePair(r, plugin) })
	return p, nil
}

// Close releases the handles. The interfaces stay.
func (p *Pair) Close() {
	p.Node.Close()
	p.Pod.Close()
}

// DeletePair deletes the pair of the attachment, for a DEL. It needs neither the container's
// namespace nor a result, and an absent pair is not an error.
func DeletePair[C any](r *cni.Request[C], plugin string) error {
	alias := owner(r, plugin).Alias()
	name := netif.HostName(r.ContainerID, r.IfName)

	return deleteLinks(func(node *netif.Namespace) ([]netif.Link, error) {
		links, err := node.Links()
		return slices.DeleteFunc(links, func(l netif.Link) bool {
			unfinished := l.Alias == "" && l.Name == name && l.Paired() && !l.Up // ADD was killed before it set the alias
			return l.Alias != alias && !unfinished
		}), err
	})
}

// DeleteStalePairs deletes the plugin's pairs in the network whose attachments are not in
// r.Valid. It refuses other requests than GC, which do not have that list.
func DeleteStalePairs[C any](r *cni.Request[C], plugin string) error {
	if r.Command != cni.CommandGC {
		return errors.New("delete stale pairs: only a GC lists the valid attachments; use DeletePair in " + string(r.Command))
	}

	valid := map[cni.Attachment]bool{}
	for _, a := range r.Valid {
		valid[a] = true
	}

	return deleteLinks(func(node *netif.Namespace) ([]netif.Link, error) {
		return node.Stale(owner(r, plugin), func(o netif.Owner) bool {
			return valid[cni.Attachment{ContainerID: o.ContainerID, IfName: o.IfName}]
		})
	})
}

func owner[C any](r *cni.Request[C], plugin string) netif.Owner {
	return netif.Owner{Plugin: plugin, Network: r.Network, ContainerID: r.ContainerID, IfName: r.IfName}
}

func deleteLinks(find func(node *netif.Namespace) ([]netif.Link, error)) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()

	links, err := find(node)
	for _, link := range links {
		err = errors.Join(err, node.On(link).Delete())
	}
	return err
}
