package repair

import (
	"cmp"
	"encoding/json"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	ipamplugin "github.com/cnikit/cnikit/ipam/plugin"
)

// plugin is one plugin of a conflist. The keys of the bridge plugin include the keys that ptp and most other plugins
// have in common with it.
type plugin struct {
	bridge.Config
	text   json.RawMessage
	kind   string // the key "type"
	ipam   ipamplugin.Config
	ranges []ipamplugin.Range // empty if the conflist does not have all of them
}

// pluginsOf returns the plugins of a conflist, or the only plugin of a configuration. It ignores a key with an
// unexpected JSON type, which belongs to another plugin.
func pluginsOf(conflist []byte) (all []plugin) {
	var list struct{ Plugins []json.RawMessage }
	_ = json.Unmarshal(conflist, &list)
	if len(list.Plugins) == 0 {
		list.Plugins = []json.RawMessage{conflist}
	}

	for _, text := range list.Plugins {
		p := plugin{text: text}
		var common struct {
			ipamplugin.Config
			Type         string
			Capabilities struct{ IPRanges bool }
		}
		_ = json.Unmarshal(text, &p.Config)
		_ = json.Unmarshal(text, &common)

		p.kind, p.ipam = common.Type, common.Config
		if !common.Capabilities.IPRanges {
			p.ranges = append(slices.Concat(common.IPAM.Ranges...), common.IPAM.Range)
		}
		if strings.HasSuffix(p.kind, "bridge") {
			p.Bridge = cmp.Or(p.Bridge, "cni0")
		}
		all = append(all, p)
	}
	return all
}

// mainPlugin returns the plugin that creates the pods' interfaces.
func mainPlugin(plugins []plugin, bridge string) plugin {
	i := slices.IndexFunc(plugins, func(p plugin) bool { return bridge != "" && p.Bridge == bridge })
	if i < 0 {
		i = slices.IndexFunc(plugins, func(p plugin) bool { return p.IPAM.Type != "" })
	}
	return plugins[max(i, 0)] // the first plugin if none matches
}

// isOur reports whether the plugin is our bridge or ptp, alone or combined with portmap. A program may install it as
// NAME-bridge or NAME-ptp; then the key readyFile, which other plugins lack, tells it from a third-party plugin.
func (p plugin) isOur(name string) bool {
	prefix, named := strings.CutSuffix(p.kind, "-"+name)
	return named && (prefix == "cnikit" || prefix == "cnikit-portmap" || p.ReadyFile != "")
}

// marksPorts reports whether the plugin sets an alias on each port of its bridge.
func (p plugin) marksPorts() bool { return p.isOur("bridge") }

// routedCIDRs returns the Pod CIDRs from which the plugin assigns IPs, if it is ours and makes the node the pods'
// gateway. Nothing in them lies beyond the node.
func (p plugin) routedCIDRs(podCIDRs []netip.Prefix) []netip.Prefix {
	onBridge := p.isOur("bridge") && (p.IsGateway || p.IsDefaultGateway)
	if !onBridge && !p.isOur("ptp") {
		return nil
	}

	subnets := p.subnets()
	return slices.DeleteFunc(slices.Clone(podCIDRs), func(cidr netip.Prefix) bool {
		// A route to the Pod CIDR would win over the bridge's route to a wider subnet.
		isWider := func(subnet netip.Prefix) bool { return subnet.Overlaps(cidr) && subnet.Bits() < cidr.Bits() }
		if onBridge && slices.ContainsFunc(subnets, isWider) {
			return true
		}
		return len(subnets) > 0 && !slices.ContainsFunc(subnets, cidr.Overlaps)
	})
}

// subnets returns the subnets of the ranges.
func (p plugin) subnets() (all []netip.Prefix) {
	for _, r := range p.ranges {
		if subnet, err := netip.ParsePrefix(r.Subnet); err == nil {
			all = append(all, subnet.Masked())
		}
	}
	return all
}

// omits reports whether the plugin has ranges in a Pod CIDR's family, but none that overlaps it. A template may use
// only the first Pod CIDR of a family.
func (p plugin) omits(podCIDR netip.Prefix) bool {
	subnets := slices.DeleteFunc(p.subnets(), func(s netip.Prefix) bool { return isIPv6(s) != isIPv6(podCIDR) })
	return len(subnets) > 0 && !slices.ContainsFunc(subnets, podCIDR.Overlaps)
}

// gateway returns the gateway of a subnet.
func (p plugin) gateway(of netip.Prefix) netip.Addr {
	s := install.Subnet{Prefix: of}
	for _, r := range p.ranges {
		if subnet, _ := netip.ParsePrefix(r.Subnet); subnet.Masked() == of {
			s.Gateway, _ = netip.ParseAddr(r.Gateway)
		}
	}
	return s.FirstGateway()
}

// wantedBridge returns the state that the plugins give the bridge.
func wantedBridge(plugins []plugin, name string, podCIDRs []netip.Prefix) bridgeState {
	want := bridgeState{up: true, wanted: true}
	if name == "" {
		return want
	}

	bridges := 0
	for _, p := range plugins {
		if p.Bridge != "" {
			bridges++
		}
		if p.Bridge == name {
			want.mtu = p.MTU
			want.ports = &netif.PortOptions{Hairpin: p.HairpinMode, Isolated: p.PortIsolation}
			want.promiscuous = want.promiscuous || p.PromiscMode
			want.netfilter.Enabled = p.ReadyFile != "" || p.IsGateway || p.IsDefaultGateway
		}
		if p.VLAN != 0 || len(p.VLANTrunk) > 0 { // only the plugin sets VLANs
			bridges++
		}

		isGateway := p.IsGateway || p.IsDefaultGateway
		if p.Bridge != name || !isGateway || p.VLAN != 0 { // a VLAN has its own gateway
			continue
		}
		for _, cidr := range podCIDRs {
			if p.omits(cidr) {
				continue
			}
			gateway, bits := p.gateway(cidr), cidr.Bits()
			if pair.LinkLocal(gateway) {
				bits = 64
			}
			want.subnets = append(want.subnets, cidr)
			want.gateways = append(want.gateways, netip.PrefixFrom(gateway, bits))
			want.forwards = want.forwards || cidr.Addr().Is4()
		}
	}

	if bridges > 1 { // an interface does not record its former bridge
		want.ports = nil
	}
	return want
}
