package segments

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// deleteSegments deletes the links of some segments. Their ports stay, and wait for the segment's return.
func (k *kernel) deleteSegments(conn *hostnet.Conn, writes []reconcile.Write[segment.ID, state]) error {
	var links []nl.SwitchLink
	for _, w := range writes {
		var have present
		k.set.locked(func() { have = k.set.present[w.Key] })

		for _, index := range []int{have.device, have.bridge} {
			l, err := conn.SwitchLink(index, "")
			if err != nil {
				return err
			}
			if k.keyOf(l) == w.Key {
				links = append(links, l)
			}
		}
	}
	if err := k.deleteLinks(conn, links...); err != nil {
		return err
	}

	k.set.locked(func() {
		for _, w := range writes {
			k.set.forget(w.Key)
		}
	})
	return nil
}

// deleteLinks deletes some of our links. The kernel needs 20 ms for each request, so those of several segments go as a
// group.
func (k *kernel) deleteLinks(conn *hostnet.Conn, links ...nl.SwitchLink) (err error) {
	if len(links) > 2 {
		err = deleteAsGroup(conn, links)
	} else {
		for _, l := range links {
			err = errors.Join(err, conn.DelLink(l.Link()))
		}
	}

	if err == nil {
		for _, l := range links {
			delete(k.owned, l.Index)
		}
	}
	return err
}

// deleteAsGroup moves links to a group that no other link has, and deletes that. If we are killed in between, the next
// agent knows them by name and alias. They are down by then, because the rules match only the network's group.
func deleteAsGroup(conn *hostnet.Conn, links []nl.SwitchLink) error {
	all, err := conn.SwitchLinks()
	if err != nil {
		return err
	}
	group := unusedGroup(all, rand.Uint32)

	for _, l := range links {
		if err := regroup(conn, l, group); err != nil && !errors.Is(err, nl.ErrNotFound) {
			return err
		}
	}
	return conn.DelGroup(group)
}

// regroup sets a link down, and moves it to the group that will be deleted.
func regroup(conn *hostnet.Conn, l nl.SwitchLink, group uint32) error {
	if id, _ := segment.ParseAlias(l.Alias); id == "" { // Without its group, nothing would show that the link is ours.
		return conn.DelLink(l.Link())
	}
	if err := conn.SetDown(l.Link()); err != nil {
		return err
	}
	return conn.SetGroup(l.Link(), int(group))
}

// unusedGroup returns a group that none of the links has. It is random, so that no other program picks it meanwhile,
// and lies far from the small numbers that people choose and from the groups of segments.
func unusedGroup(links []nl.SwitchLink, random func() uint32) uint32 {
	for {
		group := 0x60000000 | random()>>4
		if !slices.ContainsFunc(links, func(l nl.SwitchLink) bool { return l.Group == group }) {
			return group
		}
	}
}

// handoverStore returns the store that removes the VXLAN devices whose VNI has passed to another segment.
func (k *kernel) handoverStore() batch.Store[string, string] {
	read := func(conn *hostnet.Conn) (map[string]string, error) {
		former, err := k.formerDevices(conn)
		var names []string
		for _, l := range former {
			names = append(names, l.Name)
		}
		return map[string]string{formerDevices: strings.Join(names, " ")}, err
	}

	write := func(conn *hostnet.Conn, _ reconcile.Write[string, string]) error {
		former, err := k.formerDevices(conn)
		err = errors.Join(err, k.deleteLinks(conn, former...))
		if err != nil {
			k.current = false // Some of the devices may be gone.
			return err
		}

		k.set.locked(func() {
			for _, l := range former {
				k.set.forgetDevice(k.keyOf(l))
			}
		})
		k.noteOwnWrite()
		return nil
	}
	return batch.Store[string, string]{Read: reading(k, read), Write: writing(k, write)}
}

// formerDevices returns the VXLAN devices whose VNI has passed to another segment.
func (k *kernel) formerDevices(conn *hostnet.Conn) (former []nl.SwitchLink, _ error) {
	links, err := k.handoverCandidates(conn)
	k.set.locked(func() {
		for _, l := range links {
			if key := k.keyOf(l); key != "" && k.set.claims.passed(l.VNI, key) {
				former = append(former, l)
			}
		}
	})
	return former, err
}

// handoverCandidates returns the former devices that the records know. Without current records it returns all links,
// because a handover must not wait for the table of the segments, which waits for the rules.
func (k *kernel) handoverCandidates(conn *hostnet.Conn) (links []nl.SwitchLink, _ error) {
	if !k.current {
		return conn.SwitchLinks()
	}

	for _, index := range k.set.passedDevices() {
		l, err := conn.SwitchLink(index, "")
		if err != nil {
			return links, err
		}
		links = append(links, l)
	}
	return links, nil
}

// removeAll deletes all bridges and VXLAN devices of a network.
func removeAll(network string) error {
	k := newKernel(nil, network)
	defer k.close()

	return k.do(func(conn *hostnet.Conn) error {
		links, err := conn.SwitchLinks()
		if err != nil {
			return err
		}
		return k.deleteLinks(conn, slices.DeleteFunc(links, func(l nl.SwitchLink) bool { return k.keyOf(l) == "" })...)
	})
}
