package bridge

import (
	"cmp"
	"encoding/json"
	"maps"
	"net"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/ordered"
)

const defaultBridge = "cni0"

// Config is the configuration of a network. Standard keys that the plugin does not
// need, and unknown keys, are ignored.
type Config struct {
	// Bridge is the name of the bridge, which is created when it is missing. Default
	// "cni0".
	Bridge string `json:"bridge"`

	// Segment says that Bridge belongs to a layer 2 segment of package overlay/agent/segments. The plugin then only adds
	// a port, and refuses the keys that would change the bridge or the node. Bridge has no default, and only ADD needs it.
	Segment bool `json:"segment"`

	// IsGateway gives the bridge the gateway addresses and lets the node forward. An
	// IPAM plugin that names no gateway gets the first address of the subnet. Without an
	// IPAM plugin it has no effect, as in the reference plugin.
	IsGateway bool `json:"isGateway"`

	// IsDefaultGateway implies IsGateway and adds default routes through the bridge,
	// for the families in which the IPAM plugin gave none.
	IsDefaultGateway bool `json:"isDefaultGateway"`

	// ForceAddress lets the plugin remove addresses from the bridge that conflict with a
	// gateway that it has to add. Without it they are an error. It also removes the IPv4
	// subnets that the bridge had before its gateways. ADD logs each address.
	//
	// The kernel removes the routes that depend on such an address with it: those through a
	// gateway of its subnet, and those with it as source. An ADD that fails later puts the
	// address back, but neither these routes nor the address's label, lifetime or peer. Use
	// it for bridges whose addresses nothing else relies on.
	//
	// The gateways of the other ranges of a range set always stay.
	ForceAddress bool `json:"forceAddress"`

	// MTU of the container's link in bytes, 68 to 65535, with IPv6 at least 1280.
	// Default: the MTU of the bridge. It cannot exceed the MTU of an uplink of the
	// bridge, or an MTU that another program has set for its bridge.
	MTU int `json:"mtu"`

	// Link is the kind of the container's link: "veth", the default, or "netkit", which needs
	// Linux 6.7; see [netif.Veth]. A change applies to new containers.
	Link string `json:"link"`

	// HairpinMode lets a container reach itself through a service address.
	HairpinMode bool `json:"hairpinMode"`

	// IPMasq masquerades the packets that leave the containers' subnets, using nftables.
	// IPMasqBackend, "iptables" or "nftables", is accepted and ignored.
	IPMasq        bool   `json:"ipMasq"`
	IPMasqBackend string `json:"ipMasqBackend"`

	// PromiscMode puts the bridge in promiscuous mode. It cannot be combined with HairpinMode.
	PromiscMode bool `json:"promiscMode"`

	// VLAN, 1 to 4094, confines the containers to a VLAN of the bridge; they send and receive
	// untagged frames. With IsGateway the gateway addresses are on an interface in that
	// VLAN, named BRIDGE.VLAN. 0: none.
	VLAN int `json:"vlan"`

	// VLANTrunk are further VLANs, whose frames the containers see with their tags: objects
	// with "id", or with "minID" and "maxID". Without VLAN, untagged frames belong to VLAN 1.
	VLANTrunk []json.RawMessage `json:"vlanTrunk"`

	// PreserveDefaultVLAN leaves the containers in the default VLAN of the bridge, too.
	PreserveDefaultVLAN bool `json:"preserveDefaultVlan"`

	// PortIsolation blocks bridged traffic between the containers that have this option.
	PortIsolation bool `json:"portIsolation"`

	// MACSpoofCheck drops a container's frames unless their source is the MAC address that
	// this plugin gave it. A later plugin must not change the address; request it from this one.
	MACSpoofCheck bool `json:"macspoofchk"`

	// EnableDAD makes an ADD look for other hosts with the container's IPv6 addresses, which
	// takes a second or two.
	EnableDAD bool `json:"enabledad"`

	// DisableContainerInterface leaves the container's interface down. It excludes
	// IPAM.
	DisableContainerInterface bool `json:"disableContainerInterface"`

	// IPAM names the plugin that assigns addresses. Without the key, or with an empty
	// object, the link has no addresses; an object that lacks only the type is refused.
	IPAM IPAM `json:"ipam"`

	// RulesDir is a directory below /run in which the plugin records the rules of ipMasq and macspoofchk, so that a node
	// agent can restore them; see package cni/rules. Default: none.
	RulesDir string `json:"rulesDir"`

	// Notify is the type of a chained plugin that gets the ADD before the link passes packets, and
	// the DEL after the link is gone, such as the notices of package cni/remote. It gets this
	// configuration and the other commands, too; its result is ignored. With an IPAM plugin that needs
	// the link, it gets one ADD without addresses and a second one with them. Default: none.
	//
	// The type cnikit-notices gets the ADD while the container's addresses and routes are still being set, because it
	// mostly waits for the node agent. Any other type finds them in place.
	Notify string `json:"notify"`

	// DNS replaces the DNS settings of the IPAM plugin in the result.
	DNS cni.DNS `json:"dns"`

	// ReadyFile is the file in which the node agent reports whether the node is ready: a
	// JSON object with "ready" (a boolean) and, while that is false, "reason" (a text);
	// other keys are ignored. The path is absolute and under /run, which a reboot empties.
	// The agent replaces the whole file (rename) and leaves it when it exits; a missing file
	// is not an error. Only STATUS reads it. With this key, ADD also protects the container from its
	// neighbors if the agent guards the network; see package cni/repair. Default: none.
	ReadyFile string `json:"readyFile"`

	// TunnelDevice is the interface of the node through which containers reach other nodes.
	// Only STATUS checks it: it must exist and be up. Default: none.
	TunnelDevice string `json:"tunnelDevice"`

	// AddNeedsReady makes ADD check ReadyFile and TunnelDevice, too, and fail with code 11. It is for networks that
	// must not have containers before their agent has run, with runtimes that do not call STATUS. Default: false.
	//
	// The first container on the node waits up to five seconds for a starting agent. If the file names an abstract Unix
	// datagram socket in "confirmSocket", the agent must also have bound that, because the file may be left from before a
	// reset of the node.
	//
	// With "tryAdd": true in the file, ADD goes ahead although the node is not ready.
	//
	// ADD and STATUS also fail if the configuration is outdated. That is so if the file names this network in
	// "noBridgeFor", because the node's pods then use ptp, or in "podCIDRsFor" while the configuration has a subnet
	// outside its "podCIDRs" and "subnets". Without "subnets", a configuration that has all "podCIDRs" passes too.
	// One that only lacks a new Pod CIDR keeps working, and its pods get no IP from that CIDR.
	AddNeedsReady bool `json:"addNeedsReady"`

	requested
}

// Validate reports the first value that the plugin refuses, as a [*cni.FieldError].
func (c Config) Validate() error {
	if err := netif.CheckName(c.bridge()); err != nil {
		return &cni.FieldError{Key: "bridge", Value: c.Bridge, Reason: err.Error(),
			Fix: "use up to 15 letters, digits, dots, dashes and underscores, such as " + defaultBridge}
	}

	if err := c.validateSegment(); err != nil {
		return err
	}

	return cmp.Or(pair.CheckMTU(c.MTU, "omit it to use the MTU of the bridge"), c.shared().ValidateReady(),
		c.IPAM.validate(), pair.CheckBackend(c.IPMasqBackend), pair.CheckRulesDir(c.RulesDir), pair.CheckLink(c.Link),
		c.validateVLANs(), c.validateModes())
}

// validateModes refuses pairs of keys that exclude each other, as the reference plugin does.
func (c Config) validateModes() error {
	switch {
	case c.PromiscMode && c.HairpinMode:
		return &cni.FieldError{
			Key: "promiscMode", Value: true, Reason: "conflicts with hairpinMode: containers would get frames twice",
			Fix: "set one of them to false",
		}
	case c.DisableContainerInterface && c.IPAM.Type != "":
		return &cni.FieldError{
			Key: "disableContainerInterface", Value: true,
			Reason: `conflicts with "ipam": a disabled interface cannot have IPs`, Fix: "remove one of them",
		}
	}
	return nil
}

// shared returns the configuration that other plugins have, too.
func (c Config) shared() pair.Config {
	if c.Segment {
		return c.sharedOnSegment()
	}
	return pair.Config{
		Mark: pair.Bridge, IPAM: c.IPAM.Type, Notify: c.Notify, DNS: c.DNS, MTU: c.MTU,
		Masquerade: c.IPMasq && c.IPAM.Type != "", CheckSource: c.MACSpoofCheck, Probe: c.EnableDAD,
		Gateway: c.gateway(), DefaultRoute: c.IsDefaultGateway, Link: c.Link, Bridge: c.bridge(),
		VLAN: c.VLAN, RulesDir: c.RulesDir, ReadyFile: c.ReadyFile, TunnelDevice: c.TunnelDevice,
		AddNeedsReady: c.AddNeedsReady,
	}
}

func (c Config) bridge() string { return cmp.Or(c.Bridge, defaultBridge) }

func (c Config) gateway() bool { return c.IsGateway || c.IsDefaultGateway }

// IPAM is the "ipam" key: the plugin to delegate to, which reads the rest of the object.
// The zero value, which an empty object gives too, stands for no IPAM plugin.
type IPAM struct {
	cni.IPAM
	untyped bool // the object has values, but does not name the plugin
}

// UnmarshalJSON records whether the object has values besides the type. Empty values do
// not count, because programs that generate configurations write them.
func (i *IPAM) UnmarshalJSON(data []byte) error {
	*i = IPAM{}
	if err := json.Unmarshal(data, &i.IPAM); err != nil {
		return err
	}

	members, _ := ordered.Parse(data) // an object or null
	keys := members.Map()
	maps.DeleteFunc(keys, func(_ string, value json.RawMessage) bool {
		return slices.Contains([]string{`""`, "null", "[]", "{}"}, string(value))
	})
	i.untyped = i.Type == "" && len(keys) > 0
	return nil
}

// needsLink reports whether the plugin may send packets through the container's
// interface, as dhcp does. The listed plugins read their addresses from configuration
// and files.
func (i IPAM) needsLink() bool {
	return i.Type != "" && !slices.Contains([]string{"cnikit-ipam", "host-local", "static"}, i.Type)
}

// validate refuses an object with values but without a type. The reference plugin
// creates a link without addresses then, although a subnet in the object asks for one.
func (i IPAM) validate() error {
	if !i.untyped {
		return nil
	}
	return &cni.FieldError{Key: "ipam.type", Value: i.Type, Reason: "is missing",
		Fix: `set it to an IPAM plugin such as cnikit-ipam, or omit "ipam" for a link without IPs`}
}

const argsMAC = "MAC" // key of CNI_ARGS

// requested holds the values that a runtime requests for one container, besides CNI_ARGS.
type requested struct {
	Args struct {
		CNI struct {
			MAC string `json:"mac"`
		} `json:"cni"`
	} `json:"args"`
	RuntimeConfig struct {
		MAC string `json:"mac"`
	} `json:"runtimeConfig"`
}

// requestedMAC returns the MAC address that the container's interface must have; zero
// for a random address. If several sources name an address, the order of the reference
// plugin decides.
func requestedMAC(r *cni.Request[Config]) ([6]byte, error) {
	fromArgs, _ := r.Args.Get(argsMAC)
	for _, source := range []struct{ key, value string }{
		{"runtimeConfig.mac", r.Config.RuntimeConfig.MAC},
		{"args.cni.mac", r.Config.Args.CNI.MAC},
		{argsMAC, fromArgs},
	} {
		if source.value == "" {
			continue
		}

		mac, err := net.ParseMAC(source.value)
		if reason := macFault(mac, err); reason != "" {
			bad := &cni.FieldError{Key: source.key, Value: source.value, Reason: reason,
				Fix: "use one such as 02:00:00:00:00:05, or omit it for a random one"}
			if source.key == argsMAC {
				return [6]byte{}, cni.Errorf(cni.CodeInvalidEnvironment, "CNI_ARGS: %w", bad)
			}
			return [6]byte{}, bad
		}
		return [6]byte(mac), nil
	}
	return [6]byte{}, nil
}

// macFault returns why an interface cannot have the result of net.ParseMAC, or "" if it can.
func macFault(mac net.HardwareAddr, err error) string {
	switch {
	case err != nil || len(mac) != 6:
		return "is not the MAC address of an Ethernet interface"
	case mac[0]&1 != 0:
		return "is a multicast address, which an interface cannot have"
	case mac.String() == "00:00:00:00:00:00":
		return "is zero, which an interface cannot have"
	}
	return ""
}
