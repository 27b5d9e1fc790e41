package install

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/netip"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/ordered"
)

// Network describes a network of pods on one node, with addresses from the node's Pod CIDRs.
type Network struct {
	Name    string   // of the network
	Bridge  string   // name of the bridge interface; may be empty if the template does not use it
	MTU     int      // bytes; 0: the default of the plugin
	Subnets []Subnet // the node's Pod CIDRs; a pod gets one address of each family
	DataDir string   // the directory of the IPAM plugin for its leases; empty: the default of the plugin

	// ReadyFile is the file in which an agent reports whether pods can be attached, for the plugin's STATUS.
	// The path is absolute and below /run, which a reboot empties. Empty: none.
	ReadyFile string
	// TunnelDevice is an interface without which STATUS fails. Empty: none.
	TunnelDevice string
	// AddNeedsReady makes ADD check ReadyFile and TunnelDevice, too, for runtimes that do not call STATUS.
	AddNeedsReady bool

	BridgeType string // name of the plugin executable; default "cnikit-bridge"
	IPAMType   string // likewise; default "cnikit-ipam"

	NoDefaultGateway bool // pods get no default route through the bridge; for a second network
	NoHairpin        bool // pods cannot reach themselves through a service address
	ForceAddress     bool // the bridge's address may be changed to the gateway's address

	// DisableGC prevents runtimes from sending GC. It is for a conflist that two runtimes of a node share,
	// such as the kubelet's runtime and Podman: each would free the resources of the other's containers.
	// The "disableGC" key is added with any template.
	DisableGC bool

	// Chained are the configurations of further plugins, each an object with a "type". They run after the bridge plugin,
	// in this order.
	Chained []json.RawMessage
}

// RangeSets returns the subnets by family, in their order. An IPAM plugin such as host-local gives a pod one address
// of each set, from any of its subnets.
func (n Network) RangeSets() [][]Subnet {
	var sets [][]Subnet
	for _, s := range n.Subnets {
		i := slices.IndexFunc(sets, func(set []Subnet) bool { return set[0].Family() == s.Family() })
		if i < 0 {
			i = len(sets)
			sets = append(sets, nil)
		}
		sets[i] = append(sets[i], s)
	}
	return sets
}

// Subnet is a range of addresses for pods.
type Subnet struct {
	Prefix  netip.Prefix // without host bits
	Gateway netip.Addr   // the address of the bridge; zero: the IPAM plugin uses the first address
}

// FirstGateway returns Gateway, or else the IPAM plugin's default: the first address after the network address.
func (s Subnet) FirstGateway() netip.Addr {
	if s.Gateway.IsValid() {
		return s.Gateway
	}
	return s.Prefix.Addr().Next()
}

// Family returns 4 or 6.
func (s Subnet) Family() int {
	if s.Prefix.Addr().Is4() {
		return 4
	}
	return 6
}

// Conflist renders the network configuration list of a network. The output is deterministic.
//
// It has cniVersion 1.0.0 and cniVersions 1.0.0 and 1.1.0: an old runtime uses cniVersion, a newer runtime the highest
// version that it supports.
//
// An invalid value is a [*cni.FieldError] that names the key of the conflist.
//
// Conflist renders [BridgeTemplate]. For other plugins or settings, see [ParseTemplate].
func Conflist(n Network) ([]byte, error) {
	t, err := ParseTemplate(BridgeTemplate)
	if err != nil {
		return nil, err
	}
	return t.Render(n)
}

const (
	minMTU     = 68   // bytes; RFC 791
	minIPv6MTU = 1280 // bytes; RFC 8200
	maxMTU     = 65535
)

// validate returns the first value that does not work with any plugin, as a [*cni.FieldError].
func (n Network) validate(needsBridge bool) error {
	badBridge := unless(n.Bridge == "" && !needsBridge, names.NewInterface(n.Bridge))
	for _, c := range []struct {
		key, value string
		reason     string // "" for a valid value
		fix        string
	}{
		{
			"name", n.Name, names.Identifier(n.Name), "begin with a letter or digit, then use letters, digits, '_', '.' and '-'",
		},
		{"bridge", n.Bridge, badBridge, "use up to 15 letters, digits, dots, dashes and underscores, such as cni0"},
		{
			"readyFile", n.ReadyFile, unless(n.ReadyFile == "" || isVolatile(n.ReadyFile), "is not a path below /run"),
			"use a file there, such as /run/cnikit/status.json: its content must not survive a reboot",
		},
		{
			"tunnelDevice", n.TunnelDevice, unless(n.TunnelDevice == "", names.NewInterface(n.TunnelDevice)),
			"use the name of the tunnel's device, up to 15 characters",
		},
		{"type", n.BridgeType, names.Plugin(n.BridgeType), "use its name without a path"},
		{"ipam.type", n.IPAMType, names.Plugin(n.IPAMType), "use its name without a path"},
		{
			"ipam.dataDir", n.DataDir, unless(n.DataDir == "" || filepath.IsAbs(n.DataDir), "is not an absolute path"),
			"start it with a slash",
		},
	} {
		if c.reason != "" {
			return &cni.FieldError{Key: c.key, Value: c.value, Reason: c.reason, Fix: c.fix}
		}
	}

	return cmp.Or(n.validateSubnets(), n.validateMTU(), n.validateChained())
}

// unless returns reason, or "" if ok is true.
func unless(ok bool, reason string) string {
	if ok {
		return ""
	}
	return reason
}

func (n Network) validateMTU() error {
	lowest := minMTU
	for _, s := range n.Subnets {
		if s.Prefix.Addr().Is6() {
			lowest = minIPv6MTU
		}
	}

	if n.MTU != 0 && (n.MTU < lowest || n.MTU > maxMTU) {
		return &cni.FieldError{Key: "mtu", Value: n.MTU, Reason: fmt.Sprintf("is not between %d and %d", lowest, maxMTU),
			Fix: "use the underlay's MTU minus the tunnel overhead, or 0 for the plugin's default"}
	}
	return nil
}

func (n Network) validateSubnets() error {
	if len(n.Subnets) == 0 {
		return &cni.FieldError{
			Key: "ipam.ranges", Value: []string{}, Reason: "is empty", Fix: "set at least one IPv4 or IPv6 subnet",
		}
	}

	order := make([]int, len(n.Subnets)) // by address
	for i, s := range n.Subnets {
		if err := s.validate(fmt.Sprintf("ipam.ranges[%d]", i)); err != nil {
			return err
		}
		order[i] = i
	}

	// If any prefixes overlap, then so do two that are adjacent in sorted order.
	slices.SortFunc(order, func(a, b int) int {
		p, q := n.Subnets[a].Prefix, n.Subnets[b].Prefix
		return cmp.Or(p.Addr().Compare(q.Addr()), cmp.Compare(p.Bits(), q.Bits()))
	})
	for i := 1; i < len(order); i++ {
		earlier, later := min(order[i-1], order[i]), max(order[i-1], order[i])
		if a, b := n.Subnets[earlier].Prefix, n.Subnets[later].Prefix; a.Overlaps(b) {
			return &cni.FieldError{
				Key: fmt.Sprintf("ipam.ranges[%d].subnet", later), Value: b, Reason: "overlaps " + a.String(),
				Fix: "use separate subnets",
			}
		}
	}
	return nil
}

func (s Subnet) validate(key string) error {
	p := s.Prefix
	fault := func(reason, fix string) error {
		return &cni.FieldError{Key: key + ".subnet", Value: p, Reason: reason, Fix: fix}
	}

	switch {
	case !p.IsValid():
		return fault("is not a prefix", "use CIDR notation, such as 10.1.2.0/24")
	case p.Addr().Is4In6():
		return fault("is an IPv4 prefix in IPv6 form", "write it as IPv4")
	case p != p.Masked():
		return fault("has host bits set", "use "+p.Masked().String())
	case p.Addr().BitLen()-p.Bits() < 2:
		return fault("is too small for a gateway and a pod", "use at least four addresses")
	}
	return s.validateGateway(key)
}

// validateGateway accepts an unset gateway, an IPv6 link-local one, or a host address in the subnet.
func (s Subnet) validateGateway(key string) error {
	fault := func(reason string) error {
		return &cni.FieldError{Key: key + ".gateway", Value: s.Gateway, Reason: reason,
			Fix: "use a host address in the subnet, such as " + s.Prefix.Addr().Next().String()}
	}

	bothIPv6 := s.Prefix.Addr().Is6() && s.Gateway.Unmap().Is6()
	linkLocal := bothIPv6 && s.Gateway.Zone() == "" && s.Gateway.IsLinkLocalUnicast()
	switch {
	case s.Gateway == netip.Addr{}, linkLocal:
		return nil
	case !s.Prefix.Contains(s.Gateway):
		return fault("is not in the subnet " + s.Prefix.String())
	case s.Gateway == s.Prefix.Addr():
		return fault("is the network address of " + s.Prefix.String())
	case s.Gateway.Is4() && !s.Prefix.Contains(s.Gateway.Next()):
		return fault("is the broadcast address of " + s.Prefix.String())
	}
	return nil
}

func (n Network) validateChained() error {
	for i, raw := range n.Chained {
		conf, err := ordered.Parse(raw)
		if err != nil || names.Plugin(conf.Text("type")) != "" {
			return &cni.FieldError{
				Key: fmt.Sprintf("plugins[%d]", i+1), Value: string(raw), Reason: "is not the configuration of a plugin",
				Fix: `use an object with a "type" that names an executable`,
			}
		}
	}
	return nil
}

// isVolatile reports whether a path, without "..", is below /run, which is empty after a reboot.
func isVolatile(s string) bool { return path.Clean(s) == s && strings.HasPrefix(s, "/run/") }
