package nodeagent

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/reconcile"
)

// forwardingSetting lets the kernel forward packets that arrive at an interface. IPv6 has one
// setting for all interfaces, which the tunnel backend sets.
const forwardingSetting = "ipv4/conf/forwarding"

// bridgeState is the state of the bridge, desired or observed.
type bridgeState struct {
	up        bool
	forwards  bool // IPv4
	linkLocal bool // has an IPv6 link-local address, or needs none
	gateways  []netip.Prefix
	locals    []netip.Addr       // observed: its IPv6 link-local addresses
	subnets   []netip.Prefix     // to which it has routes; desired: those with a link-local gateway, for which the kernel makes none
	wanted    bool               // the state is desired, not observed
	absent    bool               // observed: the interface does not exist
	foreign   bool               // observed: another program made it
	settingUp bool               // observed: an ADD is making it
	cutOff    []string           // observed: interfaces of attached pods that are down or not connected to a bridge
	mtu       int                // desired, for a new bridge
	ports     *netif.PortOptions // desired; nil: unknown, so ports stay unchanged
}

// newBridge returns the target that keeps the plugin's bridge as the plugin made it. Network
// managers remove unknown addresses or switch links off, which cuts off every pod of the node. The
// plugin makes the bridge for the first pod; the target makes it again if it is deleted while pods
// run. The target does not change a bridge of another program.
func newBridge(name, network string) *reconcile.Table[string, bridgeState] {
	return reconcile.NewTable("bridge", bridgeStore{name, network}, reconcile.TableOptions[string, bridgeState]{
		Phase: bridgePhase, Equal: bridgeState.good,
		Format: func(name string, s bridgeState) string { return fmt.Sprintf("%s with %v", name, s.gateways) },
	})
}

// good reports whether the observed bridge has everything desired. It may have more.
func (s bridgeState) good(observed bridgeState) bool {
	if observed.wanted {
		return s.forwards == observed.forwards && slices.Equal(s.gateways, observed.gateways) && slices.Equal(s.subnets, observed.subnets)
	}
	switch {
	case observed.foreign:
		return true
	case s.ports != nil && len(observed.cutOff) > 0:
		return false
	}
	return observed.absent || s.passes(observed)
}

// passes reports whether the observed bridge itself passes the packets of its ports.
func (s bridgeState) passes(observed bridgeState) bool {
	return observed.up && observed.linkLocal && (observed.forwards || !s.forwards) && len(s.missing(observed))+len(without(s.subnets, observed.subnets)) == 0
}

func (s bridgeState) missing(observed bridgeState) []netip.Prefix {
	return slices.DeleteFunc(without(s.gateways, observed.gateways), func(p netip.Prefix) bool { return slices.Contains(observed.locals, p.Addr()) })
}

// wantedBridge returns the state that the plugin gives the bridge according to a conflist.
func wantedBridge(conflist []byte, bridge string, podCIDRs []netip.Prefix) bridgeState {
	want := bridgeState{up: true, wanted: true}
	bridges := 0
	for _, p := range pluginKeysOf(conflist) {
		if p.Bridge != "" {
			bridges++
		}
		if p.Bridge == bridge {
			want.mtu, want.ports = p.MTU, &netif.PortOptions{Hairpin: p.HairpinMode, Isolated: p.PortIsolation}
		}
		if p.VLAN != 0 || len(p.VLANTrunk) > 0 { // only the plugin sets VLANs
			bridges++
		}
		if p.Bridge != bridge || !p.IsGateway && !p.IsDefaultGateway || p.VLAN != 0 { // the gateway of a VLAN is another interface
			continue
		}
		for _, cidr := range podCIDRs {
			gateway := install.Subnet{Prefix: cidr, Gateway: p.gateway(cidr)}.FirstGateway()
			bits := cidr.Bits()
			if gateway.Is6() && gateway.IsLinkLocalUnicast() {
				bits, want.subnets = 64, append(want.subnets, cidr)
			}
			want.gateways = append(want.gateways, netip.PrefixFrom(gateway, bits))
			want.forwards = want.forwards || cidr.Addr().Is4()
		}
	}
	if bridges > 1 { // an interface does not record its former bridge
		want.ports = nil
	}
	return want
}

func (a *agent) wantBridge(want bridgeState) {
	a.wantedBridge = &want
	a.bridge.Replace(map[string]bridgeState{a.opts.bridge: want})
	a.podMTU.Replace(map[string]mtuRange{a.opts.bridge: {least: want.mtu, most: want.mtu, wanted: true}})
}

// bridgeStore reads and changes the bridge in the kernel.
type bridgeStore struct{ name, network string }

var _ reconcile.Store[string, bridgeState] = bridgeStore{}

// Observe implements [reconcile.Store].
func (s bridgeStore) Observe(context.Context) (map[string]bridgeState, error) {
	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()
	state, err := s.look(host)
	return map[string]bridgeState{s.name: state}, err
}

func (s bridgeStore) look(host *netif.Namespace) (bridgeState, error) {
	links, err := host.Links()
	if err != nil {
		return bridgeState{}, err
	}
	state := bridgeState{absent: true}
	for _, link := range links {
		switch {
		case link.Name == s.name:
			state.absent, state.up = false, link.Up
			state.settingUp = strings.HasPrefix(link.Alias, bridgeMark+":")
			state.foreign = link.Kind != "bridge" || link.Alias != bridgeMark
		case attachedBy(s.network, link) && (link.Master == 0 || !link.Up):
			cutOff, err := isCutOff(host, link.Name)
			if err != nil && !errors.Is(err, netif.ErrNotFound) {
				return bridgeState{}, err
			}
			if cutOff {
				state.cutOff = append(state.cutOff, link.Name)
			}
		}
	}
	if state.absent {
		return state, nil
	}
	gateways, err := host.Addresses(s.name)
	if err != nil {
		return bridgeState{}, err
	}
	if state.locals, state.subnets, err = s.lookIPv6(host); err != nil {
		return bridgeState{}, err
	}
	state.gateways, state.linkLocal = gateways, len(state.locals) > 0 || !slices.ContainsFunc(gateways, isIPv6)
	forwards, err := host.Setting(s.name, forwardingSetting)
	state.forwards = forwards != "0"
	return state, err
}

// lookIPv6 returns the link-local addresses of the bridge and the subnets to which it has routes.
func (s bridgeStore) lookIPv6(host *netif.Namespace) (locals []netip.Addr, subnets []netip.Prefix, err error) {
	link, err := host.Interface(s.name)
	if err != nil {
		return nil, nil, err
	}
	if locals, err = link.LinkLocals(); err != nil {
		return nil, nil, err
	}
	routes, err := link.Routes()
	for _, r := range routes {
		if isIPv6(r.Dst) && !r.Via.IsValid() {
			subnets = append(subnets, r.Dst)
		}
	}
	return locals, subnets, err
}

// isCutOff reports whether the port of an attached pod is off or lacks its bridge. A port that has never been on belongs to an
// unfinished ADD, which does not hold the lock while it waits for rules and hooks.
func isCutOff(host *netif.Namespace, port string) (bool, error) {
	attached, err := host.HadCarrier(port)
	if err != nil {
		return false, err
	}
	link, err := host.Link(port) // again, because the ADD may have ended meanwhile
	return err == nil && (link.Up && link.Master == 0 || !link.Up && attached), err
}

func isIPv6(p netip.Prefix) bool { return p.Addr().Is6() }

// Apply implements [reconcile.Store]. It waits while an ADD makes changes.
func (s bridgeStore) Apply(ctx context.Context, _ string, want bridgeState, _ *bridgeState) error {
	host, release, err := lockHost(ctx)
	if err != nil {
		return err
	}
	defer release()
	has, err := s.look(host)
	if err != nil || want.good(has) {
		return err
	}
	if has.absent {
		if _, _, err := host.EnsureBridge(netif.Bridge{Name: s.name, MTU: want.mtu, Alias: bridgeMark}); err != nil {
			return err
		}
	} else if !has.up { // before the addresses: the kernel drops IPv6 addresses of a link that is down
		if err := host.SetUp(s.name); err != nil {
			return err
		}
	}
	_, err = host.SetGateways(s.name, want.gateways, false)
	for _, subnet := range without(want.subnets, has.subnets) {
		err = errors.Join(err, host.AddRoutesBeside(s.name, netif.Route{Dst: subnet}))
	}
	if want.forwards && !has.forwards {
		_, e := host.SetSetting(s.name, forwardingSetting, "1")
		err = errors.Join(err, e)
	}
	return errors.Join(err, s.restoreLinkLocal(host, want), s.connect(ctx, host, want, has.cutOff))
}

func (s bridgeStore) restoreLinkLocal(host *netif.Namespace, want bridgeState) error {
	if !slices.ContainsFunc(want.gateways, isIPv6) {
		return nil
	}
	link, err := host.Link(s.name)
	if err != nil {
		return err
	}
	if addr, err := host.LinkLocal(s.name); err != nil || addr.IsValid() || len(link.MAC) != 6 {
		return err
	}
	mac := link.MAC // RFC 4291, appendix A
	addr := netip.AddrFrom16([16]byte{0: 0xfe, 1: 0x80, 8: mac[0] ^ 2, 9: mac[1], 10: mac[2], 11: 0xff, 12: 0xfe, 13: mac[3], 14: mac[4], 15: mac[5]})
	return host.AddAddresses(s.name, netip.PrefixFrom(addr, 64))
}

// connect adds interfaces of pods to the bridge again.
func (s bridgeStore) connect(ctx context.Context, host *netif.Namespace, want bridgeState, ports []string) error {
	if want.ports == nil || len(ports) == 0 {
		return nil
	}
	var errs []error
	for _, port := range ports {
		err := host.SetPort(port, s.name, *want.ports)
		if err == nil {
			err = host.SetUp(port)
		}
		if !errors.Is(err, netif.ErrNotFound) { // the pod may have been deleted
			errs = append(errs, err)
		}
	}
	// Pods still have the MAC address of the old bridge in their caches.
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if host.WaitRunning(ctx, s.name) == nil {
		for _, gateway := range want.gateways {
			errs = append(errs, host.Announce(s.name, gateway.Addr()))
		}
	}
	return errors.Join(errs...)
}

// Delete implements [reconcile.Store]. The plugin's Cleanup removes the bridge.
func (s bridgeStore) Delete(context.Context, string, bridgeState) error { return nil }

// bridgeWarnings returns the faults of bridges that the agent does not repair.
func (a *agent) bridgeWarnings() []string {
	host, err := netif.Current()
	if err != nil {
		return nil
	}
	defer host.Close()
	return append(a.foreignBridgeWarnings(host), a.formerBridgeWarnings(host)...)
}

// foreignBridgeWarnings returns the faults of the bridge that cut off pods, if another program made it.
func (a *agent) foreignBridgeWarnings(host *netif.Namespace) []string {
	has, err := bridgeStore{a.opts.bridge, a.opts.network}.look(host)
	ports, _ := host.Ports(a.opts.bridge) // after an error, no pod is cut off
	if err != nil || !has.foreign || has.settingUp || len(ports)+len(has.cutOff) == 0 || a.wantedBridge == nil {
		return nil
	}
	var lacks []string
	if !has.up {
		lacks = append(lacks, "is down")
	}
	if missing := a.wantedBridge.missing(has); len(missing) > 0 {
		lacks = append(lacks, fmt.Sprintf("lacks the gateway addresses %v", missing))
	}
	if missing := without(a.wantedBridge.subnets, has.subnets); len(missing) > 0 {
		lacks = append(lacks, fmt.Sprintf("lacks the routes to %v", missing))
	}
	if !has.linkLocal {
		lacks = append(lacks, "lacks an IPv6 link-local address")
	}
	if a.wantedBridge.forwards && !has.forwards {
		lacks = append(lacks, "does not forward")
	}
	if a.wantedBridge.ports != nil && len(has.cutOff) > 0 {
		lacks = append(lacks, fmt.Sprintf("lacks %d ports of pods, such as %s", len(has.cutOff), has.cutOff[0]))
	}
	if len(lacks) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("%s: %s, so that pods are cut off; it was made by another plugin, so mend it by ip(8) and sysctl(8), or attach a pod", a.opts.bridge, strings.Join(lacks, " and "))}
}

// bridgeMark is the beginning of the alias of a bridge that the plugin made, see package
// cni/bridge.
const bridgeMark = bridge.Mark

// attachedBy reports whether the plugin made the interface for a pod of the network.
func attachedBy(network string, link netif.Link) bool {
	owner, _, ok := bridge.Owner(link.Alias)
	return ok && owner == network
}

// gateways is the target that removes the gateway addresses of Pod CIDRs that the node no longer
// has. The plugin adds the addresses with the first pod, and refuses pods of other Pod CIDRs beside
// them. The kernel would deliver packets for the new node of such a Pod CIDR to the bridge.
//
// The only key is the name of the bridge. The target considers only addresses that the plugin could
// have set, on a bridge that the plugin made. Addresses of the present Pod CIDRs are optional.
type gateways struct {
	*reconcile.Table[string, []netip.Prefix]
	bridge string

	mu      sync.Mutex
	present []netip.Prefix // last desired value
}

func newGateways(bridge string) *gateways {
	g := &gateways{bridge: bridge}
	g.Table = reconcile.NewTable("bridge addresses", gatewayStore{bridge}, reconcile.TableOptions[string, []netip.Prefix]{
		Phase: bridgePhase,
		Equal: func(desired, observed []netip.Prefix) bool { return len(without(observed, desired)) == 0 },
	})
	return g
}

// want sets the Pod CIDRs of the node. It reports whether the bridge has no addresses of other Pod
// CIDRs.
func (g *gateways) want(podCIDRs []netip.Prefix, engine *reconcile.Engine) bool {
	var present []netip.Prefix
	for _, cidr := range podCIDRs {
		present = append(present, netip.PrefixFrom(install.Subnet{Prefix: cidr}.FirstGateway(), cidr.Bits()))
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if !slices.Equal(present, g.present) {
		// The plugin does not report its changes, so the engine's observation is outdated. Trigger
		// comes first: a comparison of the new desired state with the old observation would find no
		// difference.
		g.present = present
		engine.Trigger(g)
		g.Replace(map[string][]netip.Prefix{g.bridge: present})
		engine.Trigger(g) // a round may have taken the first trigger, and only a round that observes updates the conflist
	}
	return converged(engine, g)
}

// gatewayStore reads and changes the addresses in the kernel.
type gatewayStore struct{ bridge string }

var _ reconcile.Store[string, []netip.Prefix] = gatewayStore{}

// Observe implements [reconcile.Store].
func (s gatewayStore) Observe(context.Context) (map[string][]netip.Prefix, error) {
	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()
	has, err := s.look(host)
	if err != nil {
		return nil, err
	}
	return map[string][]netip.Prefix{s.bridge: has}, nil
}

// look returns the gateway addresses of the bridge, or nil if the plugin did not make the bridge.
func (s gatewayStore) look(host *netif.Namespace) ([]netip.Prefix, error) {
	link, err := host.Link(s.bridge)
	if errors.Is(err, netif.ErrNotFound) || err == nil && (link.Kind != "bridge" || !strings.HasPrefix(link.Alias, bridgeMark)) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	has, err := host.Addresses(s.bridge)
	if errors.Is(err, netif.ErrNotFound) {
		return nil, nil
	}
	return slices.DeleteFunc(has, func(p netip.Prefix) bool { return p.Addr() != p.Masked().Addr().Next() }), err
}

// Apply implements [reconcile.Store]: it removes the gateways of other Pod CIDRs and sets the
// present gateways. A concurrent ADD with the old conflist is then refused and does not restore the
// old gateways.
func (s gatewayStore) Apply(ctx context.Context, _ string, present []netip.Prefix, _ *[]netip.Prefix) error {
	host, release, err := lockHost(ctx)
	if err != nil {
		return err
	}
	defer release()
	has, err := s.look(host)
	if err != nil {
		return err
	}
	gone := without(has, present)
	if len(gone) == 0 {
		return nil
	}
	if err := host.RevertAddresses(s.bridge, netif.AddressChange{Added: gone}); err != nil {
		return err
	}
	_, err = host.SetGateways(s.bridge, present, false)
	return err
}

// Delete implements [reconcile.Store]. The key is always desired, and the plugin's Cleanup removes
// the bridge.
func (s gatewayStore) Delete(context.Context, string, []netip.Prefix) error { return nil }

// without returns the elements of all that are not in some.
func without(all, some []netip.Prefix) []netip.Prefix {
	return slices.DeleteFunc(slices.Clone(all), func(p netip.Prefix) bool { return slices.Contains(some, p) })
}

// lockHost opens the host's namespace and blocks ADD and DEL of the bridge plugin until release.
func lockHost(ctx context.Context) (host *netif.Namespace, release func(), err error) {
	host, err = netif.Current()
	if err != nil {
		return nil, nil, err
	}
	unlock, err := host.Lock(ctx)
	if err != nil {
		host.Close()
		return nil, nil, err
	}
	return host, func() { unlock(); host.Close() }, nil
}
