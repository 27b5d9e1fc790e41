// Package conflist renders the node's conflist, and keeps it and the executables that it names in place.
//
// The network's name identifies the owner of a conflist; leases, pods and tunnel are marked with the same name. A
// running agent repairs its file, but keeps the plugins that other programs have added. The commands install and
// uninstall change the file only if it belongs to the network.
package conflist

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// The types of our plugins.
const (
	BridgeType    = "cnikit-bridge"
	PTPType       = "cnikit-ptp"
	portmapType   = "cnikit-portmap"
	bandwidthType = "cnikit-bandwidth"
	NoticesType   = "cnikit-notices" // chained, or a delegate that is built into the first two
	LoopbackType  = "loopback"
)

// IsStandard reports whether a type is that of a plugin of the reference network.
func IsStandard(kind string) bool {
	main := Keys{Type: kind}.Main()
	return slices.Contains([]string{BridgeType, PTPType, plugin.Type, portmapType, bandwidthType, NoticesType}, main)
}

// Settings describe the conflist and the executables. Call [Settings.Load] before other methods.
type Settings struct {
	Program string // the owner in the record of installed executables

	Network, Plugin, Bridge, Device string
	Dir, Name                       string // of the conflist
	DataDir                         string
	StatusFile                      string // empty: none
	RunDir                          string // for state that must not survive a reboot
	DisableGC                       bool
	Bandwidth                       bool // chain the plugin for bandwidth limits
	Masqueraded                     bool // by the agent
	RefusesBridge                   bool // the agent's report makes the bridge plugin refuse the network's pods

	Template     *install.Template // nil: the default for Plugin
	TemplateFile string            // replaces Template, if it exists
	BadTemplate  error             // why that file is invalid

	Chain []ChainedPlugin // added to the default conflist, and to that of any template

	PodAnnotations []string // The plugin that sends notices records these annotations.

	BinDir, From string      // BinDir is empty if something else installs the plugins
	Builtin      cni.Builtin // the plugins whose source is this program
	Replace      bool

	// Secondary means that there is no conflist and no loopback, and that the executables are only those of Builtin.
	Secondary bool

	// addNeedsReady is set under an agent. The conflist outlasts a reboot, after which the machine may be another Node
	// with other Pod CIDRs, and lacks the rules of an encrypting backend.
	addNeedsReady bool

	chainEntries []foreignPlugin // one for each plugin of Chain
	badChain     error           // why Chain is invalid, and has no entries

	types        []string     // the plugins that the conflist names
	keys         []Keys       // of a sample of the conflist, without Chain
	bundled      []string     // the executables that the agent installs
	replaceable  []string     // the ones among them that the operator may have installed instead
	embeddedIPAM []string     // the IPAM plugins that are built into their plugins, and have no file
	notifying    []string     // the program's own bridge and ptp, if they can send notices as ours do
	unusable     error        // why the requested template cannot tell us which plugins it needs
	ownTemplate  bool         // the template is the program's, not an operator's
	wantsPortmap bool         // no plugin of the template serves hostPort
	portsRefused func() error // runs once, because the probe delays other programs' nftables commits
}

// Load reads the template and looks for the executables. The template may be absent, because Kubernetes mounts it from
// an optional ConfigMap. An invalid one is not an error, because an agent works without it.
func (s *Settings) Load(ctx context.Context, log *slog.Logger) {
	if s.Secondary {
		s.keys = []Keys{{}}
		if s.BinDir != "" {
			s.bundled = slices.Sorted(maps.Keys(s.Builtin))
		}
		return
	}

	s.portsRefused = sync.OnceValue(func() error { return tryPorts(ctx) })

	s.chainEntries, s.badChain = s.parseChain()
	s.notifying = s.findNotifying(ctx)

	s.ownTemplate = s.Template != nil
	if s.TemplateFile != "" {
		if template, err := install.LoadTemplate(s.TemplateFile); errors.Is(err, fs.ErrNotExist) {
			log.Info("the conflist template does not exist; using the default conflist", "path", s.TemplateFile)
			s.unusable = s.templateError(err)
		} else {
			s.Template = template
			s.BadTemplate = s.templateError(err)
			s.ownTemplate = false
		}
	}

	// Start from the default conflist's plugins. A sample of the template replaces them below.
	s.types = []string{s.defaultType(), plugin.Type}
	s.keys = []Keys{{Type: s.defaultType()}}
	if s.Plugin == "bridge" {
		s.keys[0].Bridge = s.Bridge
	}
	if s.Bandwidth {
		s.types = append(s.types, s.typeOf(bandwidthType))
	}
	required := s.types

	sample, err := s.sample()
	if err != nil { // the template is to blame, not an image without the default plugins
		s.unusable = err
		required = nil
	}
	if sample.List != nil {
		s.types, s.keys = sample.PluginTypes(), KeysOf(sample.Text)
		required = slices.DeleteFunc([]string{BridgeType, plugin.Type}, func(t string) bool {
			return !slices.Contains(s.types, t)
		})
		if s.Bandwidth && slices.Contains(s.types, bandwidthType) {
			required = append(required, bandwidthType)
		}
	}

	s.types = slices.Concat(s.types, s.chainExecutables())
	s.wantsPortmap = !slices.ContainsFunc(s.keys, Keys.mapsPorts)

	if s.BinDir == "" {
		return
	}
	s.embeddedIPAM = s.builtInIPAM(ctx)
	if s.startsWithOwn() && !host.IsExecutable(s.source(plugin.Type)) {
		s.embeddedIPAM = append(s.embeddedIPAM, plugin.Type)
	}

	// These and ptp also serve the pods of an earlier or a later conflist.
	usual := append([]string{s.typeOf(BridgeType), plugin.Type, s.typeOf(portmapType)}, s.combinedTypes()...)
	candidates := slices.Concat(usual, s.types, []string{s.typeOf(PTPType)}, slices.Sorted(maps.Keys(s.Builtin)))
	for _, name := range candidates {
		wanted := slices.Contains(required, name) || host.IsExecutable(s.source(name))
		if !wanted || name == LoopbackType || s.provides(name) {
			continue
		}

		s.bundled = append(s.bundled, name)
		requiredByDefault := s.Template == nil && slices.Contains(required, name)
		ownChained := s.chainIndex(name) >= 0 && s.linked()[name] != nil // another program's file is no substitute
		if !slices.Contains(usual, name) && !requiredByDefault && !ownChained {
			s.replaceable = append(s.replaceable, name)
		}
	}
}

// HasTemplate reports whether a template replaces the default conflist, even an invalid one. It needs no Load.
func (s Settings) HasTemplate() bool {
	_, err := os.Stat(s.TemplateFile)
	return s.Template != nil || !errors.Is(err, fs.ErrNotExist)
}

func (s Settings) defaultType() string { return s.typeOf("cnikit-" + s.Plugin) }

// typeOf returns the program's own name for one of our plugins, such as mynet-ptp for cnikit-ptp, or else ours.
func (s Settings) typeOf(ours string) string {
	if own := s.Program + strings.TrimPrefix(ours, "cnikit"); s.Builtin[own] != nil {
		return own
	}
	return ours
}

// Is reports whether a type runs one of our plugins, by our name or by the program's, alone or combined.
func (s Settings) Is(kind, ours string) bool {
	parts := s.parts(kind)
	return slices.Contains(parts, ours) || slices.Contains(parts, s.typeOf(ours))
}

// IsBridgeOrPTP reports whether a type names one of our two plugins that create a pod's interface.
func (s Settings) IsBridgeOrPTP(kind string) bool {
	return s.Is(kind, BridgeType) || s.Is(kind, PTPType)
}

// startsWithOwn reports whether the first plugin is the program's own bridge or ptp.
func (s Settings) startsWithOwn() bool {
	first := s.First()
	return !first.Ours() && s.IsBridgeOrPTP(first.Type)
}

// sample renders the template for made-up Pod CIDRs, in the families that it accepts. If that fails, it returns the
// error and the present conflist, which stays in force. The file is zero without either.
func (s Settings) sample() (File, error) {
	if s.Template == nil && s.BadTemplate == nil {
		return File{}, nil
	}

	s.wantsPortmap = false // the sample shows what the template has by itself
	var faults []error
	both := []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24"), netip.MustParsePrefix("2001:db8::/64")}
	for _, podCIDRs := range [][]netip.Prefix{both[:1], both, both[1:]} {
		content, err := s.renderStandard(podCIDRs, 0)
		if err == nil {
			list, err := chain.Parse(content)
			return File{List: list, Text: content}, err
		}
		faults = append(faults, err)
	}

	present, err := Read(s.Path())
	if err != nil || present.Name != s.Network {
		present = File{}
	}
	return present, faults[1] // the dual-stack error, in which a missing family cannot hide the real mistake
}

// First returns the keys of the conflist's first plugin, which creates the pod's interface.
func (s Settings) First() Keys { return s.keys[0] }

// UsedBridge returns the name of the bridge, or "" if the conflist does not use one. An unknown plugin in an operator's
// template counts as using it, because it may delegate to a bridge plugin.
func (s Settings) UsedBridge() string {
	named := slices.ContainsFunc(s.keys, func(k Keys) bool { return k.Bridge != "" })
	if !named && (s.ownTemplate || s.First().Routes()) {
		return ""
	}
	return s.Bridge
}

// Path returns the path of the conflist.
func (s Settings) Path() string { return filepath.Join(s.Dir, s.Name) }

// RulesDir returns the directory with the plugins' records of their nftables rules.
func (s Settings) RulesDir() string { return filepath.Join(s.RunDir, "rules-"+s.Network) }

// RemoteDir returns the directory with the plugins' socket, the queued DELs and the pod records.
func RemoteDir(dataDir, network string) string { return names.AgentDir(dataDir, network) }

// Socket returns the path of the socket for plugins.
func Socket(dataDir, network string) string { return names.AgentSocket(dataDir, network) }

// RecordsDir returns the directory with a record of each pod.
func RecordsDir(dataDir, network string) string {
	return filepath.Join(RemoteDir(dataDir, network), "attachments")
}

// PinsLink returns the path of a symbolic link to the pins of eBPF programs. It stays as long as pins may exist.
func PinsLink(dataDir, network string) string {
	return filepath.Join(RemoteDir(dataDir, network), "bpf")
}

// PolicyPods returns the path of the file in which the feature policies stores the node's pods.
func PolicyPods(dataDir, network string) string {
	return filepath.Join(RemoteDir(dataDir, network), "policy-pods.json")
}

// ValidateName returns an error unless runtimes can read the conflist.
func (s Settings) ValidateName() error {
	switch {
	case !host.IsPlain(s.Name):
		return cli.Invalid("-conflist", s.Name, "is not a plain file name",
			"use a name without slashes that does not begin with a dot")
	case filepath.Ext(s.Name) != ".conflist": // runtimes read .conf and .json as single plugins
		return cli.Invalid("-conflist", s.Name, "container runtimes do not load a conflist with this name",
			"use a name that ends in .conflist")
	}
	return cli.Absolute("-conf-dir", s.Dir)
}

// Validate reports errors that would otherwise appear when the conflist is made.
func (s Settings) Validate(podCIDRs []netip.Prefix, mtu int) error {
	if s.Plugin != "bridge" && s.Plugin != "ptp" {
		return cli.Invalid("-plugin", s.Plugin, "is not known", "use bridge, ptp or auto, or set -conflist-template")
	}
	if err := cmp.Or(cli.Absolute("-data-dir", s.DataDir), s.badChain, s.validateAnnotations()); err != nil {
		return err
	}

	if podCIDRs == nil {
		podCIDRs = []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24")} // any prefix works
	}
	_, err := s.renderDefault(s.podNetwork(podCIDRs, mtu))
	var field *cni.FieldError
	if errors.As(err, &field) && flagOf(field.Key) != "" {
		return cli.Invalid(flagOf(field.Key), field.Value, field.Reason, field.Fix)
	}
	return err
}

// flagOf returns the flag for a key of the conflist, or "".
func flagOf(key string) string {
	if strings.HasPrefix(key, "ipam.ranges") {
		return "-pod-cidrs"
	}
	return map[string]string{
		"name": "-network", "bridge": "-bridge", "mtu": "-mtu", "ipam.dataDir": "-data-dir",
		"tunnelDevice": "-device", "readyFile": "-status-file",
	}[key]
}

// ValidateBridge returns an error if bridge and device have the same name.
func (s Settings) ValidateBridge() error {
	if s.Bridge != "" && s.Bridge == s.Device {
		return cli.Invalid("-bridge", s.Bridge, "is the name of the tunnel's device",
			"use another one, such as cni0, or rename the device")
	}
	return nil
}
