package repair

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/neighbor"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/reconcile"
)

// forwardingSetting lets the kernel forward packets that arrive at an interface. IPv6 has one
// setting for all interfaces, which the tunnel backend sets.
const forwardingSetting = "ipv4/conf/forwarding"

// bridgeState is the state of the bridge, desired or observed.
type bridgeState struct {
	up             bool
	forwards       bool // IPv4
	linkLocal      bool // has an IPv6 link-local address, or needs none
	promiscuous    bool
	netfilter      nl.BridgeNetfilter // desired: only Enabled
	gateways       []netip.Prefix
	linkLocalAddrs []netip.Addr       // observed: its IPv6 link-local addresses
	subnets        []netip.Prefix     // to which it has routes
	wanted         bool               // the state is desired, not observed
	absent         bool               // observed: the interface does not exist
	foreign        bool               // observed: another program made it
	cutOff         []string           // observed: interfaces of attached pods that are down or not connected to a bridge
	mtu            int                // desired, for a new bridge
	ports          *netif.PortOptions // desired; nil: unknown, so ports stay unchanged
}

// newBridge returns the target that keeps the plugin's bridge as the plugin created it. Network managers remove unknown
// addresses or set links down, which cuts off every pod on the node. The plugin creates the bridge for the first pod;
// the target recreates it if it is deleted while pods run. The target does not change another program's bridge.
func newBridge(store bridgeStore) *reconcile.Table[string, bridgeState] {
	return reconcile.NewTable("bridge", store, reconcile.TableOptions[string, bridgeState]{
		Phase: phase, Equal: bridgeState.satisfiedBy,
		Format: func(name string, s bridgeState) string { return fmt.Sprintf("%s with %v", name, s.gateways) },
	})
}

// satisfiedBy reports whether the observed bridge has everything desired. It may have more.
func (s bridgeState) satisfiedBy(observed bridgeState) bool {
	if observed.wanted { // both states are desired ones
		return s.forwards == observed.forwards && s.promiscuous == observed.promiscuous &&
			s.netfilter == observed.netfilter &&
			slices.Equal(s.gateways, observed.gateways) && slices.Equal(s.subnets, observed.subnets)
	}

	switch {
	case observed.foreign:
		return true
	case s.ports != nil && len(observed.cutOff) > 0:
		return false
	case observed.absent:
		return true
	}
	return s.passesTraffic(observed) && !s.lacksNetfilter(observed) && (observed.promiscuous || !s.promiscuous)
}

// lacksNetfilter reports whether the bridge needs the options for br_netfilter. Without them, the reply of a pod on the
// same bridge would skip the reverse NAT of a Service.
func (s bridgeState) lacksNetfilter(observed bridgeState) bool {
	return s.netfilter.Enabled && !observed.netfilter.Enabled
}

// passesTraffic reports whether the observed bridge itself passes the packets of its ports.
func (s bridgeState) passesTraffic(observed bridgeState) bool {
	return observed.up && observed.linkLocal && (observed.forwards || !s.forwards) &&
		len(s.missingGateways(observed))+len(without(s.subnets, observed.subnets)) == 0
}

func (s bridgeState) missingGateways(observed bridgeState) []netip.Prefix {
	return slices.DeleteFunc(without(s.gateways, observed.gateways), func(p netip.Prefix) bool {
		return slices.Contains(observed.linkLocalAddrs, p.Addr())
	})
}

// bridgeStore reads and changes the bridge in the kernel.
type bridgeStore struct{ name, network string }

// Observe implements [reconcile.Store].
func (s bridgeStore) Observe(ctx context.Context) (map[string]bridgeState, error) {
	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()

	links, err := host.Snapshot(ctx)
	if err != nil {
		return nil, err
	}
	state, err := s.read(host, links)
	return map[string]bridgeState{s.name: state}, err
}

func (s bridgeStore) find(links []netif.Link) (_ netif.Link, found bool) {
	for _, link := range links {
		if link.Name == s.name {
			return link, true
		}
	}
	return netif.Link{}, false
}

func isForeign(bridge netif.Link) bool { return bridge.Kind != "bridge" || bridge.Alias != bridgeMark }

// cutOffPorts returns the links of the network's attached pods that are down or have no bridge.
func (s bridgeStore) cutOffPorts(host *netif.Namespace, links []netif.Link) (names []string, _ error) {
	for _, link := range links {
		connected := link.Up && link.Master != 0
		if connected || !attachedBy(s.network, link) {
			continue
		}

		cutOff, err := isCutOff(host, link.Name)
		if err != nil && !errors.Is(err, netif.ErrNotFound) {
			return nil, err
		}
		if cutOff {
			names = append(names, link.Name)
		}
	}
	return names, nil
}

// read returns the observed state of the bridge. It lists cut-off pods even if the bridge is gone.
func (s bridgeStore) read(host *netif.Namespace, links []netif.Link) (bridgeState, error) {
	if s.name == "" {
		return bridgeState{absent: true}, nil
	}

	cutOff, err := s.cutOffPorts(host, links)
	bridge, found := s.find(links)
	if err != nil || !found {
		return bridgeState{absent: true, cutOff: cutOff}, err
	}

	state := bridgeState{up: bridge.Up, promiscuous: bridge.Promiscuous, foreign: isForeign(bridge), cutOff: cutOff}
	gateways, err := host.Named(s.name).Addresses()
	if err != nil {
		return bridgeState{}, err
	}
	if state.linkLocalAddrs, state.subnets, err = s.readRouting(host); err != nil {
		return bridgeState{}, err
	}
	if state.netfilter, err = nl.ReadBridgeNetfilter(s.name); err != nil {
		return bridgeState{}, err
	}

	state.gateways = gateways
	state.linkLocal = len(state.linkLocalAddrs) > 0 || !slices.ContainsFunc(gateways, isIPv6)
	forwards, err := host.Named(s.name).Setting(forwardingSetting)
	state.forwards = forwards != "0"
	return state, err
}

// readRouting returns the link-local addresses of the bridge and the subnets to which it has routes.
func (s bridgeStore) readRouting(host *netif.Namespace) (locals []netip.Addr, subnets []netip.Prefix, err error) {
	link, err := host.Interface(s.name)
	if err != nil {
		return nil, nil, err
	}
	if locals, err = link.LinkLocals(); err != nil {
		return nil, nil, err
	}

	routes, err := link.Routes()
	for _, r := range routes {
		if !r.Via.IsValid() {
			subnets = append(subnets, r.Dst)
		}
	}
	return locals, subnets, err
}

// isCutOff reports whether an attached pod's port is down or has no bridge. A port that has never had a carrier
// belongs to an unfinished ADD, which does not hold the lock while it waits for rules and hooks.
func isCutOff(host *netif.Namespace, port string) (bool, error) {
	attached, err := host.HadCarrier(port)
	if err != nil {
		return false, err
	}

	link, err := host.Link(port) // again, because the ADD may have ended meanwhile
	if err != nil {
		return false, err
	}
	if link.Up {
		return link.Master == 0, nil
	}
	return attached, nil
}

func isIPv6(p netip.Prefix) bool { return p.Addr().Is6() }

// Apply implements [reconcile.Store]. It waits while an ADD makes changes.
func (s bridgeStore) Apply(ctx context.Context, _ string, want bridgeState, _ *bridgeState) error {
	host, release, err := lockHost(ctx)
	if err != nil {
		return err
	}
	defer release()

	links, err := host.Links()
	if err != nil {
		return err
	}
	has, err := s.read(host, links)
	if err != nil || want.satisfiedBy(has) {
		return err
	}

	if has.absent {
		if _, _, err := host.EnsureBridge(netif.Bridge{Name: s.name, MTU: want.mtu, Alias: bridgeMark}); err != nil {
			return err
		}
	} else if !has.up { // before the addresses: the kernel drops IPv6 addresses of a link that is down
		if err := host.Named(s.name).SetUp(); err != nil {
			return err
		}
	}

	if err := s.restoreOptions(host, want, has); err != nil { // before the ports, so that no packet skips the policies
		return err
	}

	err = s.restoreGateways(host, want)
	if want.forwards && !has.forwards {
		_, e := host.Named(s.name).SetSetting(forwardingSetting, "1")
		err = errors.Join(err, e)
	}
	return errors.Join(err, restoreLinkLocal(host, s.name, want.gateways), s.restorePorts(ctx, host, want, has.cutOff))
}

func (s bridgeStore) restoreOptions(host *netif.Namespace, want, has bridgeState) error {
	if want.promiscuous && !has.promiscuous {
		if err := host.Named(s.name).SetPromiscuous(true); err != nil {
			return err
		}
	}

	if !want.lacksNetfilter(has) {
		return nil
	}
	return nl.EnableBridgeNetfilter(s.name)
}

// restoreGateways adds the gateways, then the routes that the kernel has not derived from them: to a subnet with a
// link-local gateway, and after "ip route flush".
func (s bridgeStore) restoreGateways(host *netif.Namespace, want bridgeState) error {
	if _, err := host.Named(s.name).SetGateways(want.gateways, false); err != nil { // fails on a conflicting address
		return err
	}

	_, routed, err := s.readRouting(host)
	if err != nil {
		return err
	}
	return host.Named(s.name).AddRoutesBeside(routesTo(without(want.subnets, routed))...)
}

// restoreLinkLocal gives an interface with an IPv6 gateway a link-local address, which neighbor discovery needs.
func restoreLinkLocal(host *netif.Namespace, name string, gateways []netip.Prefix) error {
	if !slices.ContainsFunc(gateways, isIPv6) {
		return nil
	}

	link, err := host.Link(name)
	if err != nil {
		return err
	}
	if addr, err := host.On(link).LinkLocal(); err != nil || addr.IsValid() || len(link.MAC) != 6 {
		return err
	}

	return host.On(link).AddAddresses(netip.PrefixFrom(neighbor.MAC(link.MAC).LinkLocal(), 64))
}

// restorePorts adds pod links to the bridge again, and announces the gateways.
func (s bridgeStore) restorePorts(ctx context.Context, host *netif.Namespace, want bridgeState, ports []string) error {
	if want.ports == nil || len(ports) == 0 {
		return nil
	}

	// A port loses its protection with its bridge, so the ports stay down until all of them have it again.
	var errs []error
	var joined []string
	for _, port := range ports {
		err := host.Named(port).SetDown()
		if err == nil {
			err = host.Named(port).SetPort(host.Named(s.name), *want.ports)
		}
		if err == nil {
			joined = append(joined, port)
		}
		errs = append(errs, unlessDeleted(err))
	}
	s.protectPorts(joined)

	for _, port := range joined {
		err := host.Named(port).SetUp()
		if err == nil {
			err = s.restoreHostRoutes(host, want, port)
		}
		errs = append(errs, unlessDeleted(err))
	}

	// Pods still have the MAC address of the old bridge in their caches.
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if host.Named(s.name).WaitRunning(ctx) == nil {
		for _, gateway := range want.gateways {
			errs = append(errs, host.Named(s.name).Announce(gateway.Addr()))
		}
	}
	return errors.Join(errs...)
}

// unlessDeleted ignores the error for a pod that has been deleted meanwhile.
func unlessDeleted(err error) error {
	if errors.Is(err, netif.ErrNotFound) {
		return nil
	}
	return err
}

// restoreHostRoutes adds the routes that the plugin gives a pod while the bridge of a former network has its subnet.
func (s bridgeStore) restoreHostRoutes(host *netif.Namespace, want bridgeState, port string) error {
	addrs, _ := host.PeerAddresses(port) // the pod may have been deleted
	var routes []netif.Route
	for _, addr := range addrs {
		via, _ := host.LinkTo(addr) // fails without a route
		if via.Kind == "bridge" && via.Name != s.name && slices.ContainsFunc(want.subnets, hostPrefix(addr).Overlaps) {
			routes = append(routes, netif.Route{Dst: hostPrefix(addr)})
		}
	}
	return host.Named(s.name).AddRoutesBeside(routes...)
}

// Delete implements [reconcile.Store]. The plugin's Cleanup removes the bridge.
func (s bridgeStore) Delete(context.Context, string, bridgeState) error { return nil }

// findings returns the faults of the bridge that cut off pods, if another program made it.
func (s bridgeStore) findings(ctx context.Context, host *netif.Namespace, want bridgeState) reconcile.Findings {
	links, _ := host.Snapshot(ctx) // the targets report the error
	bridge, found := s.find(links)
	if !found || !isForeign(bridge) || strings.HasPrefix(bridge.Alias, bridgeMark+":") { // an ADD is making it
		return nil
	}

	has, err := s.read(host, links)
	ports := slices.DeleteFunc(links, func(l netif.Link) bool { return l.Master != bridge.Index })
	if err != nil || len(ports)+len(has.cutOff) == 0 {
		return nil
	}

	want = want.withoutUnusedSubnets(host, ports)
	var lacks []string
	if !has.up {
		lacks = append(lacks, "is down")
	}
	if missing := want.missingGateways(has); len(missing) > 0 {
		lacks = append(lacks, fmt.Sprintf("lacks the gateway addresses %v", missing))
	}
	if missing := want.lostRoutes(has); len(missing) > 0 {
		lacks = append(lacks, fmt.Sprintf("lacks the routes to %v", missing))
	}
	if !has.linkLocal {
		lacks = append(lacks, "lacks an IPv6 link-local address")
	}
	if want.forwards && !has.forwards {
		lacks = append(lacks, "does not forward")
	}
	if want.ports != nil && len(has.cutOff) > 0 {
		lacks = append(lacks, fmt.Sprintf("lacks %d ports of pods, such as %s", len(has.cutOff), has.cutOff[0]))
	}

	if len(lacks) == 0 {
		return s.netfilterFindings(want, has.netfilter)
	}
	return reconcile.Findings{{
		Code: codes.ForeignBridgeDamaged, Subject: s.name,
		Message: fmt.Sprintf("%s: %s, so pods are cut off", s.name, strings.Join(lacks, " and ")),
		Fix:     "another plugin created it, so repair it with ip(8) and sysctl(8), or start a pod on this node",
	}}
}

// netfilterFindings warns if br_netfilter is loaded, but another program's bridge bypasses it for a family in use.
func (s bridgeStore) netfilterFindings(want bridgeState, has nl.BridgeNetfilter) reconcile.Findings {
	skipped := func(gateway netip.Prefix) bool {
		if isIPv6(gateway) {
			return !has.IPv6
		}
		return !has.IPv4
	}
	if !has.Loaded || !slices.ContainsFunc(want.gateways, skipped) {
		return nil
	}

	return reconcile.Findings{{
		Code: codes.ForeignBridgeNetfilter, Subject: s.name,
		Message: s.name + ": does not use br_netfilter, so its pods cannot reach each other through a Service",
		Fix: "another plugin created it, so run ip link set " + s.name +
			" type bridge nf_call_iptables 1 nf_call_ip6tables 1",
	}}
}

// lostRoutes returns the subnets without a route, unless that is because the bridge is down or lacks their gateway.
func (s bridgeState) lostRoutes(observed bridgeState) []netip.Prefix {
	return slices.DeleteFunc(without(s.subnets, observed.subnets), func(subnet netip.Prefix) bool {
		i := slices.IndexFunc(s.gateways, subnet.Overlaps)
		return i >= 0 && (!observed.up || !slices.Contains(observed.gateways, s.gateways[i]))
	})
}

// withoutUnusedSubnets drops the subnets that have no pods, if their family has several. The plugin adds a subnet's
// gateway only with its first pod.
func (s bridgeState) withoutUnusedSubnets(host *netif.Namespace, ports []netif.Link) bridgeState {
	unused := slices.DeleteFunc(slices.Clone(s.subnets), func(p netip.Prefix) bool {
		return !slices.ContainsFunc(s.subnets, func(q netip.Prefix) bool { return q != p && isIPv6(q) == isIPv6(p) })
	})
	for _, port := range ports {
		if len(unused) == 0 {
			break
		}
		addrs, _ := host.PeerAddresses(port.Name) // the pod may have been deleted
		unused = slices.DeleteFunc(unused, func(p netip.Prefix) bool { return slices.ContainsFunc(addrs, p.Contains) })
	}

	s.subnets = without(s.subnets, unused)
	s.gateways = slices.DeleteFunc(slices.Clone(s.gateways), func(gateway netip.Prefix) bool {
		return slices.Contains(unused, gateway.Masked())
	})
	return s
}

// bridgeMark is the prefix of the alias of a bridge that the plugin created.
const bridgeMark = bridge.Mark

// attachedBy reports whether the plugin made the interface for a pod of the network.
func attachedBy(network string, link netif.Link) bool {
	owner, _, ok := bridge.Owner(link.Alias)
	return ok && owner == network
}
