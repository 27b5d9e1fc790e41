package vxlan

import (
	"cmp"
	"errors"
	"fmt"
	"hash/fnv"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// desired is the state of the kernel for a topology.
type desired struct {
	devices   map[string]device
	listeners map[string]device
	addresses map[netip.Prefix]hostnet.Address
	sysctls   map[string]string
	neighbors map[ip]neighbor
	fdb       map[fdbKey]fdbEntry
	routes    map[routeKey]route

	blackholes []routeKey // among the routes, unless a peer's route has taken the key

	users map[overlay.MAC]int // number of neighbors that use each forwarding entry
	mtus  map[int]int         // number of peers that advertise an MTU

	tunneled int // number of IPv4 routes through the tunnel
	direct   int // number of direct routes
}

// desiredState computes the state for a topology. It is pure. It omits an invalid peer and names it
// in the error.
func desiredState(c Config, self overlay.Peer, peers []overlay.Peer) (desired, error) {
	d := localState(c, self, len(peers))
	_, err := d.add(c, self, peers)
	return d, err
}

// localState returns the state without peers, with room for a number of them.
func localState(c Config, self overlay.Peer, peers int) desired {
	own := device{VNI: c.VNI, Port: c.Port, Local: self.Underlay, MAC: self.MAC, MTU: c.MTU}
	cidrs := peers * min(len(self.PodCIDRs), 2)
	d := desired{
		devices:   map[string]device{c.Device: own},
		addresses: hostnet.WantedAddresses(self),
		neighbors: make(map[ip]neighbor, cidrs),
		fdb:       make(map[fdbKey]fdbEntry, peers),
		routes:    make(map[routeKey]route, cidrs),
		users:     make(map[overlay.MAC]int, peers),
		mtus:      map[int]int{},
	}

	// Peers send to the port and VNI that we advertise, so add a listener while those differ from the configured ones.
	names := []string{c.Device}
	if id := c.tunnel().Of(self); id != c.tunnel() {
		own.Port, own.VNI = id.Port, id.VNI
		d.listeners = map[string]device{id.Device(): own}
		names = append(names, id.Device())
	}
	d.sysctls = hostnet.WantedSysctls(self, !c.SkipForwarding, names...)

	d.blackholes = blackholeKeys(c, self)
	for _, key := range d.blackholes {
		d.routes[key] = route{Blackhole: true}
	}
	return d
}

// blackholeKeys returns a key for each pod range of a family in which this node has pods. The narrower routes to Pod
// CIDRs win, even those of another network during a migration.
func blackholeKeys(c Config, self overlay.Peer) (keys []routeKey) {
	ranges, _ := hostnet.SplitPodRanges(c.PodRanges, self) // the findings have the others
	for _, r := range ranges {
		if hostnet.TunnelAddress(self, r.Addr()).IsValid() {
			keys = append(keys, blackholeKey(r))
		}
	}
	return keys
}

// blackholeKey returns the key of a pod range's route. With the usual IPv4 metric, the route to a Pod CIDR that is the
// whole range replaces it. The usual IPv6 metric would collide with a route of the host.
func blackholeKey(podRange netip.Prefix) routeKey {
	if podRange.Addr().Is4() {
		return keyFor(podRange)
	}
	return newRouteKey(podRange, metricBase, 0)
}

// add adds the state of peers. It returns those that it hasn't left out as a whole.
func (d *desired) add(c Config, self overlay.Peer, peers []overlay.Peer) (usable []overlay.Peer, _ error) {
	var errs []error
	var omitted []int
	for i, p := range peers {
		err := d.check(self, p)
		if err != nil {
			omitted = append(omitted, i)
		} else {
			err = d.addPeer(c, self, p)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("peer %q: %w", p.Name, err))
		}
	}
	return without(peers, omitted), errors.Join(errs...)
}

// without returns the peers except those at some ascending indexes. It copies them only if it has to.
func without(peers []overlay.Peer, indexes []int) []overlay.Peer {
	var rest []overlay.Peer
	next := 0
	for _, i := range indexes {
		rest = append(rest, peers[next:i]...)
		next = i + 1
	}

	if len(rest) == 0 {
		return peers[next:]
	}
	return append(rest, peers[next:]...)
}

// addPeer adds the state of a peer that has passed check. An unusable Pod CIDR doesn't affect the others.
func (d *desired) addPeer(c Config, self, p overlay.Peer) error {
	if p.Tunnel.MTU != 0 {
		d.mtus[p.Tunnel.MTU]++
	}

	var errs []error
	for _, cidr := range p.PodCIDRs {
		if err := d.addPodCIDR(c, self, p, cidr); err != nil {
			errs = append(errs, fmt.Errorf("pod CIDR %v: %w", cidr, err))
		}
	}
	return errors.Join(errs...)
}

// addPodCIDR adds the route to a Pod CIDR, and the entries that it needs.
func (d *desired) addPodCIDR(c Config, self, p overlay.Peer, cidr netip.Prefix) error {
	if fault := hostnet.CheckPrefix(cidr); fault != nil {
		return errors.New(fault.String())
	}

	src := hostnet.TunnelAddress(self, cidr.Addr())
	if !src.IsValid() {
		return nil // this node has no pods in this IP family
	}

	key := keyFor(cidr)
	if d.cidrTaken(key, ipOf(cidr.Addr())) {
		return errors.New(hostnet.Taken("another node").String())
	}

	direct := hostnet.DirectGateway(self, p, src).WithZone("") // the route names the link
	via := cmp.Or(direct, cidr.Addr())
	if fault := hostnet.CheckRemote(via, self.Underlay, self.Alternate); fault != nil {
		return fmt.Errorf("gateway %v: %v", via, fault)
	}

	r := route{Via: ipOf(via), Src: ipOf(src), Direct: direct.IsValid(), MTU: int32(p.Tunnel.MTU)}
	if src.Is6() && r.MTU != 0 {
		r.MTU = max(r.MTU, hostnet.MinIPv6MTU)
	}
	d.routes[key] = r
	if r.Direct {
		d.direct++
		return nil
	}

	d.neighbors[r.Via] = neighbor{MAC: p.MAC}
	d.fdb[fdbKey{MAC: p.MAC}] = fdbEntry{
		Dst: ipOf(p.Underlay), Port: omitDefault(c.Port, p.Tunnel.Port), VNI: omitDefault(c.VNI, p.Tunnel.VNI),
	}
	d.users[p.MAC]++
	if src.Is4() {
		d.tunneled++
	}
	return nil
}

// omitDefault returns 0 if a port or VNI equals the device's, as the kernel does in a forwarding entry.
func omitDefault(ofDevice, value int) int32 {
	if value == ofDevice {
		return 0
	}
	return int32(value)
}

// removePeer undoes addPeer, for a peer that was added without an error.
func (d *desired) removePeer(p overlay.Peer) {
	hostnet.Decrement(d.mtus, p.Tunnel.MTU)

	for _, cidr := range p.PodCIDRs {
		r, ok := d.routes[keyFor(cidr)]
		if r.Direct {
			d.direct--
		} else if ok && !r.Blackhole {
			delete(d.neighbors, r.Via)
			if cidr.Addr().Is4() {
				d.tunneled--
			}
			hostnet.Decrement(d.users, p.MAC)
			if d.users[p.MAC] == 0 {
				delete(d.fdb, fdbKey{MAC: p.MAC})
			}
		}

		delete(d.routes, keyFor(cidr))
		if slices.Contains(d.blackholes, keyFor(cidr)) {
			d.routes[keyFor(cidr)] = route{Blackhole: true}
		}
	}
}

func keyFor(cidr netip.Prefix) routeKey { return newRouteKey(cidr, Metric(cidr), 0) }

// cidrTaken reports whether a Pod CIDR, or its tunnel address, already belongs to a peer or to this node.
func (d *desired) cidrTaken(key routeKey, via ip) bool {
	r, routed := d.routes[key]
	_, neighbor := d.neighbors[via]
	_, own := d.addresses[hostnet.HostPrefix(key.Dst.Addr())]
	return (routed && !r.Blackhole) || neighbor || own
}

const (
	metricBase = 1 << 24 // of IPv4 routes; the highest is metricBase<<1 - 1
	metricIPv6 = 1024    // the kernel's default for IPv6 routes
)

// Metric returns the metric of the route to a Pod CIDR. For IPv4 it is a hash of the
// prefix in the range 16777216 to 33554431, for IPv6 it is always 1024.
//
// The kernel finds IPv4 next hops through a hash over device, protocol, scope, source
// and metric, without the gateway: with a common metric, adding N routes over one
// device takes N² steps. A metric per destination distributes them. The metrics never
// compete, because the destinations differ. The metric depends only on the prefix, so a
// Pod CIDR that moves to another node is one atomic replacement. A foreign route for
// the same prefix with an ordinary metric takes precedence.
func Metric(prefix netip.Prefix) int {
	if !prefix.Addr().Is4() {
		return metricIPv6
	}

	h := fnv.New32a()
	addr := prefix.Masked().Addr().As4()
	_, _ = h.Write([]byte{addr[0], addr[1], addr[2], addr[3], byte(prefix.Bits())})
	sum := h.Sum32()
	return metricBase | int((sum>>24^sum)&(metricBase-1)) // XOR-fold the hash to 24 bits
}
