package nat

import (
	"errors"
	"maps"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// The kernel treats the Service IPs on [IPVSLink] as local, so a host port would take that port of every Service, and
// no nftables expression tells which link has an IP. On nodes with that link, the table therefore lists the Service
// IPs. A list of the node's own IPs would be shorter, but would cut off a floating IP whenever it is out of date.

const skipServices = "Services are not the node"

// kubeProxyMark asks for masquerading. It is the default of kube-proxy's masqueradeBit.
const kubeProxyMark = 0x4000

func servicesSet(f ruleset.Family) string { return "services" + f.Name }

// localIPs are the IPs on the node's links.
type localIPs struct {
	own      map[netip.Addr]bool
	services map[netip.Addr]bool // only on IPVSLink
	partial  bool                // they kept changing during the dump
}

// detectIPVS adds the sets and rules for Service IPs to the layout, if the node has [IPVSLink].
func (p *PortMap) detectIPVS() error {
	conn, err := nl.Open()
	if err != nil {
		return err
	}
	defer conn.Close()

	index, err := ipvsIndex(conn)
	if _, done := p.Sets[servicesSet(ruleset.Families()[ipv4])]; done || index == 0 {
		return err
	}

	// If another link has a Service's IP, as with kube-vip, only kube-proxy's mark tells its packets from the node's.
	// With the externalTrafficPolicy Local, nothing does.
	first := []nft.Rule{nft.NewRule(skipServices, nft.Has(nft.Mark, kubeProxyMark), nft.Return())}
	for _, f := range ruleset.Families() {
		p.Sets[servicesSet(f)] = nft.Set{Type: nft.SetType{}.Of(f.Dest)}
		first = append(first, nft.NewRule(skipServices, f.Only(), nft.In(servicesSet(f), f.Dest), nft.Return()))
	}
	chains := p.withRules().Chains
	chains[hostPortsChain] = nft.Chain{Rules: append(first, chains[hostPortsChain].Rules...)}
	return nil
}

// ipvsIndex returns the index of [IPVSLink], or 0 if the node lacks it.
func ipvsIndex(conn *nl.Conn) (int, error) {
	link, err := conn.Link(IPVSLink)
	if errors.Is(err, nl.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	return link.Attrs().Index, nil
}

func readLocalIPs() (localIPs, error) {
	conn, err := nl.Open()
	if err != nil {
		return localIPs{}, err
	}
	defer conn.Close()

	all, err := conn.Addrs(nil, unix.AF_UNSPEC)
	ips := localIPs{own: map[netip.Addr]bool{}, services: map[netip.Addr]bool{}, partial: errors.Is(err, nl.ErrPartial)}
	if err != nil && !ips.partial {
		return localIPs{}, err
	}

	ipvs, err := ipvsIndex(conn)
	for _, a := range all {
		if a.LinkIndex == ipvs {
			ips.services[inet.Addr(a.IP)] = true
		} else {
			ips.own[inet.Addr(a.IP)] = true
		}
	}

	// A Service may have a node's IP as its external IP.
	maps.DeleteFunc(ips.services, func(ip netip.Addr, _ bool) bool { return ips.own[ip] })
	return ips, err
}

// diffServices returns the Service IPs to delete from the table, and those to add.
func (p *PortMap) diffServices() (out, in []ruleset.Element, _ error) {
	if exists, err := p.Conn.HasSet(servicesSet(ruleset.Families()[ipv4])); !exists {
		return nil, nil, err
	}
	ips, err := p.localIPs()
	if err != nil {
		return nil, nil, err
	}

	missing := maps.Clone(ips.services)
	for _, f := range ruleset.Families() {
		listed, err := p.Conn.Elements(servicesSet(f))
		if err != nil {
			return nil, nil, err
		}

		for _, e := range listed {
			ip, _ := netip.AddrFromSlice(e.Key)
			delete(missing, ip)
			if !ips.services[ip] && !ips.partial {
				out = append(out, serviceElement(ip))
			}
		}
	}

	for ip := range missing {
		in = append(in, serviceElement(ip))
	}
	return out, in, nil
}

func serviceElement(ip netip.Addr) ruleset.Element {
	f := ruleset.Families()[ruleset.FamilyOf(ip)]
	return ruleset.Element{Set: servicesSet(f), Element: nft.Element{Key: ip.AsSlice()}}
}

// syncServices updates the Service IPs in the table. Call it before a new mapping takes effect.
func (p *PortMap) syncServices() error {
	return ruleset.Converge(p.Conn, func() (out, in []ruleset.Element, err error) {
		out, in, err = p.diffServices()
		p.servicesAdded = p.servicesAdded || len(in) > 0
		return out, in, err
	})
}

// deleteServiceFlows ends the UDP flows that a host port took before their Service was in the table. They would
// otherwise stay with the container for as long as the client sends.
func (p *PortMap) deleteServiceFlows() error {
	if !p.servicesAdded {
		return nil
	}

	ips, _ := p.localIPs() // syncServices has read them
	claims, err := p.list(isClaim)
	holders := map[service][]move{}
	for _, c := range claims {
		if t, udp := c.tombstone(); udp {
			holders[t.service] = append(holders[t.service], move{container: t.container})
		}
	}
	if len(holders) == 0 {
		return err
	}

	return deleteFlows(filtersFor(holders), func(f conntrack.Flow) bool {
		answers := func(m move) bool { return m.container == f.Reply.Src.Addr() }
		return ips.services[f.Orig.Dst.Addr()] &&
			slices.ContainsFunc(holders[service{f.Protocol, f.Orig.Dst.Port()}], answers)
	})
}
