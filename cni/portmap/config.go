package portmap

import (
	"fmt"
	"net/netip"
	"path"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nat"
)

// Config is the configuration of a network, with the keys of the reference plugin.
type Config struct {
	// SNAT masquerades the connections whose replies would not come back through the node: those from the container
	// itself, from its neighbors, and from the node to 127.0.0.1. The node cannot reach containers at ::1.
	// Default: true.
	SNAT *bool `json:"snat"`

	// MasqAll does the same for all connections, for containers whose default route does not
	// lead to the node.
	MasqAll bool `json:"masqAll"`

	// ConditionsV4 and ConditionsV6 restrict all mappings to some source or destination addresses, in the syntax of
	// iptables (["!", "-d", "192.0.2.0/24"]) or of nftables (["ip", "daddr", "!=", "192.0.2.0/24"]).
	ConditionsV4 []string `json:"conditionsV4"`
	ConditionsV6 []string `json:"conditionsV6"`

	// Backend can be "iptables" or "nftables". It has no effect: the plugin uses nftables, and works beside either.
	Backend string `json:"backend"`

	// MarkMasqBit and ExternalSetMarkChain configure the marks of the reference plugin for masquerading. This plugin
	// does not need marks.
	MarkMasqBit          *int    `json:"markMasqBit"`
	ExternalSetMarkChain *string `json:"externalSetMarkChain"`

	// RulesDir is a directory below /run in which the plugin records the mappings of each container, so that a node agent
	// can restore them; see package cni/rules. Default: none.
	RulesDir string `json:"rulesDir"`

	RuntimeConfig struct {
		PortMappings []PortMapping `json:"portMappings"`
	} `json:"runtimeConfig"`
}

// PortMapping is an entry of runtimeConfig.portMappings.
type PortMapping struct {
	HostPort      int    `json:"hostPort"`
	ContainerPort int    `json:"containerPort"`
	Protocol      string `json:"protocol"` // tcp, udp or sctp; default tcp
	HostIP        string `json:"hostIP"`   // a node IP; empty: all of them; 0.0.0.0 or "::": all of that family
}

// Validate reports the first value that cannot work, as a [*cni.FieldError].
func (c Config) Validate() error {
	if !slices.Contains([]string{"", "iptables", "nftables"}, c.Backend) {
		return &cni.FieldError{
			Key: "backend", Value: c.Backend, Reason: "is not supported", Fix: "omit it: the plugin always uses nftables",
		}
	}
	if c.RulesDir != "" && !path.IsAbs(c.RulesDir) {
		return &cni.FieldError{
			Key: "rulesDir", Value: c.RulesDir, Reason: "is not an absolute path",
			Fix: "use one such as /run/cnikit/rules, or omit it",
		}
	}

	for _, f := range families() {
		if _, _, err := f.parseConditions(c); err != nil {
			return err
		}
	}
	for i, m := range c.RuntimeConfig.PortMappings {
		if err := m.validate(fmt.Sprintf("runtimeConfig.portMappings[%d].", i)); err != nil {
			return err
		}
	}
	return nil
}

// validate returns the first invalid field. at is the mapping's JSON path, which prefixes the key in the error.
func (m PortMapping) validate(at string) error {
	for _, port := range []struct {
		key   string
		value int
	}{{"hostPort", m.HostPort}, {"containerPort", m.ContainerPort}} {
		if port.value < 1 || port.value > 65535 {
			return &cni.FieldError{
				Key: at + port.key, Value: port.value, Reason: "is not a port", Fix: "use a number from 1 to 65535",
			}
		}
	}

	if m.protocol() == 0 {
		return &cni.FieldError{
			Key: at + "protocol", Value: m.Protocol, Reason: "is not a supported protocol", Fix: "use tcp, udp or sctp",
		}
	}
	if _, err := m.address(); err != nil {
		return &cni.FieldError{
			Key: at + "hostIP", Value: m.HostIP, Reason: "is not an IP address",
			Fix: "use an address of the node, or omit it for all",
		}
	}
	return nil
}

// protocol returns the IP protocol number, or 0 for an unknown protocol.
func (m PortMapping) protocol() byte {
	switch strings.ToLower(m.Protocol) {
	case "", "tcp":
		return 6
	case "udp":
		return 17
	case "sctp":
		return 132
	}
	return 0
}

// A service is a port of the node.
type service struct {
	protocol byte
	port     uint16
}

func (m PortMapping) service() service { return service{m.protocol(), uint16(m.HostPort)} }

// address returns the node's address, or the zero Addr for all addresses of both
// families.
func (m PortMapping) address() (netip.Addr, error) {
	if m.HostIP == "" {
		return netip.Addr{}, nil
	}
	addr, err := netip.ParseAddr(m.HostIP)
	return addr.Unmap(), err
}

// hostAddresses returns the addresses in all, which are of one family, to which the mapping
// applies.
func (m PortMapping) hostAddresses(all addrSet) addrSet {
	addr, err := m.address()
	otherFamily := addr.IsValid() && len(all) > 0 && addr.Is4() != all[0].First.Is4()
	switch {
	case err != nil || otherFamily:
		return nil
	case !addr.IsValid() || addr.IsUnspecified():
		return all
	}
	return addrSet{{First: addr, Last: addr}}.within(all)
}

func (c Config) snat() bool { return c.SNAT == nil || *c.SNAT }

// target returns the mappings and rules for a container with this address, which has the prefix length of the
// container's subnet.
func (c Config) target(container netip.Prefix) (nat.Target, error) {
	f := familyOf(container.Addr())
	from, at, err := f.parseConditions(c)
	if err != nil {
		return nat.Target{}, err
	}

	t := nat.Target{Addr: container.Addr()}
	switch {
	case c.snat() && c.MasqAll:
		t.Masquerade = addrSet{f.all}
	case c.snat():
		t.Masquerade = addrSet{nat.RangeOf(container), f.loopback}
	}
	t.Ports = c.mappings(from, at)
	return t, nil
}

// mappings returns the mappings for packets from some sources to some addresses of the node.
// Of entries for the same port and address, the first one counts.
func (c Config) mappings(from, at addrSet) (all []nat.PortMapping) {
	type place struct {
		service
		addr netip.Addr // zero: all
	}
	taken := map[place]bool{}
	earlier := map[service]addrSet{} // the single addresses that earlier entries have claimed for each port

	for _, m := range c.RuntimeConfig.PortMappings {
		s := m.service()
		here := m.hostAddresses(at)
		addr, _ := m.address() // here is empty after an error
		if addr.IsUnspecified() {
			addr = netip.Addr{}
		}
		if len(here) == 0 || taken[place{s, addr}] || taken[place{service: s}] {
			continue
		}

		taken[place{s, addr}] = true
		if addr.IsValid() {
			earlier[s] = append(earlier[s], here...)
		} else {
			slices.SortFunc(earlier[s], func(a, b nat.Range) int { return a.First.Compare(b.First) })
			here = here.without(earlier[s])
		}

		if len(here) > 0 {
			all = append(all,
				nat.PortMapping{Protocol: s.protocol, Port: s.port, To: uint16(m.ContainerPort), From: from, At: here})
		}
	}
	return all
}
