package repair

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/neighbor"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// maxPins is the number of MAC addresses that a port keeps for good. Further ones age as on any bridge.
const maxPins = 256

// forwarding has the entries of the bridge.
type forwarding struct {
	byPort map[int][]neighbor.Entry
	byMAC  map[neighbor.MAC][]neighbor.Entry
	given  map[neighbor.MAC]int // the ports that this look has chosen for the addresses of their pods' own links
}

// checkPorts finds the MAC addresses that are not pinned, and the pods that get flooded frames.
func (b *bridgeLook) checkPorts() error {
	pods := slices.DeleteFunc(slices.Clone(b.pods), func(p *podPort) bool { return p.checked })
	if len(pods)+len(b.vlanPorts) == 0 {
		return nil
	}

	entries, err := b.entriesFor(pods)
	if err != nil {
		return err
	}
	f := forwarding{map[int][]neighbor.Entry{}, map[neighbor.MAC][]neighbor.Entry{}, map[neighbor.MAC]int{}}
	for _, e := range entries {
		f.byPort[e.Port] = append(f.byPort[e.Port], e)
		f.byMAC[e.MAC] = append(f.byMAC[e.MAC], e)
	}

	// The links' own addresses go first, because the bridge may have learned them from another pod.
	for port, mac := range b.vlanPorts {
		b.pinOwn(f, port, mac)
	}
	for _, p := range pods {
		p.checked = len(p.end.MAC) != len(neighbor.MAC{}) || b.pinOwn(f, p.link.Index, neighbor.MAC(p.end.MAC))
	}

	var flooded []*podPort
	for _, p := range pods {
		floods, err := b.conn.Floods(p.device())
		if err != nil && !errors.Is(err, nl.ErrNotFound) {
			p.checked = false
			return err
		}
		if floods {
			flooded = append(flooded, p)
		}

		pinned := b.pinLearned(f, p)
		p.checked = p.checked && pinned && !floods
	}

	b.stopFlooding(flooded)
	return nil
}

// entriesFor returns the forwarding entries that the check of these pods needs. For a single new pod whose plugin has
// pinned its address, those of its port are enough.
func (b *bridgeLook) entriesFor(pods []*podPort) ([]neighbor.Entry, error) {
	if len(pods) == 1 && len(b.vlanPorts) == 0 {
		entries, _ := neighbor.PortEntries(b.conn, b.bridge, pods[0].link.Index) // the pod may have been deleted
		isPin := func(e neighbor.Entry) bool { return e.Sticky && bytes.Equal(e.MAC[:], pods[0].end.MAC) }
		if slices.ContainsFunc(entries, isPin) {
			return entries, nil
		}
	}
	return neighbor.Entries(b.conn, b.bridge)
}

// pinnedMACs returns the addresses of a port that do not age.
func (f forwarding) pinnedMACs(port int) map[neighbor.MAC]bool {
	macs := map[neighbor.MAC]bool{}
	for _, e := range f.byPort[port] {
		if e.Static {
			macs[e.MAC] = true
		}
	}
	return macs
}

// pinOwn pins the MAC address of the link behind a port, unless another has it. It reports whether that is done.
func (b *bridgeLook) pinOwn(f forwarding, port int, mac neighbor.MAC) bool {
	_, given := f.given[mac]
	if given || slices.ContainsFunc(f.byMAC[mac], func(e neighbor.Entry) bool { return e.Excludes(port) }) {
		return false
	}

	isPin := func(e neighbor.Entry) bool { return e.Sticky || (e.Static && mac.Floats()) }
	if slices.ContainsFunc(f.byMAC[mac], isPin) || len(f.pinnedMACs(port)) >= maxPins {
		return true
	}

	f.given[mac] = port
	b.addPin(mac, func() error {
		if err := neighbor.Pin(b.conn, b.bridge, port, mac); !errors.Is(err, neighbor.ErrMACInUse) {
			return err
		}
		return nil // an ADD was faster
	})
	return false
}

// pinLearned pins the other MAC addresses behind a port, as of a VM, which no flooded frame would reach after the
// bridge has forgotten them. It reports whether all are pinned already.
//
// They may still move if the bridge has an uplink. Otherwise one frame would take an address from a host for good.
func (b *bridgeLook) pinLearned(f forwarding, p *podPort) (complete bool) {
	complete = true
	pinned := f.pinnedMACs(p.link.Index)

	p.linkLocals = nil
	for mac, port := range f.given {
		if port == p.link.Index {
			pinned[mac] = true
			p.linkLocals = append(p.linkLocals, mac.LinkLocal())
		}
	}

	for _, e := range f.byPort[p.link.Index] {
		_, given := f.given[e.MAC]
		if e.Local || given || (len(pinned) >= maxPins && !pinned[e.MAC]) {
			continue
		}

		pin := e
		pin.Static = true
		pin.Sticky = e.Sticky || (!b.hasUplink && !e.MAC.Floats())
		pinned[e.MAC] = true
		if pin.Sticky {
			p.linkLocals = append(p.linkLocals, e.MAC.LinkLocal())
		}
		if pin != e {
			b.addPin(e.MAC, func() error { return pin.Set(b.conn) })
			complete = false
		}
	}
	return complete
}

func (b *bridgeLook) addPin(mac neighbor.MAC, apply func() error) {
	b.changes = append(b.changes, change{exposure{text: fmt.Sprintf("the MAC address %s is not pinned", mac)}, apply})
}

// stopFlooding adds the changes that keep the frames for unknown MAC addresses from these ports.
func (b *bridgeLook) stopFlooding(ports []*podPort) {
	if len(ports) == 0 {
		return
	}

	forget := func() error {
		known, err := knownMACs(b.conn, b.bridge)
		if err == nil {
			_, err = forgetUnknownNeighbors(b.conn, b.gatewayLinks, known)
		}
		return err
	}
	b.changes = append(b.changes, change{exposure{text: "the node may rely on flooding"}, forget})

	for _, p := range ports {
		stop := func() error { return b.conn.SetFlooding(p.device(), false) }
		b.changes = append(b.changes, change{exposure{text: p.link.Name + " gets flooded frames"}, stop})
	}
}

// protectPorts pins the MAC addresses of pods whose ports have rejoined the bridge, and stops the flooding to them. A
// failure must not keep pods cut off, and the target for the ports then repeats the work and reports it.
func (s bridgeStore) protectPorts(names []string) {
	conn, err := nl.Open()
	if err != nil {
		return
	}
	defer conn.Close()

	bridge, err := conn.Link(s.name)
	if err != nil {
		return
	}

	ends, _ := conn.FarEnds(s.name)
	for _, end := range ends {
		if slices.Contains(names, end.Name) && len(end.MAC) == len(neighbor.MAC{}) {
			port := neighbor.Port{Name: end.Name, Index: end.Index, Bridge: bridge.Attrs().Index, MAC: neighbor.MAC(end.MAC)}
			_ = neighbor.Protect(s.network, port)
		}
	}
}
