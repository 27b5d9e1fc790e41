package routed

import (
	"cmp"
	"fmt"
	"hash/fnv"
	"net/netip"
	"reflect"
	"slices"
	"sync"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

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
	unusable []overlay.Problem           // the errors of NextHop, and the faults of a topology that was built by hand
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
	addresses := entries.Addresses()
	if b.config.Adopt != nil {
		addresses = hostnet.KeepMasks(addresses, b.tunnelAddresses)
	}
	b.addresses = batch.Table(name+" addresses", addresses,
		reconcile.TableOptions[netip.Prefix, hostnet.Address]{Phase: 1, After: device, Equal: hostnet.Address.Equal})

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

func (b *backend) tunnelAddresses() map[netip.Prefix]hostnet.Address {
	return hostnet.WantedAddresses(b.localNode())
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
	d.Contradicted = b.contradicted
	if b.config.Device == nil {
		d.Local = append(d.Local, b.routes) // this host may be the one on the wrong link
		return d
	}

	d.Essential = append(slices.Clip(d.Essential), b.devices)
	d.Local = append(d.Local, b.addresses)
	d.TunnelAddresses = true
	d.Findings = b.findings
	if b.config.MTU != 0 && d.MTU == nil {
		d.MTU = b.podMTU
	}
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

	if t.Self != nil {
		if err := b.config.checkSelf(*t.Self); err != nil {
			return b.refuse(*t.Self, err)
		}
	}

	self := *cmp.Or(t.Self, &b.self)
	if len(self.PodCIDRs) == 0 { // no topology has had the local node yet
		return nil
	}

	here := b.config.localFor(self)
	sysctls := hostnet.WantedSysctls(self, true) // with IP forwarding
	var alias string
	if b.config.Device != nil {
		if err := b.config.checkDevice(here.link); err != nil {
			return b.refuse(self, err)
		}
		sysctls = hostnet.WantedSysctls(self, true, b.config.Description.Device)
		alias = b.alias(here.link)
	}

	want := here.desiredState(t.Peers)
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

func (b *backend) refuse(self overlay.Peer, err error) error {
	return fmt.Errorf("set topology of backend %s: %w", b.Name(), hostnet.Refusal{Node: self.Name, Err: err})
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

// problems returns the problems from Config.Description, and one for each peer or Pod CIDR that is unusable or whose
// gateway is off-link. It also forgets off-link gateways that are no longer wanted.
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
		all = append(all, hostnet.PodCIDRProblem(b.hops[cidr].node, hostnet.OffLinkKind, cidr, reason))
	}

	slices.SortFunc(all, func(p, q overlay.Problem) int { return cmp.Compare(p.Message, q.Message) })
	return all
}
