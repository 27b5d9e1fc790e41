package filter

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostfirewall"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

// Config configures a [Backend]. The zero value is a working default.
type Config struct {
	// Network is the network name in the aliases of pod links. The table is named "cnikit_overlay_" plus Network.
	// The default is "cnikit".
	Network string
	NetNS   string // path of the network namespace of the rules; default: the namespace of the process

	// Inside names more interfaces that lead to pods. The rules already cover the device in the backend's description,
	// links with Network's alias, their bridges, and virtual links with an address in one of the node's Pod CIDRs.
	Inside []string

	// Linger is the Linger of the backend; default 30 s. The rules for a port or VNI that nodes no longer advertise stay
	// twice as long, so that they outlast its devices.
	Linger time.Duration

	KeepSource     []netip.Prefix // destinations outside the cluster that see pod IPs, without masquerading
	SkipMasquerade bool           // all destinations see pod IPs
	SkipSources    bool           // accept tunnel packets from any address, and a tunnel whose packets are unknown

	// TranslateSources SNATs connections that enter the tunnel and don't come from pods to the tunnel address: those from
	// the node's other addresses, and from clients that are routed through the node. Their replies then return through
	// the tunnel. It needs [overlay.Description].TunnelAddresses, and is always on for such a backend that is Encrypted.
	TranslateSources bool
	// Clients limits which routed clients are SNATed to a tunnel address. It returns ranges as first and last address;
	// a nil function allows all clients. With policies, return the clients that cannot bypass a rule that way, as the
	// method Alike of overlay/policy.Enforcer does. After an empty result the kernel keeps its last ranges, and has none
	// after a reboot. Watch calls it four times a second for each family.
	Clients func(tunnel netip.Addr) [][2]netip.Addr

	Tracking Tracking // when conntrack sees tunnel packets; default [TrackWhenNeeded]

	// By default, rules accept the network's packets at the end of each forward chain of nftables or iptables-nft whose
	// policy is drop; see the package comment. SkipAcceptForward removes these rules of the network.
	// iptables-legacy is never changed.
	SkipAcceptForward bool
}

// Tracking is the condition under which conntrack sees tunnel packets. Each pod flow then takes two more entries.
type Tracking int

// These are the conditions.
const (
	TrackWhenNeeded Tracking = iota // unless it is VXLAN, and the host neither drops untracked packets nor needs NAT
	TrackAlways
	TrackNever
)

func (c Config) withDefaults() Config {
	c.Network = cmp.Or(c.Network, "cnikit")
	c.Linger = cmp.Or(c.Linger, tunnels.Linger)
	return c
}

// Validate checks the configuration without the kernel. It joins all errors.
func (c Config) Validate() error {
	c = c.withDefaults()

	var errs []error
	refuse := func(bad bool, key string, value any, reason string) {
		if bad {
			errs = append(errs, fmt.Errorf("%s=%v: %s", key, value, reason))
		}
	}

	refuse(len(c.Network) > 200, "network", c.Network, "too long for the name of a table; use up to 200 bytes")
	refuse(c.Linger < 0, "linger", c.Linger, "negative; use the value of the backend")
	refuse(c.Tracking < TrackWhenNeeded || c.Tracking > TrackNever, "tracking", c.Tracking,
		"not known; use TrackWhenNeeded, TrackAlways or TrackNever")
	for _, name := range c.Inside {
		reason := names.Interface(name)
		refuse(reason != "", "inside", fmt.Sprintf("%q", name), reason+"; use the name of an interface")
	}
	for _, p := range c.KeepSource {
		refuse(!p.IsValid() || p.Addr().Is4In6(), "keepSource", p,
			"not an IPv4 or IPv6 prefix; write one such as 192.0.2.0/24")
	}

	return errors.Join(errs...)
}

// Backend is an [overlay.Backend] that adds rules to another backend. Its methods are safe for concurrent use.
type Backend struct {
	overlay.Backend
	config  tableConfig
	keeper  *nft.Keeper
	netNS   string
	tunnel  tunnel
	exempt  []member
	tunnels *tunnels.Set
	members opaque.Table[member, struct{}]
	rules   opaque.Table[string, layout]

	tracking   Tracking
	trackedBy  string // the reason for TrackAlways
	accepts    bool   // not Config.SkipAcceptForward
	cluster    hostfirewall.Cluster
	host       hostWatch
	forwarding *hostfirewall.Forwarding
	inspector  *hostfirewall.Inspector
	flows      flows
	lacksFIB   func() bool // runs once, because a trial delays the commits of other programs

	podRanges    []netip.Prefix // of the backend's description
	hasConntrack atomic.Bool    // the host tracks connections; see [Backend.lookForConntrack]

	translatable   bool                             // nodes have tunnel addresses
	translates     bool                             // SNAT non-pod sources to the tunnel address
	clientsOf      func(netip.Addr) [][2]netip.Addr // Config.Clients
	limitedClients atomic.Pointer[[]nft.Range]      // the last result of clientsOf

	self   atomic.Pointer[overlay.Peer] // this node as last seen; nil before the first topology
	blocks atomic.Pointer[blocks]       // nil before the first topology
	mu     sync.Mutex                   // orders the changes of rules

	uplinks  atomic.Pointer[uplinks] // nil before the first update
	updating sync.Mutex              // orders the updates of the uplinks
}

var _ overlay.IncrementalBackend = (*Backend)(nil)

// New checks the configuration and returns b with the rules. It refuses a tunnel that the rules cannot protect
// with a [reconcile.Finding] of the code "unprotected-tunnel"; see the package comment. It does no I/O.
func New(b overlay.Backend, c Config) (*Backend, error) {
	if err := c.Validate(); err != nil {
		return nil, fmt.Errorf("configure filter: %w", err)
	}
	if b == nil {
		return nil, errors.New("configure filter: the backend is nil; pass the backend that needs the rules")
	}

	c = c.withDefaults()
	d := b.Describe()
	c.SkipSources = c.SkipSources || d.Authenticated
	t, err := tunnelOf(b, d, c.SkipSources)
	if err != nil {
		return nil, fmt.Errorf("configure filter: %w", err)
	}

	translatable := d.TunnelAddresses && d.Device != ""
	if c.TranslateSources && !translatable {
		return nil, fmt.Errorf("configure filter: translateSources=true: backend %s does not describe a device with "+
			"tunnel addresses; leave it off", b.Name())
	}

	inside := slices.Clone(c.Inside)
	if t.device != "" && !slices.Contains(inside, t.device) {
		inside = append(inside, t.device)
	}

	f := &Backend{Backend: b, netNS: c.NetNS, tunnel: t, exempt: exemptMembers(c.KeepSource), config: tableConfig{
		network: c.Network, tunnel: tunnelID(t.Packets), secondPort: t.secondPort, inside: inside,
		keepSources: c.SkipMasquerade, keepsSomeSources: len(c.KeepSource) > 0,
		admitAll: c.SkipSources, encrypted: d.Encrypted,
		// Without ports, masquerading could not keep a pod's packets apart, and would pass a node's packets to that pod.
		authenticated: d.Authenticated && t.Protocol == 0,
		sealed:        d.Authenticated && d.Encrypted && d.Device != "",
	}}

	f.translatable = translatable
	f.translates = c.TranslateSources || (d.Encrypted && translatable)
	f.clientsOf = c.Clients
	f.podRanges = d.PodRanges
	f.hasConntrack.Store(!c.SkipMasquerade || f.translates) // NAT turns it on
	f.keeper = nft.NewKeeper(c.NetNS, familyInet, f.config.name())
	f.lacksFIB = sync.OnceValue(lacksFIB)
	f.tracking, f.trackedBy = t.tracking(c.Tracking)
	f.accepts = !c.SkipAcceptForward
	f.forwarding, f.inspector = hostfirewall.New(f.network(c))
	f.flows = flows{woken: make(chan struct{}, 1), joined: map[netip.Addr]bool{}}
	f.tunnels = tunnels.NewSet(tunnels.ID{Port: t.Port, VNI: t.VNI}, 2*c.Linger)

	store := &members{backend: f}
	f.members = reconcile.NewTable(tunnels.FilterAddresses, store, reconcile.TableOptions[member, struct{}]{
		Batch: store.write, Equal: func(_, _ struct{}) bool { return true },
		DeleteFloor: -1, Format: func(m member, _ struct{}) string { return m.String() },
	})
	f.rules = reconcile.NewTable(tunnels.FilterRules, rules{f}, reconcile.TableOptions[string, layout]{
		After: []reconcile.Target{f.members}, Unaffected: true, Equal: layout.equal,
		Format: func(table string, l layout) string {
			switch {
			case l.missing:
				return table + " is missing"
			case l.damaged:
				return table + " is damaged"
			case len(l.uplinks) == 0:
				return table + " as configured"
			}
			return table + " as configured, with the uplinks " + strings.Join(l.uplinks, ", ")
		},
	})
	return f, nil
}

// exemptMembers returns the destinations that are not masqueraded: the prefixes, multicast and broadcast. It omits
// prefixes that others contain, because the ranges of an nftables set must not overlap.
//
// It adds the unspecified addresses, which no packet has as its destination. The rules of ab251a6772 masquerade only
// while the sets have them, and an upgrade may write the sets before it replaces those rules.
func exemptMembers(prefixes []netip.Prefix) (members []member) {
	prefixes = slices.Clone(prefixes)
	for _, p := range []string{"224.0.0.0/4", "255.255.255.255/32", "ff00::/8", "0.0.0.0/32", "::/128"} {
		prefixes = append(prefixes, netip.MustParsePrefix(p))
	}

	slices.SortStableFunc(prefixes, func(a, b netip.Prefix) int { return a.Bits() - b.Bits() })
	for _, p := range prefixes {
		m := member{exemptGroup, nft.RangeOf(p)}
		if !slices.ContainsFunc(members, m.overlaps) {
			members = append(members, m)
		}
	}
	return members
}

// Targets returns the targets of the backend and of the rules.
func (f *Backend) Targets() []reconcile.Target {
	return append([]reconcile.Target{f.members, f.rules, f.forwarding.Target()}, f.Backend.Targets()...)
}

// SetTopology implements [overlay.Backend].
func (f *Backend) SetTopology(t overlay.Topology) error {
	isComplete := t.Self != nil && isUsable(*t.Self) && len(t.Self.PodCIDRs) > 0
	if t.Self == nil || isComplete || f.self.Load() != nil {
		f.setNodes(t)
		return f.Backend.SetTopology(t)
	}

	// If the backend refuses this first node, the rules of an earlier process must stay. If it needs less than the rules
	// do, its tunnel must still be protected.
	err := f.Backend.SetTopology(t)
	if !errors.As(err, new(hostnet.Refusal)) {
		f.setNodes(t)
	}
	return err
}

// setNodes sets the desired members. If the topology lacks this node, it uses the last known one, because the wrapped
// backend still follows the peers. That one also stays in place of a node that the wrapped backend is going to refuse.
func (f *Backend) setNodes(t overlay.Topology) {
	if t.Self != nil && !isSpoiled(*t.Self, f.self.Load()) {
		own := *t.Self
		own.PodCIDRs = slices.Clone(own.PodCIDRs)
		f.self.Store(&own)
	}

	self := f.self.Load()
	if self == nil {
		return
	}

	var usual blocks
	for _, cidr := range self.PodCIDRs {
		*usual.of(cidr) = max(cidr.Bits(), 0)
	}

	want := usual.members(t.Peers)
	for _, m := range f.exempt {
		want[m] = struct{}{}
	}
	maps.Copy(want, usual.members([]overlay.Peer{{PodCIDRs: self.PodCIDRs}}))

	f.cluster.Replace(*self, t.Peers)
	f.members.Replace(want)
	f.forwarding.Update()
	f.blocks.Store(&usual)
	f.tunnels.Replace(*self, t.Peers)
	f.wantRules()
}

// isSpoiled reports whether a local node that was usable no longer is. last is nil before the first topology.
func isSpoiled(self overlay.Peer, last *overlay.Peer) bool {
	if last == nil || !isUsable(*last) {
		return false
	}
	hasLostPodCIDRs := len(last.PodCIDRs) > 0 && len(self.PodCIDRs) == 0
	return hasLostPodCIDRs || !isUsable(self)
}

// isUsable reports whether rules can match a local node's IP and all its Pod CIDRs. Only one from a topology that was
// built by hand may have others.
func isUsable(self overlay.Peer) bool {
	malformed := func(cidr netip.Prefix) bool { return hostnet.CheckPrefix(cidr.Masked()) != nil }
	return !slices.ContainsFunc(self.PodCIDRs, malformed) && hostnet.CheckAddress(self.Underlay) == nil
}

// blocks has the usual prefix length of Pod CIDRs for IPv4 and IPv6, which is the length on this node. A Pod CIDR of
// that length is called a block.
type blocks [2]int

// of returns the entry for the family of cidr.
func (b *blocks) of(cidr netip.Prefix) *int { return &b[cidr.Addr().BitLen()/128] }

// members returns the set members for the peers' node IPs and Pod CIDRs.
func (b blocks) members(peers []overlay.Peer) map[member]struct{} {
	all := make(map[member]struct{}, 3*len(peers))
	for _, p := range peers {
		for _, a := range hostfirewall.AddressesOf(p) {
			if a.IsValid() { // the wrapped backend reports invalid values
				all[singleMember(nodeGroup, a)] = struct{}{}
			}
		}
		for _, cidr := range p.PodCIDRs {
			if first := cidr.Masked().Addr(); cidr.Bits() == *b.of(cidr) {
				all[singleMember(blockGroup, first)] = struct{}{}
			} else if cidr.IsValid() {
				all[member{podGroup, nft.RangeOf(cidr)}] = struct{}{}
			}
		}
	}
	return all
}

// wantRules sets the desired rules for the tunnels in use.
func (f *Backend) wantRules() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.rules.Replace(map[string]layout{f.config.name(): f.layout()})
}

// layout returns the desired state of the rules.
func (f *Backend) layout() layout {
	links := cmp.Or(f.uplinks.Load(), &uplinks{})
	self := cmp.Or(f.self.Load(), &overlay.Peer{})
	l := layout{
		others: f.tunnels.Others(), uplinks: links.names, uplink: links.usual, blocks: *cmp.Or(f.blocks.Load(), &blocks{}),
		address: self.Underlay, otherAddress: cmp.Or(self.SiteAddress, self.Public), revision: f.host.facts().revision,
		translatedTo: f.translatedTo(), clients: f.clients(), hasConntrack: f.hasConntrack.Load(),
		podCIDRs: self.PodCIDRs,
	}

	if f.config.sealed {
		l.podRanges, _ = hostnet.SplitPodRanges(f.podRanges, *self) // the backend reports the others
	}
	return l
}

// AcceptsChanges implements [overlay.IncrementalBackend]. The wrapped backend must accept changes, too.
func (f *Backend) AcceptsChanges(of overlay.Backend) bool {
	inner, ok := f.Backend.(overlay.IncrementalBackend)
	return of == overlay.Backend(f) && ok && inner.AcceptsChanges(inner)
}

// ChangePeers implements [overlay.IncrementalBackend].
func (f *Backend) ChangePeers(c overlay.Change) error {
	inner, ok := f.Backend.(overlay.IncrementalBackend)
	usual := f.blocks.Load()
	if !ok || usual == nil {
		return fmt.Errorf("change peers: backend %s needs a whole topology; call SetTopology", f.Name())
	}

	f.cluster.Change(c)
	// Nodes behind NAT may share an address, so keep those that another peer still uses.
	removed := slices.DeleteFunc(slices.Collect(maps.Keys(usual.members(c.Removed))), func(m member) bool {
		return m.group == nodeGroup && f.cluster.IsNode(m.First)
	})
	f.members.Amend(usual.members(c.Added), removed)

	f.tunnels.Change(c)
	f.wantRules()
	return inner.ChangePeers(c)
}

// Watch implements [overlay.Backend].
func (f *Backend) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	loops := []func(context.Context) error{
		func(ctx context.Context) error { return f.Backend.Watch(ctx, trigger) },
		func(ctx context.Context) error {
			return f.keeper.Watch(ctx, func() { trigger(f.members, f.rules, f.forwarding.Target()) })
		},
		func(ctx context.Context) error { return f.pollHost(ctx, trigger) },
		func(ctx context.Context) error {
			f.tunnels.Run(ctx, f.wantRules)
			return nil
		},
	}
	if f.tunnel.known() {
		loops = append(loops, f.watchLinks, f.pollConntrack)
	}
	if !f.config.keepSources || f.translates {
		loops = append(loops, f.purgeFlows)
	}
	if f.translates && f.clientsOf != nil {
		loops = append(loops, f.pollClients)
	}

	return wait.Together(ctx, loops...)
}

// Cleanup implements [overlay.Backend]: it removes the table with all its content, and the rules of
// the forward chains. If the wrapped backend fails, the rules stay, because its tunnel may still exist.
func (f *Backend) Cleanup(ctx context.Context) error {
	if err := f.Backend.Cleanup(ctx); err != nil {
		return err
	}
	return errors.Join(f.keeper.Do((*nft.Conn).Remove), f.forwarding.Remove(ctx))
}

// open runs a function with the table, whose rules also cover other tunnels and their devices.
func (f *Backend) open(l layout, do func(*table) error) error {
	c := f.config
	c.device = f.tunnel.device

	c.blockBits = l.blocks
	c.address, c.otherAddress = l.address, l.otherAddress
	c.uplink = l.uplink
	c.podCIDRs, c.podRanges = l.podCIDRs, l.podRanges
	c.hasConntrack = l.hasConntrack
	c.translatedTo = l.translatedTo

	host := f.host.facts()
	c.sources, c.masqueradedNode = host.sources, host.masqueradedNode
	c.trackInput, c.trackOutput = host.Arriving != "", host.Leaving != ""
	c.anyAddress = host.Translated

	for _, id := range l.others {
		if id.VNI == 0 {
			c.peerPorts = append(c.peerPorts, id.Port)
			continue
		}
		c.others = append(c.others, tunnelID{Port: id.Port, VNI: id.VNI})
		c.inside = append(slices.Clip(c.inside), id.Device())
	}

	return f.keeper.Do(func(conn *nft.Conn) error {
		c.noFIB = f.tunnel.known() && f.lacksFIB()
		return do(newTable(conn, c))
	})
}
