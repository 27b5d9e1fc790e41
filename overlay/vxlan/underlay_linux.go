package vxlan

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

const (
	// sampled is the number of peers that an observation looks up, while events announce the changes of routes.
	sampled = 256

	// pollIPv6 is the time between two reads of the IPv6 MTU of the uplinks, which changes without an event.
	pollIPv6 = 2 * time.Second

	ethernetMTU = 1500
	minIPv4MTU  = 576
)

// An uplink is a link that may lead to other nodes. The zero value is a link that was deleted.
type uplink struct {
	name   string
	usable int    // the MTU for the family of the tunnel
	flags  uint32 // IFF_UP and IFF_RUNNING
}

func readUplink(conn netConn, index int, family netip.Addr) (uplink, error) {
	l, err := conn.LinkByIndex(index)
	if errors.Is(err, nl.ErrNotFound) {
		return uplink{}, nil
	}
	if err != nil {
		return uplink{}, err
	}
	return uplinkOf(conn, l, family)
}

func uplinkOf(conn netConn, l netlink.Link, family netip.Addr) (uplink, error) {
	attrs := l.Attrs()
	u := uplink{name: attrs.Name, usable: attrs.MTU, flags: attrs.RawFlags & (unix.IFF_UP | unix.IFF_RUNNING)}
	if family.Is4() {
		return u, nil
	}
	text, err := conn.Sysctl("net/ipv6/conf/" + u.name + "/mtu") // also set by router advertisements
	if err != nil && !errors.Is(err, nl.ErrNotFound) {
		return uplink{}, err
	}
	mtu, _ := strconv.Atoi(text) // 0 without IPv6
	u.usable = lesser(u.usable, mtu)
	return u, nil
}

// underlay is the link that has the node's underlay address. The device is bound to it, which limits the device's MTU,
// but not the links by which its packets leave.
type underlay struct {
	index, mtu int
	name       string
	deadEnd    bool // the loopback or a dummy
}

var errNoTopology = errors.New("no topology yet")

// underlay returns the underlay link. It ignores the backend's own device.
func (k *kernel) underlay(conn netConn) (underlay, error) {
	local := k.pods.own().Underlay
	if !local.IsValid() {
		return underlay{}, errNoTopology
	}
	family := netlink.FAMILY_V4
	if local.Is6() {
		family = netlink.FAMILY_V6
	}
	addrs, err := conn.Addrs(nil, family)
	if err != nil {
		return underlay{}, err
	}
	tunnel := k.seen().tunnel
	for _, a := range addrs {
		if a.LinkIndex == tunnel || !a.IP.Equal(local.AsSlice()) {
			continue
		}
		l, err := conn.LinkByIndex(a.LinkIndex)
		if err != nil {
			return underlay{}, err
		}
		attrs := l.Attrs()
		deadEnd := attrs.RawFlags&unix.IFF_LOOPBACK != 0 || l.Type() == "dummy"
		return underlay{index: attrs.Index, mtu: attrs.MTU, name: attrs.Name, deadEnd: deadEnd}, nil
	}
	return underlay{}, &FieldError{Key: "underlay", Value: local, Reason: "no link of this node has the address",
		Fix: "give the node the address that the other nodes use for it, or correct the node's record; " +
			"behind NAT it needs the private address of this host, too"}
}

// underlayIfAny is like underlay, but a missing underlay is not an error and has the index 0.
func (k *kernel) underlayIfAny(conn netConn) (underlay, error) {
	u, err := k.underlay(conn)
	if errors.Is(err, errNoTopology) || errors.As(err, new(*FieldError)) {
		return u, nil
	}
	return u, err
}

// survey reads the paths to the peers again, for an observation.
func (k *kernel) survey(conn netConn, on links) error {
	if err := k.paths.readLinks(conn); err != nil {
		return err
	}
	if k.watchers.Load() == 0 {
		k.paths.doubtSome(-1)
	}
	k.paths.doubtSome(sampled)
	return k.paths.measure(conn, on)
}

// followPaths calls changed after a change of the paths that concerns the targets, until ctx ends.
func (k *kernel) followPaths(ctx context.Context, conn netConn, changed func()) {
	var poll <-chan time.Time
	for {
		if poll == nil && k.pods.own().Underlay.Is6() {
			poll = time.After(pollIPv6)
		}
		var err error
		select {
		case <-ctx.Done():
			return
		case <-k.paths.wake:
		case <-poll:
			poll, err = nil, k.paths.readLinks(conn)
		}
		err = errors.Join(err, k.paths.measure(conn, k.seen()))
		if k.paths.takeChange() || err != nil { // the observation reports the error
			changed()
		}
	}
}

// fit returns the MTU that the device must have. A configured MTU is only refused if the kernel would refuse it.
func (k *kernel) fit(conn netConn, u underlay) (int, error) {
	self := k.pods.own()
	overhead := overheadOver(self.Underlay)
	most := min(u.mtu, 65535) - overhead
	if k.config.MTU > most {
		return 0, &FieldError{Key: "mtu", Value: k.config.MTU,
			Reason: fmt.Sprintf("the underlay %s has an MTU of %d and the tunnel adds %d", u.name, u.mtu, overhead),
			Fix:    fmt.Sprintf("use at most %d, or 0 to follow the underlay", most)}
	}
	if k.config.MTU != 0 {
		return k.config.MTU, nil
	}
	if err := k.paths.measure(conn, k.seen()); err != nil {
		return 0, err
	}
	least := minIPv4MTU
	if _, has := source(self, netip.IPv6Unspecified()); has {
		least = minMTU
	}
	inner := func(outer int) int { return min(max(outer-overhead, least), most) }

	p := k.paths
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mtu == 0 {
		_, found, err := k.device(conn)
		if err != nil {
			return 0, err
		}
		p.mtu = found
	}
	var fitting []int
	for _, w := range p.ways {
		if outer := p.narrowest(w); w.votes > 0 && p.intact(w) {
			fitting = append(fitting, inner(outer))
		}
	}
	switch {
	case slices.Contains(fitting, p.mtu): // so a peer with another path does not change the MTU of pods
	case len(fitting) > 0:
		p.mtu = slices.Max(fitting) // the routes to the other peers have their own MTU
	case p.mtu != 0 && (u.deadEnd || len(p.known) > 0): // until there are routes
		p.mtu = inner(p.mtu + overhead)
	default:
		outer, err := guessMTU(conn, u, self.Underlay)
		if err != nil {
			return 0, err
		}
		p.mtu = inner(outer)
	}
	return p.mtu, nil
}

// guessMTU returns the MTU of the underlay for a node without a route to a peer: the MTU of the link with its address,
// or else the least MTU of the links that look like network cards.
func guessMTU(conn netConn, u underlay, family netip.Addr) (mtu int, _ error) {
	if !u.deadEnd {
		l, err := readUplink(conn, u.index, family)
		return cmp.Or(l.usable, u.mtu), err
	}
	all, err := conn.Links()
	if err != nil {
		return 0, err
	}
	kinds := []string{"device", "bond", "team", "vlan", "macvlan", "ipvlan", "veth"}
	for _, l := range all {
		attrs := l.Attrs()
		if attrs.RawFlags&(unix.IFF_UP|unix.IFF_LOOPBACK) != unix.IFF_UP || attrs.MasterIndex != 0 ||
			!slices.Contains(kinds, l.Type()) {
			continue
		}
		card, err := uplinkOf(conn, l, family)
		if err != nil {
			return 0, err
		}
		mtu = lesser(mtu, card.usable)
	}
	return cmp.Or(mtu, ethernetMTU), nil
}

func (k *kernel) mtu() int {
	conn, err := k.connect()
	if err != nil {
		return 0
	}
	u, err := k.underlay(conn)
	if err != nil || k.paths.readLinks(conn) != nil {
		return 0
	}
	mtu, err := k.fit(conn, u)
	if err != nil {
		return 0
	}
	return mtu
}

// ceiling returns the largest packet for a Pod CIDR that both the device and the path to its node carry; 0: unknown.
// With a configured MTU an IPv4 path does not count, because the kernel fragments the tunnel's packets.
func (k *kernel) ceiling(cidr netip.Prefix, device int) int32 {
	own := k.pods.own().Underlay
	outer := k.paths.to(k.pods.owner(cidr))
	if outer == 0 || k.config.MTU != 0 && own.Is4() {
		return int32(device)
	}
	least := minIPv4MTU
	if cidr.Addr().Is6() {
		least = minMTU
	}
	return int32(min(device, max(outer-overheadOver(own), least)))
}

// uplinks returns the links that lead to the peers, and the link with the node's address unless it is known not to.
// With doubtful, a default route is not proof of that: it takes over when that link is down.
func (k *kernel) uplinks(conn netConn, u underlay, doubtful bool) (found []uplink) {
	p := k.paths
	_ = p.measure(conn, k.seen()) // the observation reports the error
	p.mu.Lock()
	indexes := p.linksOf(func(w *way) bool { return w.votes > 0 })
	elsewhere := len(p.linksOf(func(w *way) bool { return w.votes > 0 && (!doubtful || !w.isDefault) })) > 0
	p.mu.Unlock()
	if !u.deadEnd && !elsewhere && !slices.Contains(indexes, u.index) {
		indexes = append(indexes, u.index)
	}
	for _, index := range indexes {
		if l, err := readUplink(conn, index, k.pods.own().Underlay); err == nil && l.name != "" {
			found = append(found, l)
		}
	}
	return found
}

// underlayWarnings returns the reasons why packets cannot leave for other nodes.
func (k *kernel) underlayWarnings(conn netConn) (found []string) {
	u, err := k.underlay(conn)
	if err != nil {
		return []string{err.Error()}
	}
	uplinks, which := k.uplinks(conn, u, true), "the link"
	if len(uplinks) > 1 {
		which = "one of the links"
	}
	for _, l := range uplinks {
		switch {
		case l.flags&unix.IFF_UP == 0:
			found = append(found, fmt.Sprintf("%s: %s to the other nodes is down; set it up, as by \"ip link set %[1]s up\"",
				l.name, which))
		case l.flags&unix.IFF_RUNNING == 0:
			found = append(found, fmt.Sprintf("%s: %s to the other nodes has no carrier; "+
				"check its cable, its switch, or its member links", l.name, which))
		}
	}
	p := k.paths
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(found) == 0 && u.deadEnd && p.stranded() {
		found = append(found, fmt.Sprintf("%v on %s: this host does not have a route to any other node; "+
			"check its uplinks and its routing daemon", p.from, u.name))
	}
	if text := k.tooNarrow(); text != "" {
		found = append(found, text)
	}
	return found
}

// stranded reports whether there are peers, but no route to any. It is called with p.mu held.
func (p *paths) stranded() bool {
	for _, w := range p.ways {
		if w.users > w.votes {
			return false
		}
	}
	return len(p.known) > 0 && p.last == ""
}

// tooNarrow returns a warning if the narrowest path does not carry the configured MTU, or the least MTU of IPv6 pods.
// It is called with k.paths.mu held.
func (k *kernel) tooNarrow() string {
	p, self := k.paths, k.pods.own()
	outer, limit := 0, ""
	for _, key := range slices.Sorted(maps.Keys(p.ways)) {
		w := p.ways[key]
		mtu := p.narrowest(w)
		if w.votes == 0 || !p.intact(w) || outer != 0 && mtu >= outer {
			continue
		}
		outer, limit = mtu, "the route to other nodes over "+p.uplinks[w.links[0]].name
		if i := slices.IndexFunc(w.links, func(index int) bool { return p.uplinks[index].usable == mtu }); i >= 0 {
			limit = "the link to other nodes, " + p.uplinks[w.links[i]].name + ","
		}
	}
	overhead := overheadOver(self.Underlay)
	_, podsHaveIPv6 := source(self, netip.IPv6Unspecified())
	family, effect := "IPv4", "are fragmented, which is slow and fails where fragments are dropped"
	if self.Underlay.Is6() {
		family, effect = "IPv6", "are refused with an ICMP error"
	}
	cause, most := fmt.Sprintf("%s has an %s MTU of %d and the tunnel adds %d", limit, family, outer, overhead),
		outer-overhead
	switch {
	case outer == 0 || p.last != "":
	case self.Underlay.Is6() && podsHaveIPv6 && most < minMTU:
		return fmt.Sprintf("%s, so IPv6 packets of pods above %d bytes are lost; raise that MTU to %d",
			cause, most, minMTU+overhead)
	case k.config.MTU > most && most < minMTU:
		return fmt.Sprintf("mtu=%d: %s, so packets above %d bytes %s; raise that MTU, or use 0 to follow the underlay",
			k.config.MTU, cause, most, effect)
	case k.config.MTU > most:
		return fmt.Sprintf("mtu=%d: %s, so larger packets %s; use at most %d, or 0 to follow the underlay",
			k.config.MTU, cause, effect, most)
	}
	return ""
}
