package firewall

import (
	"errors"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// An exposure is what the input chains of all tables let strangers of one family do.
type exposure struct {
	open      bool       // the host accepts incoming connections on all links
	openLinks []string   // otherwise, on these
	entrances []entrance // of the other links
}

// An entrance has the verdicts for connections to one of the host's addresses.
type entrance struct {
	link     string // or anyLink
	at       netip.Addr
	protocol byte

	accepted, doubtful region
}

// anyLink stands for the links that no rule names, such as those that the host does not have yet.
const anyLink = "?"

// clientPort stands for the ephemeral ports, and unnamedPort for the ports that firewalls do not name.
const clientPort, unnamedPort = 40000, 40001

// minClosedPorts is the number of refused ports from which a link counts as closed. A host that blocks a few services
// still accepts incoming connections.
const minClosedPorts = 1000

// protocolNames has the protocols of host ports.
func protocolNames() map[byte]string {
	return map[byte]string{unix.IPPROTO_TCP: "tcp", unix.IPPROTO_UDP: "udp", unix.IPPROTO_SCTP: "sctp"}
}

// legacyInput returns the chains of iptables-legacy that packets to the host traverse.
func legacyInput(work *int) ([]baseChain, error) {
	bases, err := legacyBases(work)
	if err != nil && !errors.Is(err, unix.EPERM) { // nftables does not need CAP_NET_RAW
		return nil, err
	}
	return slices.DeleteFunc(bases, func(b baseChain) bool { return b.nat || b.hook > nft.Input }), nil
}

// expose evaluates the input chains for the family of a Pod CIDR.
func (t *sweep) expose(bases []baseChain, a Admission, cidr netip.Prefix) exposure {
	addresses := slices.DeleteFunc(slices.Clone(a.Addresses), func(at netip.Addr) bool {
		return at.Is4() != cidr.Addr().Is4()
	})
	if len(addresses) == 0 {
		addresses = append(addresses, cidr.Addr().Next()) // the pods' gateway
	}

	links := append(slices.Clone(a.Uplinks), anyLink)
	closed := map[string]bool{}
	usual := t.enter(bases, entrances(links, addresses, unix.IPPROTO_TCP, unix.IPPROTO_UDP), true)
	for _, e := range usual {
		closed[e.link] = closed[e.link] || allPorts().last-e.accepted.size() >= minClosedPorts
	}

	var x exposure
	for _, link := range a.Uplinks {
		if !closed[link] {
			x.openLinks = append(x.openLinks, link)
		}
	}

	links = slices.DeleteFunc(links, func(link string) bool { return !closed[link] })
	if len(links) == 0 {
		return exposure{open: true}
	}

	x.entrances = t.enter(bases, entrances(links, addresses, unix.IPPROTO_TCP, unix.IPPROTO_UDP, unix.IPPROTO_SCTP), false)
	return x
}

// entrances returns all combinations. Those that differ only in the link are adjacent.
func entrances(links []string, addresses []netip.Addr, protocols ...byte) (all []entrance) {
	for _, at := range addresses {
		for _, protocol := range protocols {
			for _, link := range links {
				all = append(all, entrance{link: link, at: at, protocol: protocol})
			}
		}
	}
	return all
}

// enter fills in the verdicts of the entrances: for all sources, or for the usual stranger.
func (t *sweep) enter(bases []baseChain, all []entrance, usual bool) []entrance {
	indexOf := memoizedIndex()
	probes := make([]*probe, len(all))
	for i, e := range all {
		probes[i] = newSweepProbe(Packet{Path: Input, In: e.link, Dst: e.at}, e.protocol, indexOf)
		if usual {
			probes[i].usual = true
			probes[i].setPeer(InternetAddress(e.at.Is4()))
		}
	}

	bases = slices.DeleteFunc(slices.Clone(bases), func(b baseChain) bool { return !b.sees(probes[0]) })
	reaches := t.run(bases, probes)

	for i := range all {
		passing := regionOf(allPorts(), all[i].at)
		var dropped region
		for j, b := range bases {
			r := reaches[j][i]
			switch {
			case b.hook != nft.Input: // prerouting may set marks, but its verdicts apply to host ports anyway
			case b.drops:
				passing, dropped = passing.within(r.accepted), dropped.plus(r.dropped).plus(r.returned)
			default:
				passing, dropped = passing.within(r.accepted.plus(r.returned)), dropped.plus(r.dropped)
			}
		}
		all[i].accepted, all[i].doubtful = passing.minus(dropped), passing.within(dropped)
	}
	return all
}

// newSweepProbe returns the first packet of a connection whose source and destination port vary.
func newSweepProbe(p Packet, protocol byte, indexOf func(string) uint32) *probe {
	p.Peers, p.SrcPort = []netip.Addr{InternetAddress(p.Dst.Is4())}, clientPort
	p.UDP = protocol != unix.IPPROTO_TCP
	if protocol != unix.IPPROTO_SCTP {
		return newProbe(p, indexOf)
	}

	ports := newProbe(p, indexOf).segment[:4]
	p.Protocol = protocol
	sctp := newProbe(p, indexOf)
	sctp.segment = ports
	return sctp
}

// trusted returns the sources that may connect to all ports at all entrances.
func (x exposure) trusted(like netip.Addr) []nft.Range {
	sources := []nft.Range{allSources(like)}
	for _, e := range x.entrances {
		if e.link == anyLink {
			continue
		}
		if e.accepted.size() < allPorts().last {
			return nil
		}
		for _, b := range e.accepted {
			sources = intersect(sources, b.sources)
		}
	}
	return sources
}

// doubts reports whether the verdict for a port is in doubt on one of the host's links.
func (e entrance) doubts(protocol byte, port uint16) bool {
	return e.link != anyLink && e.protocol == protocol && len(e.doubtful.at(int(port))) > 0
}
