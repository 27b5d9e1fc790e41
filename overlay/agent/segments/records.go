package segments

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/reconcile"
)

// present is what the kernel had of a segment at the last observation or write.
type present struct {
	state
	id             segment.ID
	bridge, device int          // These are link indexes, or 0.
	floods         []netip.Addr // Unlike peers, it includes the addresses that belong to no node.
	misdirected    bool         // The device has forwarding entries with another port or VNI.
	failure        error        // It is the error of the last write, until the segment is intact.
}

// observed records all segments that the kernel has, and returns them in the form of the desired ones.
func (s *Set) observed(found []present, obstacles reconcile.Findings) map[segment.ID]state {
	s.mu.Lock()
	defer s.mu.Unlock()

	before := s.present
	s.present = make(map[segment.ID]present, len(found))
	s.obstacles = obstacles
	clear(s.vnis)

	seen := make(map[segment.ID]state, len(found))
	for _, have := range found {
		have.peers = s.nodes.known(have.floods)
		if len(have.peers) == len(have.floods) {
			have.floods = have.peers // That may be the list which all segments share.
		} else { // Some addresses belong to no node.
			s.trigger(s.remotes)
		}
		if have.faults != "" {
			have.failure = before[have.id].failure
		}

		s.record(have)
		s.adopt(have.id, have.state)
		seen[have.id] = have.state
	}
	return seen
}

// records returns the segments that had a link at the last observation or write.
func (s *Set) records() (all []present) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, have := range s.present {
		if have.bridge != 0 || have.device != 0 {
			all = append(all, have)
		}
	}
	return all
}

// passedDevices returns the sorted indexes of the recorded devices whose VNI another segment holds.
func (s *Set) passedDevices() (indexes []int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for id, have := range s.present {
		if s.claims.passed(have.vni, id) {
			indexes = append(indexes, have.device)
		}
	}
	slices.Sort(indexes)
	return indexes
}

// locked calls fn with s.mu held.
func (s *Set) locked(fn func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	fn()
}

// The remaining methods are called with s.mu held.

// record notes what the kernel has of a segment.
func (s *Set) record(have present) {
	s.forget(have.id)
	s.present[have.id] = have
	if have.device != 0 {
		s.vnis[have.vni] = have.id
		s.checkHandover(have.vni)
	}
}

// forgetDevice notes that a segment has lost its VXLAN device.
func (s *Set) forgetDevice(id segment.ID) {
	if have, recorded := s.present[id]; recorded {
		s.record(present{id: id, bridge: have.bridge, state: state{label: have.label, faults: "no device"}})
	}
}

// forget notes that the kernel has nothing of a segment.
func (s *Set) forget(id segment.ID) {
	if vni := s.present[id].vni; s.vnis[vni] == id {
		delete(s.vnis, vni)
	}
	delete(s.present, id)
}
