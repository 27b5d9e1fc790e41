package segments

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// segmentStore returns the store of the segments' bridges, VXLAN devices and flood lists.
func (k *kernel) segmentStore() batch.Store[segment.ID, state] {
	write := func(ctx context.Context, writes []reconcile.Write[segment.ID, state]) error {
		if writes[0].Op == reconcile.Remove {
			return k.do(func(conn *hostnet.Conn) error { return k.deleteSegments(conn, writes) })
		}

		var u underlay
		err := k.do(func(conn *hostnet.Conn) (err error) {
			u, err = k.readUnderlay(conn)
			return err
		})
		if err != nil {
			return err
		}

		return writing(k, func(conn *hostnet.Conn, w reconcile.Write[segment.ID, state]) error {
			return k.applySegment(conn, w.Key, w.Desired, u)
		})(ctx, writes)
	}
	return batch.Store[segment.ID, state]{Read: reading(k, k.observeSegments), Write: write}
}

// A pair has the links of one segment. Either may be the zero value.
type pair struct{ bridge, device nl.SwitchLink }

// pairs returns the network's links by key.
func (k *kernel) pairs(links []nl.SwitchLink) map[segment.ID]pair {
	all := map[segment.ID]pair{}
	for _, l := range links {
		key := k.keyOf(l)
		if key == "" {
			continue
		}

		p := all[key]
		if l.Kind == "bridge" {
			p.bridge = l
		} else {
			p.device = l
		}
		all[key] = p
	}
	return all
}

// observeSegments returns all segments, and finds what stands in their way.
func (k *kernel) observeSegments(conn *hostnet.Conn) (map[segment.ID]state, error) {
	u, err := k.readUnderlay(conn)
	if err != nil || !u.local.IsValid() {
		return nil, err
	}

	recordsSuffice := k.current && k.expected && u == k.underlay
	k.expected = false

	var found []present
	if recordsSuffice {
		found = k.set.records()
	} else {
		found, err = k.readSegments(conn, u)
		k.current = err == nil
	}
	if err != nil {
		return nil, err
	}
	return k.set.observed(found, k.obstacles(conn, found, u)), nil
}

// readSegments discards an interrupted dump, because Bridge and the events rely on all links.
func (k *kernel) readSegments(conn *hostnet.Conn, u underlay) (found []present, _ error) {
	links, err := conn.SwitchLinks()
	if err != nil {
		return nil, err
	}

	for key, p := range k.pairs(links) {
		have, err := k.readSegment(conn, key, p, u)
		if err != nil {
			return nil, err
		}
		found = append(found, have)
	}

	k.underlay = u
	k.rivals = slices.Clone(slices.DeleteFunc(links, func(l nl.SwitchLink) bool { return !k.isRival(l) }))
	clear(k.owned)
	for _, have := range found {
		k.own(have)
	}
	return found, nil
}

// readSegment compares a segment's links with the settings that all must have, and reads its flood list.
func (k *kernel) readSegment(conn *hostnet.Conn, id segment.ID, p pair, u underlay) (present, error) {
	_, label := segment.ParseAlias(cmp.Or(p.bridge.Alias, p.device.Alias))
	have := present{id: id, state: state{label: label, vni: p.device.VNI}, bridge: p.bridge.Index, device: p.device.Index}

	var faults []string
	for i, l := range []nl.SwitchLink{p.bridge, p.device} {
		kind := [...]string{"bridge", "device"}[i]
		if l.Index == 0 {
			faults = append(faults, "no "+kind)
		} else if repairs := k.repairs(conn, l, have, u); len(repairs) > 0 {
			faults = append(faults, kind+": "+repairs.String())
		}
	}

	err := k.readFloodList(conn, &have)
	if have.misdirected {
		faults = append(faults, "forwarding entries with another port or VNI")
	}
	have.faults = strings.Join(faults, "; ")
	return have, err
}

// own records the links of a segment, so that their events are recognized.
func (k *kernel) own(have present) {
	k.owned[have.bridge] = have.id
	k.owned[have.device] = have.id
	delete(k.owned, 0)
}

// A repair corrects one setting of a link.
type repair struct {
	needed bool
	fault  string
	do     func() error
}

type repairs []repair

// needed returns the repairs that a link needs.
func needed(all ...repair) repairs {
	return slices.DeleteFunc(all, func(r repair) bool { return !r.needed })
}

func (all repairs) String() string {
	var faults []string
	for _, r := range all {
		faults = append(faults, r.fault)
	}
	return strings.Join(faults, ", ")
}

// run stops at the first error, so that a link never goes up before it is closed.
func (all repairs) run() error {
	for _, r := range all {
		if err := r.do(); err != nil {
			return err
		}
	}
	return nil
}

// repairs returns what a bridge or VXLAN device of a segment needs, in the order in which it is safe.
func (k *kernel) repairs(conn *hostnet.Conn, l nl.SwitchLink, of present, u underlay) repairs {
	link, isDevice := l.Link(), l.Kind == "vxlan"
	group, alias := k.names.Group(), of.id.Alias(of.label)

	// New pods get the bridge's MTU. That of the device is never lowered, because it would then drop the full-size
	// frames of running pods in silence.
	wrongMTU := l.MTU != u.mtu
	if isDevice {
		wrongMTU = l.MTU < u.mtu
	}
	gainsIPv6 := l.MTU < hostnet.MinIPv6MTU && u.mtu >= hostnet.MinIPv6MTU

	return needed(
		repair{isDevice && k.unfit(l, u), "must be replaced", func() error {
			return fmt.Errorf("the kernel has not applied the settings of the device %s", l.Name)
		}},
		repair{l.Group != group, "wrong group", func() error { return conn.SetGroup(link, int(group)) }},
		repair{l.Alias != alias, "wrong alias", func() error { return conn.SetAlias(link, alias) }},
		repair{wrongMTU, fmt.Sprintf("MTU %d instead of %d", l.MTU, u.mtu), func() error {
			return conn.SetMTU(link, u.mtu)
		}},
		repair{l.LinkLocal || gainsIPv6, "IPv6", func() error { return stopIPv6(conn, l) }},
		repair{l.ARP, "ARP", func() error { return conn.SetARP(link, false) }},
		repair{l.Talks, "STP or multicast snooping", func() error { return conn.SilenceBridge(link) }},
		repair{!isDevice && l.Master != 0, "has a master", func() error { return conn.SetNoMaster(link) }},
		repair{isDevice && l.Local != u.local, "wrong local address", func() error {
			return conn.ChangeVXLAN(link, nl.VXLANChange{Local: u.local})
		}},
		repair{isDevice && l.Master != of.bridge, "not on its bridge", func() error {
			return conn.SetMaster(link, nl.SwitchLink{Index: of.bridge}.Link())
		}},
		repair{!l.Up, "down", func() error { return conn.SetUp(link) }},
	)
}

// unfit reports whether a VXLAN device has settings that only a new device corrects.
func (k *kernel) unfit(l nl.SwitchLink, u underlay) bool {
	return l.Port != k.set.port || l.Local.BitLen() != u.local.BitLen() || !l.Learns || l.Filtered
}

// stopIPv6 keeps IPv6 from giving a link an address, and removes those that it has. It needs no writable /proc/sys.
func stopIPv6(conn *hostnet.Conn, l nl.SwitchLink) error {
	err := conn.SetNoLinkLocal(l.Link())
	if errors.Is(err, unix.EAFNOSUPPORT) || errors.Is(err, unix.EOPNOTSUPP) { // The kernel has no IPv6.
		return nil
	}
	if err != nil || !l.Up {
		return err
	}

	addresses, err := conn.LinkAddrs(l.Link(), netlink.FAMILY_V6)
	for _, a := range addresses {
		err = errors.Join(err, conn.DelAddr(l.Link(), &netlink.Addr{IPNet: inet.IPNet(a.Prefix)}))
	}
	return err
}

// applySegment creates or repairs a segment. It reads the links again, because the observation may be old.
func (k *kernel) applySegment(conn *hostnet.Conn, id segment.ID, want state, u underlay) error {
	var have present
	var abandoned bool
	k.set.locked(func() {
		have = k.set.present[id]
		abandoned = k.set.abandon(id, want.vni)
	})
	if abandoned {
		return nil
	}

	have.id, have.label = id, want.label
	err := k.ensureBridge(conn, &have, u)
	if err == nil {
		err = k.ensureDevice(conn, want.vni, &have, u)
	}
	if err == nil {
		err = k.writeFloodList(conn, &have, want.peers)
	}

	if err == nil && have.failure != nil { // An obstacle has gone, and only an observation ends its finding.
		k.noteOwnWrite()
	}

	have.failure = err
	if err == nil {
		have.state = want
	} else {
		have.faults = "incomplete"
		k.expected = true // The engine observes before it tries again.
	}
	k.own(have)
	k.set.locked(func() { k.set.record(have) })
	return err
}

func (k *kernel) ensureBridge(conn *hostnet.Conn, have *present, u underlay) error {
	name := have.id.Bridge()
	l, err := k.find(conn, name, have.id)
	if err == nil && l.Index == 0 {
		l, err = k.create(conn, nl.SwitchLink{Kind: "bridge", Name: name})
	}
	if err != nil {
		return err
	}

	if k.awaited[have.id] {
		k.set.trigger(k.set.ports)
	}
	have.bridge = l.Index
	return k.repairs(conn, l, *have, u).run()
}

func (k *kernel) ensureDevice(conn *hostnet.Conn, vni int, have *present, u underlay) error {
	name := k.names.Device(have.id.Bridge())
	l, err := k.find(conn, name, have.id)
	if err != nil {
		return err
	}

	outdated := l.VNI != vni || k.unfit(l, u)
	if l.Index != 0 && outdated {
		if err := k.deleteLinks(conn, l); err != nil {
			return err
		}
		l = nl.SwitchLink{}
	}
	if l.Index == 0 {
		l, err = k.create(conn, nl.SwitchLink{
			Kind: "vxlan", Name: name, Master: have.bridge, VNI: vni, Port: k.set.port, Local: u.local,
		})
		have.floods = nil
	}

	have.device, have.vni = l.Index, l.VNI
	if err == nil {
		err = k.repairs(conn, l, *have, u).run()
	}
	return k.explain(err, vni)
}

// find returns a segment's link, or the zero value if its name is free. It deletes a stray link with that name, which
// may have the ports of another segment.
func (k *kernel) find(conn *hostnet.Conn, name string, id segment.ID) (nl.SwitchLink, error) {
	l, err := conn.SwitchLink(0, name)
	switch key := k.keyOf(l); {
	case l.Index == 0, key == id:
		return l, err
	case key == strayKey(l):
		return nl.SwitchLink{}, k.deleteLinks(conn, l)
	}
	return nl.SwitchLink{}, nameTaken(name, l)
}

// create creates a link in the network's group, and returns it as the kernel has it.
func (k *kernel) create(conn *hostnet.Conn, l nl.SwitchLink) (nl.SwitchLink, error) {
	l.Group = k.names.Group()
	if err := conn.AddSwitchLink(l); err != nil {
		return nl.SwitchLink{}, err
	}
	return conn.SwitchLink(0, l.Name)
}
