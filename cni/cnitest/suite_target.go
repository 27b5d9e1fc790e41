package cnitest

import (
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// Placeholder stands for a directory in a configuration: each case gets a fresh one.
const Placeholder = "{{dir}}"

// Target is the tested plugin: an executable, or a [cni.Handler] in this process.
type Target struct {
	Plugin string   // its type: the file name of the executable; default: the last type in Config
	Path   []string // CNI_PATH: the directories of the plugin and its delegates; relative ones are made absolute

	// Config is a plugin object, or a list with "plugins", in which the plugins before Plugin
	// run first. It may contain [Placeholder]. Without "cniVersion" the requests have the
	// newest version that the plugin and its delegates support.
	Config []byte

	// Optional are keys of the plugin's object in Config that are omitted if ADD fails and its
	// error names them. Several plugins have the same type, and not all support the same keys.
	Optional []string

	Profile Profile // kind of plugin; default: the kind of a well-known type, else [ProfileInterface]

	// Single declares that the network has capacity for one attachment on a node, because Config
	// names a device or a VLAN. The cases then use one attachment after the other, and those
	// that are about two at once are skipped. Before a namespace is removed, a link that ADD has
	// moved there returns to the node under its former name, as a real device would. The types
	// host-device, sriov and vlan imply it.
	Single bool

	// Dirs are the state directories of the plugin, created for the run: cases compare
	// them before and after, fill them, make them read-only and truncate their files. The
	// directory of a [Placeholder] in Config is added. With Single, a case removes the new files
	// that still name its containers at its end, because they could keep the device in use.
	Dirs []string

	Handler cni.Handler // instead of an executable; cases that need a process are skipped
	Env     []string    // further environment of the process, as "KEY=value"

	// Setup is a command for /bin/sh that prepares each node before the plugin is called. It
	// runs in the node's network namespace; [Placeholder] is the directory of the case.
	Setup string

	// Args and Capabilities come from the runtime: CNI_ARGS, and runtimeConfig for the
	// capabilities that Config declares.
	Args         cni.Args
	Capabilities map[string]any
}

// Profile is the kind of a plugin, which selects its cases.
type Profile string

// The profiles.
const (
	ProfileInterface Profile = "interface" // makes the container's interface
	ProfileChained   Profile = "chained"   // changes the interface of plugins before it
	ProfileIPAM      Profile = "ipam"      // assigns addresses, and does not change interfaces
	ProfileMeta      Profile = "meta"      // attaches by delegating to other plugins
)

// Profiles returns all profiles.
func Profiles() []Profile {
	return []Profile{ProfileInterface, ProfileChained, ProfileIPAM, ProfileMeta}
}

func knownProfile(plugin string) Profile {
	switch plugin {
	case "host-local", "static", "dhcp", "whereabouts", "cnikit-ipam":
		return ProfileIPAM
	case "loopback", "portmap", "cnikit-portmap", "tuning", "firewall", "bandwidth", "sbr", "vrf", "route-override",
		"cnikit-bandwidth", "cnikit-notices", "istio-cni", "linkerd-cni", "egress-cni":
		return ProfileChained
	case "multus", "multus-shim", "flannel":
		return ProfileMeta
	}
	return ProfileInterface
}

// withDefaults validates the target, fills in its defaults and makes its paths absolute. It also returns the parsed
// configuration.
func (t Target) withDefaults() (Target, *network, error) {
	net, err := parseNetwork(t.Config, t.Plugin)
	if err != nil {
		return t, nil, fmt.Errorf("read configuration: %w", err)
	}

	t.Plugin = net.plugin().text("type")
	if t.Profile == "" {
		t.Profile = knownProfile(t.Plugin)
	}
	t.Single = t.Single || slices.Contains([]string{"host-device", "sriov", "vlan"}, t.Plugin)
	if !slices.Contains(Profiles(), t.Profile) {
		return t, nil, fmt.Errorf("profile %q: is not one of %v", t.Profile, Profiles())
	}

	t.Path, t.Dirs = slices.Clone(t.Path), slices.Clone(t.Dirs)
	for _, dirs := range [][]string{t.Path, t.Dirs} {
		for i, dir := range dirs {
			if dirs[i], err = filepath.Abs(dir); err != nil {
				return t, nil, fmt.Errorf("directory %s: %w", dir, err)
			}
		}
	}

	if t.Handler == nil && len(t.Path) == 0 {
		return t, nil, errors.New("the target needs either Path (the directories with its executable) or Handler")
	}
	return t, net, nil
}

// ErrNoDefault means that plugins of that type need a configuration.
var ErrNoDefault = errors.New("no default configuration")

// KnownTarget returns a target for a plugin of a well-known type, with the capabilities that it
// needs and a configuration for the kit's nodes that stores state in [Placeholder]. delegate is
// the type of its IPAM plugin: host-local, or a plugin that reads the same configuration. The
// caller adds Path or Handler. The error matches [ErrNoDefault] for unknown types, and
// [errors.ErrUnsupported] for well-known types that need more than a configuration.
func KnownTarget(plugin, delegate string) (Target, error) {
	t := Target{Plugin: plugin, Profile: knownProfile(plugin), Optional: []string{"ipMasq"}}
	if why, ok := noDefaultReasons[plugin]; ok { // %.0w wraps an error without its text
		return t, fmt.Errorf("the plugin %q needs a configuration, because %s%.0w", plugin, why, errors.ErrUnsupported)
	}
	config, ok := defaults[plugin]
	if !ok {
		return t, fmt.Errorf("%w for plugins of type %q", ErrNoDefault, plugin)
	}

	t.Config = []byte(strings.NewReplacer(
		"OWN", fmt.Sprintf(defaultAddresses, plugin), "ADDRESSES", fmt.Sprintf(defaultAddresses, delegate), "TYPE", plugin,
	).Replace(config))
	if strings.Contains(config, portMappings) {
		t.Capabilities = map[string]any{"portMappings": []any{
			map[string]any{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"},
			map[string]any{"hostPort": 5353, "containerPort": 53, "protocol": "udp"},
		}}
	}
	return t, nil
}

// KnownTypes returns the types for which [KnownTarget] has a configuration, sorted.
func KnownTypes() []string { return slices.Sorted(maps.Keys(defaults)) }

const bridgeConfig = `{"type": "TYPE", "bridge": "cnitest0", "isGateway": true, "ipMasq": true, "ipam": ADDRESSES}`

const ptpConfig = `{"type": "TYPE", "ipMasq": true, "ipam": ADDRESSES}`

const portmapConfig = `{"type": "TYPE", "snat": true, ` + portMappings + `}`

const portMappings = `"capabilities": {"portMappings": true}`

// withPorts returns the configuration of a plugin that also maps host ports.
func withPorts(config string) string {
	return strings.TrimSuffix(config, "}") + ", " + portMappings + "}"
}

const bandwidthConfig = `{
  "type": "TYPE",
  "ingressRate": 8000000,
  "ingressBurst": 8000000,
  "egressRate": 8000000,
  "egressBurst": 8000000
}`

// defaultAddresses is the ipam object for IPAM plugins like host-local.
const defaultAddresses = `{
    "type": %q,
    "ranges": [[{"subnet": "10.88.0.0/24"}]],
    "routes": [{"dst": "0.0.0.0/0"}],
    "dataDir": "{{dir}}"
  }`

var defaults = map[string]string{
	"bridge":        bridgeConfig,
	"cnikit-bridge": bridgeConfig,
	"ptp":           ptpConfig,
	"cnikit-ptp":    ptpConfig,
	"macvlan":       `{"type": "TYPE", "master": "` + uplink + `", "ipam": ADDRESSES}`,
	"ipvlan":        `{"type": "TYPE", "master": "` + uplink + `", "ipam": ADDRESSES}`,
	"vlan":          `{"type": "TYPE", "master": "` + uplink + `", "vlanId": 88, "ipam": ADDRESSES}`,
	"dummy":         `{"type": "TYPE", "ipam": ADDRESSES}`,
	"tap":           `{"type": "TYPE", "ipam": ADDRESSES}`,

	"cnikit-portmap-bridge": withPorts(bridgeConfig),
	"cnikit-portmap-ptp":    withPorts(ptpConfig),

	"host-local":  `{"type": "TYPE", "ipam": OWN}`,
	"cnikit-ipam": `{"type": "TYPE", "ipam": OWN}`,
	"static": `{
  "type": "TYPE",
  "ipam": {
    "type": "TYPE",
    "addresses": [{"address": "10.88.0.5/24", "gateway": "10.88.0.1"}],
    "routes": [{"dst": "0.0.0.0/0"}]
  }
}`,

	"loopback":       `{"type": "TYPE"}`,
	"portmap":        portmapConfig,
	"cnikit-portmap": portmapConfig,
	"tuning": `{
  "type": "TYPE",
  "mtu": 1400,
  "sysctl": {"net.ipv4.conf.IFNAME.arp_filter": "1"},
  "dataDir": "{{dir}}"
}`,
	"firewall":         `{"type": "TYPE"}`,
	"bandwidth":        bandwidthConfig,
	"cnikit-bandwidth": bandwidthConfig,
	"sbr":              `{"type": "TYPE"}`,
	"route-override":   `{"type": "TYPE", "addroutes": [{"dst": "198.51.100.0/24"}]}`,
	"vrf":              `{"type": "TYPE", "vrfname": "cnitest"}`,
}

// noDefaultReasons has the well-known types without a default, with the reason.
var noDefaultReasons = map[string]string{
	"dhcp":        "it needs its daemon, a DHCP server, and a plugin that creates the interface and delegates to it",
	"host-device": "it moves a device of the node",
	"flannel":     "it needs the subnet file that the flannel daemon writes",
	"multus":      "it needs Kubernetes, or a configuration that names its delegates",
	"calico":      "it needs the Kubernetes API",
	"cilium-cni":  "it needs the cilium agent",
	"whereabouts": "it needs the Kubernetes API",
	"istio-cni":   "it needs the Kubernetes API",
	"linkerd-cni": "it needs the Kubernetes API",
	"aws-cni":     "it needs the agent of its node",
	"ovs":         "it needs Open vSwitch",
	"sriov":       "it moves a device of the node",
	"bond":        "it bonds interfaces that other plugins have created in the container",
}
