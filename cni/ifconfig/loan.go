package ifconfig

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

// BorrowLink moves an interface of the node into the container for an ADD, set down and with the name
// CNI_IFNAME, and registers its return with [cni.Request.Undo]. Call it before the IPAM plugin, as [CreatePair].
//
// match must select one of the node's interfaces; without any, the error matches [netif.ErrNotFound]. It sees an
// interface that a dead container has left behind with its former name and MAC address.
//
// The interface's alias records the attachment, along with the name, alias, MAC address, MTU and state that it had on
// the node. That record survives if the plugin is killed, and disappears with a reboot. Addresses, routes and the
// master on the node are lost. A container with CAP_NET_ADMIN can change the record, as it can delete the interface.
func BorrowLink[C any](ctx context.Context, r *cni.Request[C], plugin string, match func(netif.Link) bool) error {
	node, pod, err := openVacant(r, plugin)
	if err != nil {
		return err
	}
	defer node.Close()
	defer pod.Close()

	unlock, err := node.Lock(ctx) // two containers may ask for one interface
	if err != nil {
		return err
	}
	defer unlock()

	link, err := chooseLink(node, match)
	if err != nil {
		return err
	}

	record := loan{owner: owner(r, plugin), was: link}.alias()
	if over := len(record) - maxAlias; over > 0 {
		return fmt.Errorf("network name %q, container ID %q and the current alias of %q are together %d bytes too long for "+
			"an interface alias", r.Network, r.ContainerID, link.Name, over)
	}

	r.Undo("move of "+link.Name, func(ctx context.Context) error { return ReturnLinks(ctx, r, plugin) })
	if err := node.On(link).SetAlias(record); err != nil {
		return err
	}
	_, err = node.On(link).MoveTo(pod, r.IfName)
	return err
}

// chooseLink returns the one interface that matches, as it was before any loan.
func chooseLink(node *netif.Namespace, match func(netif.Link) bool) (chosen netif.Link, _ error) {
	links, err := node.Links()
	if err != nil {
		return netif.Link{}, err
	}

	for _, link := range links {
		if l, lent := loanOf(link); lent {
			link = l.was
		}
		if !match(link) {
			continue
		}
		if chosen.Index != 0 {
			return netif.Link{}, fmt.Errorf("both %q and %q match; select one interface", chosen.Name, link.Name)
		}
		chosen = link
	}

	if chosen.Index == 0 {
		return netif.Link{}, fmt.Errorf("%w on the node; it may have been moved into a container", netif.ErrNotFound)
	}
	return chosen, nil
}

// ReturnLinks moves the interface of [BorrowLink] back to the node and restores it, for a DEL. It finds a renamed
// interface, and does not touch another container to which CNI_NETNS leads by now. An absent interface is not an error.
//
// When a namespace is destroyed before its DEL, the kernel deletes a virtual interface, and returns hardware under
// another name. DEL restores that, too. If the hardware returns only after the DEL, GC restores it with all others of
// the network, and BorrowLink finds it even before then.
func ReturnLinks[C any](ctx context.Context, r *cni.Request[C], plugin string) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()

	unlock, err := node.Lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	// Move the interface to the node, under a temporary name if its former one is taken.
	own := owner(r, plugin)
	moveErr := eachInContainer(r, func(pod *netif.Namespace, link netif.Link) (err error) {
		if l, lent := loanOf(link); lent && l.owner == own {
			if _, err = pod.On(link).MoveTo(node, l.was.Name); errors.Is(err, netif.ErrExists) {
				_, err = pod.On(link).MoveTo(node, netif.HostName(r.ContainerID, r.IfName))
			}
		}
		return err
	})

	// Restore it there, whether we or the kernel moved it.
	links, err := node.Links()
	for _, link := range links {
		l, lent := loanOf(link)
		ofNetwork := l.owner.Plugin == plugin && l.owner.Network == r.Network
		due := l.owner == own || (r.Command == cni.CommandGC && ofNetwork)
		if !lent || !due {
			continue
		}

		if e := l.restore(node.On(link), link); !errors.Is(e, netif.ErrExists) {
			err = errors.Join(err, e)
		} else if r.Log != nil { // failing would not free the name, so warn and keep the record
			r.Log.Warn("cannot restore the name of an interface that is back on the node: the name is in use",
				"interface", link.Name, "name", l.was.Name)
		}
	}
	return errors.Join(moveErr, err)
}

// A loan is the record in the alias of a borrowed interface: OWNER:NAME:UP:MTU:MAC:ALIAS. [netif.ParseOwner]
// refuses it, so that no GC of pairs deletes the interface.
type loan struct {
	owner netif.Owner
	was   netif.Link // the interface before the loan
}

const maxAlias = 255 // bytes

func (l loan) alias() string {
	return fmt.Sprintf("%s:%s:%t:%d:%x:%s",
		l.owner.Alias(), l.was.Name, l.was.Up, l.was.MTU, []byte(l.was.MAC), l.was.Alias)
}

// loanOf parses the interface's alias; ok is false if it is not a loan record.
func loanOf(link netif.Link) (l loan, ok bool) {
	parts := strings.SplitN(link.Alias, ":", 9) // OWNER has four parts, and the old alias may contain colons
	if len(parts) != 9 {
		return loan{}, false
	}

	l.owner, ok = netif.ParseOwner(strings.Join(parts[:4], ":"))
	l.was = link
	l.was.Name, l.was.Alias = parts[4], parts[8]

	var errs [3]error
	l.was.Up, errs[0] = strconv.ParseBool(parts[5])
	l.was.MTU, errs[1] = strconv.Atoi(parts[6])
	l.was.MAC, errs[2] = hex.DecodeString(parts[7])
	return l, ok && errors.Join(errs[:]...) == nil
}

// restore gives the interface its former settings. It removes the record last, so that a retry completes an
// interrupted call.
func (l loan) restore(i netif.Interface, has netif.Link) error {
	newMAC := len(l.was.MAC) > 0 && !bytes.Equal(has.MAC, l.was.MAC)
	newName := has.Name != l.was.Name
	mustBeDown := newMAC || newName || !l.was.Up

	for _, step := range []struct {
		needed bool
		do     func() error
	}{
		{has.Up && mustBeDown, i.SetDown},
		{has.MTU != l.was.MTU, func() error { return i.SetMTU(l.was.MTU) }},
		{newMAC, func() error { return i.SetMAC(l.was.MAC) }},
		{newName, func() error { return i.SetName(l.was.Name) }},
		{l.was.Up, i.SetUp},
		{true, func() error { return i.SetAlias(l.was.Alias) }},
	} {
		if !step.needed {
			continue
		}
		if err := step.do(); err != nil {
			return fmt.Errorf("restore %q: %w", l.was.Name, err)
		}
	}
	return nil
}
