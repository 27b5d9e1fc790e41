package firewall

import (
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

func protocolNames() map[byte]string {
	return map[byte]string{unix.IPPROTO_TCP: "tcp", unix.IPPROTO_UDP: "udp", unix.IPPROTO_SCTP: "sctp"}
}

// closedHost describes what the input chains mean for pods. It leaves out the ports and lists that the host's own
// forward rules deal with.
func (f familyRules) closedHost(s *reader, bases []baseChain, forward baseChain) (ClosedHost, error) {
	h := ClosedHost{
		Input: f.closedBy, Forward: forward.describe(), PodCIDR: f.PodCIDRs[0],
		Undecided: f.undecidedPorts(), UndecidedBy: f.undecidedBy, OmittedBans: f.omittedBans,
	}

	closed := slices.DeleteFunc(slices.Clone(f.mapped), func(m nat.HostPort) bool {
		closed, undecided := f.verdictFor(m)
		return !closed && !undecided
	})
	if len(closed)+len(f.unread) == 0 || len(f.entrances) == 0 || len(f.PodLinks) == 0 {
		return h, nil
	}

	t, err := f.sweepForward(bases)
	if err != nil {
		return h, err
	}
	s.work += t.work / sweepWorkPerObject

	h.Unread = slices.DeleteFunc(slices.Clone(f.unread), func(l List) bool { return t.lists[l] })
	base := slices.IndexFunc(t.bases, func(b baseChain) bool { return b.title == forward.title })
	for _, m := range closed {
		if t.decides(base, m) {
			continue
		}

		port := HostPort{Protocol: protocolNames()[m.Protocol], Port: m.Port, PodPort: m.To.Port()}
		port.PodCIDR, _ = f.podCIDROf(m.To.Addr())
		_, port.Undecided = f.verdictFor(m)
		h.Ports = append(h.Ports, port)
	}
	h.Ports = slices.Compact(h.Ports)
	return h, nil
}

func (a Admission) podCIDROf(ip netip.Addr) (netip.Prefix, bool) {
	for _, cidr := range a.PodCIDRs {
		if cidr.Contains(ip) {
			return cidr, true
		}
	}
	return netip.Prefix{}, false
}

// verdictFor reports whether no entrance admits anybody because of a mapping's port, and whether the verdict of one is
// undecided. A mapping that none of them leads to, such as one on the loopback, is neither.
func (p inputPolicy) verdictFor(m nat.HostPort) (closed, undecided bool) {
	var reached, admitted bool
	for _, e := range p.entrances {
		if e.protocol == m.Protocol && m.At.Contains(e.at) {
			reached = true
			admitted = admitted || e.accepted.singlesOut(int(m.Port))
			undecided = undecided || e.undecided.singlesOut(int(m.Port))
		}
	}
	return reached && !admitted, undecided
}

// singlesOut reports whether the region has a port for most sources, or for one that does not have all ports.
func (r region) singlesOut(port int) bool {
	return isMostOfInternet(r.at(port)) || len(subtract(r.at(port), r.at(unnamedPort))) > 0
}

// undecidedPorts returns the ports that a rule which cannot be decoded closes, for all sources or for some.
func (p inputPolicy) undecidedPorts() (all []PortRange) {
	for _, protocol := range protocols() {
		var parts []region
		for _, e := range p.entrances {
			for _, b := range e.undecided {
				// Sources with all ports, such as nodes, would hide the ports that matter.
				if e.protocol == protocol && e.undecided.singlesOut(b.first) {
					parts = append(parts, regionOf(b.ports, e.at))
				}
			}
		}
		for _, b := range union(parts) {
			all = append(all, PortRange{protocolNames()[protocol], uint16(b.first), uint16(b.last)})
		}
	}
	return all
}

// sweepForward reads the host's own forward chains for DNAT from the closed links to pods.
func (f familyRules) sweepForward(bases []baseChain) (*sweep, error) {
	var packets []Packet
	for _, in := range f.Uplinks {
		for _, out := range f.PodLinks {
			if !slices.Contains(f.openLinks, in) {
				packets = append(packets, Packet{In: in, Out: out, Dst: f.PodCIDRs[0].Addr(), DNAT: true})
			}
		}
	}

	bases = slices.DeleteFunc(slices.Clone(bases), func(b baseChain) bool { return b.hook != nft.Forward })
	return newSweep(bases, packets)
}

// decides reports whether the rules of the forward chain with an index have a verdict for a mapping: for most sources,
// or for some because of the pod's port.
func (t *sweep) decides(base int, m nat.HostPort) bool {
	return slices.ContainsFunc(t.probes[m.Protocol], func(p *probe) bool {
		left := t.walk(p, m.To.Addr()).through(chainID{base, t.bases[base].start}).returned
		return regionOf(allPorts(), p.Dst).minus(left).singlesOut(int(m.To.Port()))
	})
}
