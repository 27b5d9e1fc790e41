package nat

import (
	"bytes"
	"errors"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// These are types of ICMPv6.
const (
	listenerReport         = 131
	routerAdvertisement    = 134
	neighbourSolicitation  = 135
	neighbourAdvertisement = 136
	redirect               = 137
	listenerReport2        = 143
)

// Sources drops the packets of an interface whose source is not one of its addresses.
type Sources struct {
	t       *table
	ports   *set
	own     []*set // by family
	targets *set   // of neighbour advertisements; nil unless the interfaces are ports of a bridge
	wrote   bool
}

// OpenSources opens the nftables table of that name: of the family bridge for the ports of bridges, otherwise of
// the family inet.
func OpenSources(name string, bridged bool) (*Sources, error) {
	kind := byte(unix.NFPROTO_INET)
	if bridged {
		kind = unix.NFPROTO_BRIDGE
	}
	t, err := open(kind, name)
	if err != nil {
		return nil, err
	}
	s := &Sources{t: t, ports: t.set("ports", false, nft.InLink)}
	for _, f := range families() {
		s.own = append(s.own, t.set("sources"+f.name, false, nft.InLink, f.source))
	}
	if bridged {
		s.targets = t.set("targets6", false, nft.InLink, nft.Target6)
		t.needs = "the family bridge of nf_tables, and the module nft_meta_bridge"
	}
	s.addRules()
	return s, nil
}

func (s *Sources) addRules() {
	const port = nft.InLink
	pass, refuse := nft.Accept(), nft.Drop()
	only4, only6 := families()[0].only(), families()[1].only()
	if s.targets != nil {
		only4, only6 = nft.Is(nft.FrameType, 0x08, 0x00), nft.Is(nft.FrameType, 0x86, 0xdd)
	}
	icmp := slices.Concat(only6, nft.Is(nft.Protocol, unix.IPPROTO_ICMPV6))
	first, last := bounds(netip.MustParsePrefix("fe80::/64"))

	c := s.t.chain("prerouting", nft.Filter(nft.Prerouting, priorityRaw))
	others := func() { c.rule("other interfaces", nft.NotIn(s.ports.Name, port), pass) }
	if s.targets == nil { // most packets of a router are not from its pods
		others()
	} else {
		// The last rule is not enough: after nft(8) has read the rules back, they match the packet behind a tag.
		c.rule("VLAN tags", nft.Is(nft.FrameType, 0x81, 0x00), nft.In(s.ports.Name, port), refuse)
		c.rule("service VLAN tags", nft.Is(nft.FrameType, 0x88, 0xa8), nft.In(s.ports.Name, port), refuse)
	}
	c.rule("own IPv4 addresses", only4, nft.In(s.own[0].Name, port, nft.Source4), pass)
	if s.targets != nil { // most frames of a bridge are, and have left after one look-up
		others()
		arp := nft.Is(nft.FrameType, 0x08, 0x06)
		c.rule("ARP for own addresses", arp, nft.In(s.own[0].Name, port, nft.ARPSender), pass)
		c.rule("ARP probes", arp, nft.Is(nft.ARPSender, 0, 0, 0, 0), pass)
		c.rule("advertisements of other addresses", icmp, nft.Is(nft.ICMPType, neighbourAdvertisement),
			nft.IsNot(nft.Target6Prefix, first[:2]...), nft.NotIn(s.targets.Name, port, nft.Target6), refuse)
		c.rule("router advertisements", icmp, nft.Is(nft.ICMPType, routerAdvertisement), refuse)
		c.rule("redirects", icmp, nft.Is(nft.ICMPType, redirect), refuse)
	}
	c.rule("own IPv6 addresses", only6, nft.In(s.own[1].Name, port, nft.Source6), pass)
	c.rule("link-local addresses", only6, nft.Between(nft.Source6, first, last), pass)
	unspecified := slices.Concat(icmp, nft.Is(nft.Source6, make([]byte, 16)...))
	c.rule("DAD and MLD", unspecified,
		nft.Between(nft.ICMPType, []byte{listenerReport}, []byte{neighbourSolicitation}), pass)
	c.rule("MLDv2", unspecified, nft.Is(nft.ICMPType, listenerReport2), pass)
	c.rule("other sources", refuse)
}

// Close closes the handle. The table stays.
func (s *Sources) Close() { s.t.Close() }

// Watch opens a watcher of the table, in the namespace of the calling thread.
func (s *Sources) Watch() (*nft.Watcher, error) {
	return nft.WatchTable(s.t.conn.Family, s.t.conn.Name)
}

// Wrote reports whether Keep may have changed the table.
func (s *Sources) Wrote() bool { return s.wrote }

// Restrict sets the addresses of one interface.
func (s *Sources) Restrict(port string, addrs []netip.Addr) error {
	if err := s.ensure(); err != nil {
		return err
	}
	wanted := s.elements(port, addrs)
	return s.t.converge(func() (out, in []element, err error) {
		all, err := s.t.list(anySet)
		all = slices.DeleteFunc(all, func(e element) bool { return !bytes.HasPrefix(e.Key, nft.LinkName(port)) })
		return except(all, wanted), except(wanted, all), err
	})
}

// Keep sets the addresses of all interfaces. It calls want after it has read the table, so it does not undo a
// concurrent Restrict whose interface want returns by then. An empty result does not create the table.
func (s *Sources) Keep(want func() map[string][]netip.Addr) error {
	return s.t.converge(func() (out, in []element, err error) {
		all, err := s.t.list(anySet)
		if err != nil {
			return nil, nil, err
		}
		var wanted []element
		for port, addrs := range want() {
			wanted = append(wanted, s.elements(port, addrs)...)
		}
		if len(wanted) > 0 {
			err = s.ensure()
		}
		out, in = except(all, wanted), except(wanted, all)
		s.wrote = s.wrote || len(out)+len(in) > 0
		return out, in, err
	})
}

// Remove deletes the table. A missing table is not an error.
func (s *Sources) Remove() error { return s.t.conn.Remove() }

func (s *Sources) ensure() error {
	if inForce, err := s.t.inForce(); inForce || err != nil {
		return err
	}
	if err := s.t.Try(); errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	s.wrote = true
	return s.t.rewrite()
}

// elements returns the interface last, so that it is never restricted without its addresses.
func (s *Sources) elements(port string, addrs []netip.Addr) (all []element) {
	add := func(to *set, rest []byte) {
		key := append(nft.LinkName(port), rest...)
		all = append(all, element{set: to, Element: nft.Element{Key: key, End: key}})
	}
	for _, a := range addrs {
		add(s.own[familyOf(a)], a.AsSlice())
		if a.Is6() && s.targets != nil {
			add(s.targets, a.AsSlice())
		}
	}
	add(s.ports, nil)
	return all
}
