package nat

import (
	"bytes"
	"errors"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nft"
)

// These are types of ICMPv6, and the place of the target in a neighbour advertisement.
const (
	listenerReport         = 131
	routerAdvertisement    = 134
	neighbourSolicitation  = 135
	neighbourAdvertisement = 136
	redirect               = 137
	listenerReport2        = 143

	targetOffset = 8
)

// Sources drops the packets of an interface whose source is not one of its addresses.
type Sources struct {
	t       *table
	ports   *set
	own     []*set // by family
	targets *set   // of neighbour advertisements; nil unless the interfaces are ports of a bridge
	wrote   bool
}

// OpenSources opens the nftables table of that name: of the family bridge for the ports of bridges, otherwise of the family inet.
func OpenSources(name string, bridged bool) (*Sources, error) {
	kind := nftables.TableFamilyINet
	if bridged {
		kind = nftables.TableFamilyBridge
	}
	t, err := open(kind, name)
	if err != nil {
		return nil, err
	}
	s := &Sources{t: t, ports: t.set("ports", false, nftables.TypeIFName)}
	s.ports.KeyByteOrder = binaryutil.NativeEndian // else nft(8) prints empty names
	for _, f := range families() {
		s.own = append(s.own, t.set("sources"+f.name, false, nftables.TypeIFName, f.address))
	}
	if bridged {
		raw := nftables.TypeInteger
		raw.Bytes = 16
		s.targets = t.set("targets6", false, nftables.TypeIFName, raw)
		t.needs = "the family bridge of nf_tables, and the module nft_meta_bridge"
	}
	s.addRules()
	return s, nil
}

func (f field) is(value ...byte) []expr.Any { return []expr.Any{f.load(1), equal(value...)} }

func (f field) between(first, last []byte) []expr.Any {
	return []expr.Any{f.load(1), &expr.Cmp{Op: expr.CmpOpGte, Register: 1, Data: first}, &expr.Cmp{Op: expr.CmpOpLte, Register: 1, Data: last}}
}

func notIn(s *set, fields ...field) []expr.Any {
	lookup := in(s.Set, fields...)
	lookup[len(lookup)-1].(*expr.Lookup).Invert = true
	return lookup
}

func (s *Sources) addRules() {
	port := field{unix.IFNAMSIZ, func(register uint32) expr.Any { return &expr.Meta{Key: expr.MetaKeyIIFNAME, Register: register} }}
	etherType, icmpType := payload(expr.PayloadBaseLLHeader, 12, 2), payload(expr.PayloadBaseTransportHeader, 0, 1)
	pass, refuse := decide(expr.VerdictAccept), decide(expr.VerdictDrop)
	v4, v6 := families()[0], families()[1]
	only4, only6 := v4.only(), v6.only()
	if s.targets != nil {
		only4, only6 = etherType.is(0x08, 0x00), etherType.is(0x86, 0xdd)
	}
	icmp := slices.Concat(only6, []expr.Any{&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}, equal(unix.IPPROTO_ICMPV6)})
	first, last := bounds(netip.MustParsePrefix("fe80::/64"))

	c := s.t.hook("prerouting", nftables.ChainTypeFilter, nftables.ChainHookPrerouting, nftables.ChainPriorityRaw)
	c.rule("other interfaces", nil, notIn(s.ports, port), pass)
	if s.targets != nil {
		// The last rule is not enough: after nft(8) has read the rules back, they match the packet behind a tag.
		c.rule("VLAN tags", nil, etherType.is(0x81, 0x00), refuse)
		c.rule("service VLAN tags", nil, etherType.is(0x88, 0xa8), refuse)
	}
	c.rule("own IPv4 addresses", only4, in(s.own[0].Set, port, v4.source), pass)
	if s.targets != nil {
		arp, sender := etherType.is(0x08, 0x06), header(14, 4)
		c.rule("ARP for own addresses", arp, in(s.own[0].Set, port, sender), pass)
		c.rule("ARP probes", arp, sender.is(0, 0, 0, 0), pass)
		advert := slices.Concat(icmp, icmpType.is(neighbourAdvertisement))
		global := []expr.Any{payload(expr.PayloadBaseTransportHeader, targetOffset, 2).load(1), &expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: first[:2]}}
		c.rule("advertisements of other addresses", slices.Concat(advert, global), notIn(s.targets, port, payload(expr.PayloadBaseTransportHeader, targetOffset, 16)), refuse)
		c.rule("router advertisements", icmp, icmpType.is(routerAdvertisement), refuse)
		c.rule("redirects", icmp, icmpType.is(redirect), refuse)
	}
	c.rule("own IPv6 addresses", only6, in(s.own[1].Set, port, v6.source), pass)
	c.rule("link-local addresses", only6, v6.source.between(first, last), pass)
	unspecified := slices.Concat(icmp, v6.source.is(make([]byte, 16)...))
	c.rule("DAD and MLD", unspecified, icmpType.between([]byte{listenerReport}, []byte{neighbourSolicitation}), pass)
	c.rule("MLDv2", unspecified, icmpType.is(listenerReport2), pass)
	c.rule("other sources", nil, nil, refuse)
}

// Close closes the handle. The table stays.
func (s *Sources) Close() { s.t.Close() }

// Watch opens a watcher of the table, in the namespace of the calling thread.
func (s *Sources) Watch() (*nft.Watcher, error) { return nft.WatchTable(byte(s.t.Family), s.t.Name) }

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
		all = slices.DeleteFunc(all, func(e element) bool { return !bytes.HasPrefix(e.Key, interfaceKey(port)) })
		return except(all, wanted), except(wanted, all), err
	})
}

// Keep sets the addresses of all interfaces. It calls want after it has read the table,
// so it does not undo a concurrent Restrict whose interface want returns by then. An empty result does not create the table.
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
func (s *Sources) Remove() error {
	return s.t.change(func(c *nftables.Conn) error {
		exists, err := s.t.reader.Exists()
		if exists {
			c.DelTable(s.t.Table)
		}
		return err
	})
}

func (s *Sources) ensure() error {
	if inForce, err := s.t.inForce(); inForce || err != nil {
		return err
	}
	if err := s.t.Try(); errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	s.wrote = true
	if err := s.declareTargets(); err != nil {
		return err
	}
	return s.t.rewrite()
}

// declareTargets precedes the library, which cannot note the expressions of a key.
func (s *Sources) declareTargets() error {
	if s.targets == nil {
		return nil
	}
	w, err := nft.WriteTable(byte(s.t.Family), s.t.Name)
	if err != nil {
		return err
	}
	defer w.Close()
	return w.DeclareRaw(s.targets.Name, targetOffset, 16)
}

// elements returns the interface last, so that it is never restricted without its addresses.
func (s *Sources) elements(port string, addrs []netip.Addr) (all []element) {
	add := func(to *set, rest []byte) {
		key := append(interfaceKey(port), rest...)
		all = append(all, element{set: to, Member: nft.Member{Key: key, End: key}})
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
