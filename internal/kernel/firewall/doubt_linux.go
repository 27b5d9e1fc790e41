package firewall

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// maxStrangerRules limits the rules that repeat the input chains, in each family.
const maxStrangerRules = 5000

// admitStrangers returns the rules for strangers on a closed host, and the host ports that are in doubt. have has the
// comments of our present rules in the forward chain.
func (f familyRules) admitStrangers(s *reader, forward baseChain, have []string) ([]acceptRule, []Doubt, error) {
	all := f.ofStrangers("", func(e entrance) region { return e.accepted })
	hasDoubts := slices.ContainsFunc(f.entrances, func(e entrance) bool { return len(e.doubtful) > 0 })
	if len(all) <= maxStrangerRules && !hasDoubts {
		return all, nil, nil
	}

	like := f.PodCIDRs[0].Addr()
	mapped, err := nat.HostPorts()
	if err != nil {
		return nil, nil, err
	}
	mapped = slices.DeleteFunc(mapped, func(p nat.HostPort) bool { return p.To.Addr().Is4() != like.Is4() })

	if len(all) > maxStrangerRules { // a long block list multiplies them
		all = f.ofStrangers("", func(e entrance) region { return e.accepted.within(portsAt(e, mapped...)) })
	}
	if len(all) > maxStrangerRules {
		all, f.entrances = nil, withoutCertainty(f.entrances)
	}

	var doubts []Doubt
	for _, p := range mapped {
		if !slices.ContainsFunc(f.entrances, func(e entrance) bool { return e.doubts(p.Protocol, p.Port) }) {
			continue
		}
		if decided, err := f.decides(s, forward, p); err != nil {
			return nil, nil, err
		} else if decided {
			continue
		}

		d := Doubt{Protocol: protocolNames()[p.Protocol], Port: p.Port, PodPort: p.To.Port()}
		d.PodCIDR = f.podCIDROf(p.To.Addr())
		label := fmt.Sprintf("keeps %s/%d: ", d.Protocol, d.Port)
		d.Kept = f.wasOpen(s.owner, label, have)
		if d.Kept {
			all = append(all, f.ofStrangers(label, func(e entrance) region { return e.doubtful.within(portsAt(e, p)) })...)
		}
		doubts = append(doubts, d)
	}
	return all, doubts, nil
}

// podCIDROf returns the Pod CIDR that has an IP, or the IP alone if its pod is from a former one.
func (f familyRules) podCIDROf(ip netip.Addr) netip.Prefix {
	for _, cidr := range f.PodCIDRs {
		if cidr.Contains(ip) {
			return cidr
		}
	}
	return netip.PrefixFrom(ip, ip.BitLen())
}

// portsAt returns the host ports that have the protocol of an entrance.
func portsAt(e entrance, mapped ...nat.HostPort) region {
	var all []region
	for _, p := range mapped {
		if p.Protocol == e.protocol {
			all = append(all, regionOf(ports{int(p.Port), int(p.Port)}, e.at))
		}
	}
	return union(all)
}

// withoutCertainty puts each port that some source may reach in doubt, for all sources.
func withoutCertainty(entrances []entrance) (all []entrance) {
	for _, e := range entrances {
		reached := e.accepted.plus(e.doubtful)
		e.accepted, e.doubtful = nil, nil
		for _, b := range reached {
			e.doubtful = e.doubtful.extend(regionOf(b.ports, e.at)[0])
		}
		all = append(all, e)
	}
	return all
}

// wasOpen reports whether the chain has the rules of a release that opened all host ports, or has kept one since.
func (f familyRules) wasOpen(owner, label string, have []string) bool {
	return slices.ContainsFunc(have, func(comment string) bool {
		return comment == fmt.Sprint(owner, " from ", f.PodCIDRs[0]) || strings.HasPrefix(comment, owner+" "+label)
	})
}

// decides reports whether the host's own rules in the forward chain have a verdict for a host port: for strangers, or
// for some source because of the pod's port.
func (f familyRules) decides(s *reader, forward baseChain, p nat.HostPort) (bool, error) {
	indexOf := memoizedIndex()
	var probes []*probe
	for _, in := range f.Uplinks {
		for _, out := range f.PodLinks {
			packet := Packet{In: in, Out: out, Dst: p.To.Addr(), DNAT: true}
			probes = append(probes, newSweepProbe(packet, p.Protocol, indexOf))
		}
	}
	if len(probes) == 0 {
		return false, nil
	}

	var t sweep
	reaches := t.run([]baseChain{forward}, probes)[0]
	s.work += t.work / sweepWorkPerObject

	return slices.ContainsFunc(reaches, func(r reach) bool {
		undecided := r.returned.at(int(p.To.Port()))
		forStrangers := !nft.Covers(undecided, InternetAddress(p.To.Addr().Is4()))
		return forStrangers || !slices.Equal(undecided, r.returned.at(unnamedPort))
	}), t.err
}
