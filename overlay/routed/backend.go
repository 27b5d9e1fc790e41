package routed

import (
	"cmp"
	"errors"
	"fmt"
	"hash/fnv"
	"net/netip"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// Config describes a backend. Its functions must not do I/O, and may be called from any goroutine.
type Config struct {
	// Name is the name of the backend, and marks its device: up to 63 letters, digits, "-", "_" and ".".
	Name string
	// RouteProtocol is the protocol and the metric of the routes, from 5 to 255. Choose one that no other program on
	// the node uses; see /etc/iproute2/rt_protos. Keep it when you add a tunnel, so that the old routes are replaced.
	RouteProtocol int

	// NextHop returns the gateway for a Pod CIDR of a peer. Without a device, it must be on a link of the node.
	// With a device, it can be any address, and a MAC address other than zero makes it a permanent neighbor. A VXLAN
	// device also learns that the MAC address is at the peer's Underlay.
	//
	// After an error, the Pod CIDR gets no route. The error, which should name the fix, becomes an [overlay.Problem] of
	// the kind "no-next-hop". A gateway that is not on a link becomes one of the kind "off-link".
	NextHop func(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error)

	// Device returns a new value for this node's tunnel device, such as a [netlink.Iptun]; nil: the backend has
	// no tunnel. The backend sets its name to Description.Device, and its MTU.
	Device func(self overlay.Peer) netlink.Link
	// Overhead is the number of bytes that the tunnel adds to a packet over IPv4. Over IPv6, the backend adds 20.
	Overhead int
	// Description needs Device, DeviceKind and Packets for a tunnel. The backend sets TunnelAddresses, and adds its own
	// targets, problems and findings. It refuses Encrypted, because it does not drop the packets that miss the device.
	Description overlay.Description
}

func (c Config) validate() error {
	var errs []error
	refuse := func(bad bool, key string, value any, reason string) {
		if bad {
			errs = append(errs, fmt.Errorf("%s=%#v: %s", key, value, reason))
		}
	}

	d := c.Description
	refuse(!regexp.MustCompile(`^[\w.-]{1,63}$`).MatchString(c.Name), "Name", c.Name,
		`not a name; use 1 to 63 letters, digits, "-", "_" and "."`)
	refuse(c.RouteProtocol < 5 || c.RouteProtocol > 255, "RouteProtocol", c.RouteProtocol,
		"reserved or out of range; use 5 to 255")
	refuse(c.NextHop == nil, "NextHop", nil, "missing; return the gateway for a Pod CIDR")
	refuse(d.Encrypted, "Description.Encrypted", true, "packets without a route to the device would leave unencrypted; "+
		"wrap the backend in one that drops them, and set it in the wrapper's Describe")

	if c.Device == nil {
		refuse(d.Device != "" || c.Overhead != 0, "Device", nil,
			"missing; return the tunnel device, or omit Description.Device and Overhead")
		return errors.Join(errs...)
	}

	refuse(c.Overhead <= 0, "Overhead", c.Overhead, "not positive; use the size of the tunnel's headers")
	reason := names.Interface(d.Device)
	refuse(reason != "", "Description.Device", d.Device, reason+"; name the tunnel device")
	refuse(d.DeviceKind == "", "Description.DeviceKind", "", `missing; name it as in "ip link add type ipip"`)
	refuse(d.Packets.Port == 0 && d.Packets.Protocol == 0, "Description.Packets", d.Packets,
		"does not describe a tunnel; set its UDP Port or its IP Protocol")
	return errors.Join(errs...)
}

// A route leads to a Pod CIDR.
type route struct {
	via, src netip.Addr
	odd      bool // an observed route has other settings
}

func (r route) String() string {
	s := hostnet.With("via "+r.via.String(), r.src.IsValid(), "src "+r.src.String())
	return hostnet.With(s, r.odd, "with other settings")
}

// A hop is a desired route and the node that it leads to.
type hop struct {
	route
	node string
}

type backend struct {
	config Config
	kernel kernel

	devices   opaque.Table[string, string]
	sysctls   opaque.Table[string, string]
	addresses opaque.Table[netip.Prefix, hostnet.Address]
	fdb       opaque.Table[hostnet.FDBKey, hostnet.FDBEntry]
	neighbors opaque.Table[hostnet.IP, hostnet.Neighbor]
	routes    opaque.Table[netip.Prefix, route]

	sysctlStore *hostnet.Sysctls
	targets     []reconcile.Target
	resolving   []reconcile.Target // the targets for neighbors and forwarding entries

	mu       sync.Mutex
	self     overlay.Peer // this node, as last seen in a topology
	hops     map[netip.Prefix]hop
	unusable []overlay.Problem           // the errors of NextHop
	offLink  map[netip.Prefix]netip.Addr // the gateways that the kernel has refused
}

// New checks the configuration and returns the backend. It does no I/O. On other platforms than Linux, the backend
// fails with [errors.ErrUnsupported].
func New(c Config) (overlay.Backend, error) {
	if err := c.validate(); err != nil {
		return nil, fmt.Errorf("configure backend: %w", err)
	}

	b := &backend{config: c, offLink: map[netip.Prefix]netip.Addr{}}
	var after []reconcile.Target
	if c.Device != nil {
		b.devices = batch.Table(c.Name+" device", b.deviceStore(), reconcile.TableOptions[string, string]{})
		after = []reconcile.Target{b.devices}
		b.addEntries(after)
	}

	b.sysctlStore = &hostnet.Sysctls{Connect: b.sysctlConn}
	b.sysctls = reconcile.NewTable(c.Name+" sysctls", b.sysctlStore, reconcile.TableOptions[string, string]{After: after})

	b.routes = batch.Table(c.Name+" routes", b.routeStore(), reconcile.TableOptions[netip.Prefix, route]{
		Phase: 4, After: after, DeleteFloor: -1, Equal: func(desired, observed route) bool { return desired == observed },
	})

	b.targets = append(b.targets, b.sysctls, b.routes)
	return b, nil
}

// addEntries creates the tables for the device's addresses, forwarding entries and neighbors, ordered so that no entry
// refers to a missing one. Dynamic entries are left alone, because the device may resolve more addresses by itself.
func (b *backend) addEntries(device []reconcile.Target) {
	name, entries := b.config.Name, b.entries()
	b.addresses = batch.Table(name+" addresses", entries.Addresses(),
		reconcile.TableOptions[netip.Prefix, hostnet.Address]{Phase: 1, After: device})

	fdb := entries.FDB().
		Without(func(k hostnet.FDBKey, e hostnet.FDBEntry) bool { return e.Dynamic || !hostnet.Unicast(k.MAC) })
	b.fdb = batch.Table(name+" forwarding entries", fdb,
		reconcile.TableOptions[hostnet.FDBKey, hostnet.FDBEntry]{Phase: 2, After: device})

	neighbors := entries.Neighbors().Without(func(_ hostnet.IP, n hostnet.Neighbor) bool { return n.Dynamic })
	b.neighbors = batch.Table(name+" neighbors", neighbors,
		reconcile.TableOptions[hostnet.IP, hostnet.Neighbor]{Phase: 3, After: device})

	b.resolving = []reconcile.Target{b.neighbors}
	if b.config.Description.DeviceKind == "vxlan" {
		b.resolving = append(b.resolving, b.fdb)
	}
	b.targets = append([]reconcile.Target{b.devices, b.addresses}, b.resolving...)
}

func (b *backend) Name() string                { return b.config.Name }
func (b *backend) Targets() []reconcile.Target { return slices.Clone(b.targets) }

func (b *backend) localNode() overlay.Peer {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.self
}

func (b *backend) Overhead() int {
	if b.config.Overhead > 0 && b.localNode().Underlay.Is6() {
		return b.config.Overhead + 20 // an IPv6 header is that much longer
	}
	return b.config.Overhead
}

func (b *backend) Describe() overlay.Description {
	d := b.config.Description
	d.Local = append(slices.Clip(d.Local), b.sysctls)
	d.Problems = b.problems
	if b.config.Device == nil {
		d.Local = append(d.Local, b.routes) // this host may be the one on the wrong link
		return d
	}

	d.Essential = append(slices.Clip(d.Essential), b.devices)
	d.Local = append(d.Local, b.addresses)
	d.TunnelAddresses = true
	d.Findings = b.findings
	return d
}

func (b *backend) findings() reconcile.Findings {
	if others := b.config.Description.Findings; others != nil {
		return slices.Concat(others(), b.underlayFindings())
	}
	return b.underlayFindings()
}

// SetTopology implements [overlay.Backend]. If t lacks the local node, it uses the last one that it has seen.
func (b *backend) SetTopology(t overlay.Topology) error {
	b.mu.Lock()
	defer b.mu.Unlock()

	self := *cmp.Or(t.Self, &b.self)
	if len(self.PodCIDRs) == 0 {
		return nil
	}

	sysctls := hostnet.WantedSysctls(self, true) // with IP forwarding
	var alias string
	if b.config.Device != nil {
		link := b.config.Device(self)
		if err := b.config.checkDevice(link); err != nil {
			return fmt.Errorf("set topology of backend %s: %w", b.Name(), err)
		}
		sysctls = hostnet.WantedSysctls(self, true, b.config.Description.Device)
		alias = b.alias(link)
	}

	want := b.config.desiredState(self, t.Peers)
	self.PodCIDRs = slices.Clone(self.PodCIDRs)
	b.self = self
	b.hops, b.unusable = want.hops, want.unusable

	if b.config.Device != nil {
		b.devices.Replace(map[string]string{b.config.Description.Device: alias})
		b.addresses.Replace(hostnet.WantedAddresses(self))
		b.fdb.Replace(want.fdb)
		b.neighbors.Replace(want.neighbors)
	}

	b.sysctlStore.Want(sysctls)
	b.sysctls.Replace(sysctls)
	b.routes.Replace(want.routes)
	return nil
}

// checkDevice checks that the link is of the declared kind. It also accepts the IPv6 variants of tunnels, such as
// ip6gre for gre, or ip6tnl for sit.
func (c Config) checkDevice(link netlink.Link) error {
	if link == nil {
		return errors.New("function Device returned nil; return the tunnel device")
	}
	if kind := link.Type(); kind != c.Description.DeviceKind && !strings.HasPrefix(kind, "ip6") {
		return fmt.Errorf("Description.DeviceKind=%q: Device returned the kind %q; set it to that kind",
			c.Description.DeviceKind, kind)
	}
	return nil
}

// aliasPrefix returns the start of the link alias that identifies the backend's devices.
func (b *backend) aliasPrefix() string { return "cnikit routed " + b.Name() + " " }

// alias returns the alias for a device. It ends with a digest of the settings, because the kernel reports them
// differently for each kind of device. The digest omits zero fields, so that upgrading the netlink library doesn't
// recreate the device.
func (b *backend) alias(link netlink.Link) string {
	digest := fnv.New64a()
	settings := reflect.Indirect(reflect.ValueOf(link))
	for _, f := range reflect.VisibleFields(settings.Type()) {
		if v, err := settings.FieldByIndexErr(f.Index); err == nil && f.IsExported() && !f.Anonymous && !v.IsZero() {
			fmt.Fprintln(digest, f.Name, reflect.Indirect(v))
		}
	}
	return fmt.Sprintf("%s%s %x", b.aliasPrefix(), link.Type(), digest.Sum64())
}

// desired has the entries for some peers.
type desired struct {
	routes    map[netip.Prefix]route
	neighbors map[hostnet.IP]hostnet.Neighbor
	fdb       map[hostnet.FDBKey]hostnet.FDBEntry
	hops      map[netip.Prefix]hop
	unusable  []overlay.Problem
}

// desiredState returns the routes, neighbors and FDB entries for the peers' Pod CIDRs. A Pod CIDR without a usable
// next hop gets a problem instead.
func (c Config) desiredState(self overlay.Peer, peers []overlay.Peer) desired {
	d := desired{
		routes: make(map[netip.Prefix]route, len(peers)), hops: make(map[netip.Prefix]hop, len(peers)),
		neighbors: map[hostnet.IP]hostnet.Neighbor{}, fdb: map[hostnet.FDBKey]hostnet.FDBEntry{},
	}

	for _, p := range peers {
		for _, cidr := range p.PodCIDRs {
			src := hostnet.TunnelAddress(self, cidr.Addr())
			if c.Device == nil {
				src = netip.Addr{}
			} else if !src.IsValid() {
				continue // this node has no pods in this IP family
			}

			via, mac, err := c.NextHop(p, cidr)
			wrongFamily := via.Is4() && cidr.Addr().Is6()
			if err == nil && (!via.IsValid() || via.Zone() != "" || wrongFamily) {
				err = fmt.Errorf("gateway %v: not usable; give the node an address in the family of its pods", via)
			}
			if err != nil {
				d.unusable = append(d.unusable, problem(p.Name, "no-next-hop", cidr, err.Error()))
				continue
			}

			d.routes[cidr] = route{via: via, src: src}
			d.hops[cidr] = hop{route: d.routes[cidr], node: p.Name}
			if mac != (overlay.MAC{}) {
				d.neighbors[hostnet.IPOf(via)] = hostnet.Neighbor{MAC: mac}
				d.fdb[hostnet.FDBKey{MAC: mac}] = hostnet.FDBEntry{Dst: hostnet.IPOf(p.Underlay)}
			}
		}
	}
	return d
}

func problem(node, kind string, cidr netip.Prefix, reason string) overlay.Problem {
	message := fmt.Sprintf("node %q: pod CIDR %q: %s", node, cidr, reason)
	return overlay.Problem{Node: node, Kind: kind, Value: cidr.String(), Message: message}
}

// problems returns the problems from Config.Description, and one for each Pod CIDR whose gateway is unusable or
// off-link. It also forgets off-link gateways that are no longer wanted.
func (b *backend) problems() (all []overlay.Problem) {
	if others := b.config.Description.Problems; others != nil {
		all = slices.Clone(others())
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	all = append(all, b.unusable...)
	for cidr, via := range b.offLink {
		if b.hops[cidr].via != via { // the refused gateway is no longer wanted
			delete(b.offLink, cidr)
			continue
		}
		reason := fmt.Sprintf("its gateway %v is not on a link of this node; "+
			"put all nodes into one subnet, or use a backend with a tunnel", via)
		all = append(all, problem(b.hops[cidr].node, "off-link", cidr, reason))
	}

	slices.SortFunc(all, func(p, q overlay.Problem) int { return cmp.Compare(p.Message, q.Message) })
	return all
}
