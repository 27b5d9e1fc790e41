package guard

import (
	"bytes"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// These are ICMPv6 types.
const (
	listenerReport        = 131
	routerAdvertisement   = 134
	neighborSolicitation  = 135
	neighborAdvertisement = 136
	redirect              = 137
	listenerReport2       = 143
)

// These are the sets of a table. All keys begin with the name of an interface.
const (
	portSet    = "ports"
	sourceSet4 = "sources4"
	sourceSet6 = "sources6"
	targetSet  = "targets6" // the allowed targets of neighbor advertisements; only for bridge ports

	spoofingSet = "spoofing" // the kernel adds the interfaces whose packets it refuses
)

// These are the limits of spoofingSet. It has one element for each interface, so a pod cannot crowd out the others.
const (
	spoofingTime = time.Minute
	maxSpoofing  = 4096
)

// A table drops packets from a pod's link unless their source is one of the pod's IPs.
type table struct {
	*ruleset.Table
	bridged bool // the interfaces are bridge ports
}

// These are the values of a bridged argument, which selects one of the two tables.
const bridgePorts, routedLinks = true, false

func familyOf(bridged bool) byte {
	if bridged {
		return unix.NFPROTO_BRIDGE
	}
	return unix.NFPROTO_INET
}

// newTable describes the table. It does not create it.
func newTable(conn *nft.Conn, bridged, audit bool) *table {
	t := &table{Table: ruleset.New(conn), bridged: bridged}
	t.Sets[portSet] = nft.Set{Type: nft.SetType{}.Of(nft.InLink)}
	t.Sets[sourceSet4] = nft.Set{Type: nft.SetType{}.Of(nft.InLink, nft.Source4)}
	t.Sets[sourceSet6] = nft.Set{Type: nft.SetType{}.Of(nft.InLink, nft.Source6)}
	t.Sets[spoofingSet] = nft.Set{Type: nft.SetType{Timeout: spoofingTime, Size: maxSpoofing}.Of(nft.InLink)}
	if bridged {
		t.Sets[targetSet] = nft.Set{Type: nft.SetType{}.Of(nft.InLink, nft.Target6)}
		t.Needs = "the family bridge of nf_tables, and the modules nft_meta_bridge and nft_counter"
	}

	t.addRules(audit)
	return t
}

// addRules declares the anti-spoofing chains. They pass a restricted link's packets from its own IPs, and what ARP and
// neighbor discovery need, and drop the rest. With audit, they count instead of dropping.
//
// A commit changes the sets even for a packet that is already in the hook. The packet could find its link in one state
// and miss its IP in the other, so the rules repeat the first of these lookups before they report it.
//
// The bridge's rules must equal those of release ab251a6772. Its plugins and agent rewrite any others, and fail
// at our sets.
func (t *table) addRules(audit bool) {
	const port = nft.InLink
	pass, refuse := nft.Accept(), nft.Drop()
	if audit {
		refuse = slices.Concat(nft.Counter(), pass)
	}

	reported := t.Chain("reported", nft.Hook{})
	reported.Rule("released meanwhile", nft.NotIn(portSet, port), pass)

	// These are separate rules, because a rule stops early if the set is full.
	reported.Rule("record the interface", nft.Remember(spoofingSet, port))
	reported.Rule("refused", refuse)
	report := slices.Concat(nft.Counter(), nft.Goto(reported.Name))

	only4, only6 := ruleset.Families()[0].Only(), ruleset.Families()[1].Only()
	if t.bridged {
		only4, only6 = nft.Is(nft.FrameType, 0x08, 0x00), nft.Is(nft.FrameType, 0x86, 0xdd)
	}
	arp := nft.Is(nft.FrameType, 0x08, 0x06)
	icmp := slices.Concat(only6, nft.Is(nft.Protocol, unix.IPPROTO_ICMPV6))
	linkLocal := nft.RangeOf(netip.MustParsePrefix("fe80::/64"))
	first, last := linkLocal.First.AsSlice(), linkLocal.Last.AsSlice()

	c := t.Chain("prerouting", nft.Filter(nft.Prerouting, ruleset.PriorityRaw))
	others := func() { c.Rule("other interfaces", nft.NotIn(portSet, port), pass) }
	if !t.bridged { // most routed packets do not come from local pods, so let them pass first
		others()
	} else {
		// The final rule is not enough for VLAN frames: once nft(8) has saved and reloaded the rules, they match the
		// packet inside the tag.
		c.Rule("VLAN tags", nft.Is(nft.FrameType, 0x81, 0x00), nft.In(portSet, port), report)
		c.Rule("service VLAN tags", nft.Is(nft.FrameType, 0x88, 0xa8), nft.In(portSet, port), report)
	}

	c.Rule("own IPv4 addresses", only4, nft.In(sourceSet4, port, nft.Source4), pass)
	if t.bridged { // most bridged frames do come from local pods, and the rule above accepts them in one lookup
		others()
		c.Rule("ARP for own addresses", arp, nft.In(sourceSet4, port, nft.ARPSender), pass)
		c.Rule("ARP probes", arp, nft.Is(nft.ARPSender, 0, 0, 0, 0), pass)

		// The lookup needs a chain of its own. In a rule that also matches ICMPv6, newer versions of nft(8) print the
		// target as "icmpv6 taddr", whose type differs from the set's, and then refuse the whole saved ruleset.
		targets := t.Chain("advertisements", nft.Hook{})
		targets.Rule("advertisements of other addresses",
			nft.IsNot(nft.Target6Prefix, first[:2]...), nft.NotIn(targetSet, port, nft.Target6), report)
		c.Rule("neighbor advertisements", icmp, nft.Is(nft.ICMPType, neighborAdvertisement), nft.Jump(targets.Name))

		c.Rule("router advertisements", icmp, nft.Is(nft.ICMPType, routerAdvertisement), report)
		c.Rule("redirects", icmp, nft.Is(nft.ICMPType, redirect), refuse)
	}

	c.Rule("own IPv6 addresses", only6, nft.In(sourceSet6, port, nft.Source6), pass)
	c.Rule("link-local addresses", only6, nft.Between(nft.Source6, first, last), pass)
	unspecified := slices.Concat(icmp, nft.Is(nft.Source6, make([]byte, 16)...))
	c.Rule("DAD and MLD", unspecified,
		nft.Between(nft.ICMPType, []byte{listenerReport}, []byte{neighborSolicitation}), pass)
	c.Rule("MLDv2", unspecified, nft.Is(nft.ICMPType, listenerReport2), pass)

	// The kernel loops the node's own broadcast and multicast back, as if they came from the link. Unlike a pod's
	// packets, they already have a route.
	if !t.bridged {
		multicast := nft.Between(nft.PacketType, []byte{unix.PACKET_BROADCAST}, []byte{unix.PACKET_MULTICAST})
		c.Rule("the node's own IPv4 multicast", multicast, nft.IsNot(nft.NextHop4, 0, 0, 0, 0), pass)
		c.Rule("the node's own IPv6 multicast", multicast, nft.IsNot(nft.NextHop6, make([]byte, 16)...), pass)
	}

	if t.bridged {
		c.Rule("restricted meanwhile", only4, nft.In(sourceSet4, port, nft.Source4), pass)
	}
	c.Rule("other IPv4 addresses", only4, nft.IsNot(nft.Source4, 0, 0, 0, 0), report)
	c.Rule("other IPv6 addresses", only6, nft.IsNot(nft.Source6, make([]byte, 16)...), report)
	if t.bridged {
		c.Rule("ARP for other addresses", arp, report)
	}
	c.Rule("other sources", refuse) // such as DHCP and LLDP, which pods send without needing an answer
}

// An element is an element of one of the sets.
type element struct{ set, key string }

// elementsOf returns the set elements for a link. The interface comes last, so that it is never restricted before its
// IPs are allowed.
func (t *table) elementsOf(l Link) (all []element) {
	name := string(nft.LinkName(l.Name))
	for _, a := range l.Addresses {
		key := name + string(a.AsSlice())
		switch {
		case a.Is4():
			all = append(all, element{sourceSet4, key})
		case t.bridged:
			all = append(all, element{sourceSet6, key}, element{targetSet, key})
		default:
			all = append(all, element{sourceSet6, key})
		}
	}
	return append(all, element{portSet, name})
}

// read returns the elements of the interfaces whose padded name begins with prefix. The interfaces come first, so that
// they are also deleted before their addresses.
func (t *table) read(prefix []byte) (all []element, _ error) {
	for _, set := range slices.Sorted(maps.Keys(t.Sets)) {
		if set == spoofingSet {
			continue
		}

		elements, err := t.Conn.Elements(set)
		if err != nil {
			return nil, err
		}
		for _, e := range elements {
			if bytes.HasPrefix(e.Key, prefix) {
				all = append(all, element{set, string(e.Key)})
			}
		}
	}
	return all, nil
}

// restrict sets the addresses of one interface.
func (t *table) restrict(l Link) error {
	if err := t.ensureRules(); err != nil {
		return err
	}

	wanted := t.elementsOf(l)
	return ruleset.Converge(t.Conn, func() (out, in []ruleset.Element, _ error) {
		// Only a name that was used before can have elements to replace, and finding them means reading all.
		if used, err := t.Conn.Find(portSet, nft.LinkName(l.Name)); err == nil && len(used) == 0 {
			return nil, except(wanted, nil), nil
		}

		present, err := t.read(nft.LinkName(l.Name))
		return except(present, wanted), except(wanted, present), err
	})
}

// keep sets the addresses of all interfaces. If the list has none for this table, needed is false and the table is not
// created.
func (t *table) keep(list func() []Link) (needed bool, err error) {
	err = ruleset.Converge(t.Conn, func() (out, in []ruleset.Element, _ error) {
		present, err := t.read(nil)
		if err != nil {
			return nil, nil, err
		}

		byName := map[string][]element{}
		for _, l := range list() {
			if l.Bridged == t.bridged && len(l.Addresses) > 0 {
				byName[l.Name] = t.elementsOf(l)
			}
		}
		wanted := slices.Concat(slices.Collect(maps.Values(byName))...)

		needed = len(wanted) > 0
		if needed {
			err = t.ensureRules()
		}

		return except(present, wanted), except(wanted, present), err
	})
	return needed, err
}

// ensureRules writes the table's rules, unless they are already in force.
func (t *table) ensureRules() error {
	if inForce, err := t.InForce(); inForce || err != nil {
		return err
	}
	if err := t.Try(); errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	return t.Rewrite()
}

// except returns the elements that are not among the others, each once.
func except(elements, others []element) (rest []ruleset.Element) {
	known := make(map[element]bool, len(others))
	for _, e := range others {
		known[e] = true
	}

	for _, e := range elements {
		if !known[e] {
			known[e] = true
			rest = append(rest, ruleset.Element{Set: e.set, Element: nft.Element{Key: []byte(e.key)}})
		}
	}
	return rest
}
