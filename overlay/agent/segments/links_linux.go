package segments

import (
	"cmp"
	"context"
	"strings"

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

// readSegments reads all segments from the kernel. It discards an interrupted dump,
// because Bridge and the events rely on all links.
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
	k.rivals = nil
	for _, l := range links {
		if k.isRival(l) {
			k.rivals = append(k.rivals, l)
		}
	}

	clear(k.owned)
	for _, have := range found {
		k.own(have)
	}
	return found, nil
}

// readSegment compares a segment's links with the settings that all must have, and reads its flood list.
func (k *kernel) readSegment(conn *hostnet.Conn, id segment.ID, p pair, u underlay) (present, error) {
	_, label := segment.ParseAlias(cmp.Or(p.bridge.Alias, p.device.Alias))
	have := present{
		id: id, state: state{label: label, vni: p.device.VNI}, bridge: p.bridge.Index, device: p.device.Index,
	}

	var faults []string
	inspect := func(kind string, l nl.SwitchLink) {
		if l.Index == 0 {
			faults = append(faults, "no "+kind)
		} else if repairs := k.repairs(conn, l, have, u); len(repairs) > 0 {
			faults = append(faults, kind+": "+repairs.String())
		}
	}
	inspect("bridge", p.bridge)
	inspect("device", p.device)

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

	switch {
	case err != nil:
		have.faults = "incomplete"
		k.expected = true // The engine observes before it tries again.
	case have.failure != nil: // An obstacle has gone, and only an observation ends its finding.
		have.state = want
		k.noteOwnWrite()
	default:
		have.state = want
	}

	have.failure = err
	k.own(have)
	k.set.locked(func() { k.set.record(have) })
	return err
}

// ensureBridge creates or repairs a segment's bridge, and notes its index in have.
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

// ensureDevice creates, replaces or repairs a segment's VXLAN device, and notes its index and VNI in have.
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
			Kind: "vxlan", Name: name, Master: have.bridge, VNI: vni, Port: k.set.udpPort, Local: u.local,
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
