package conflist

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// podNetwork returns the values from which a node's conflist is rendered.
func (s Settings) podNetwork(podCIDRs []netip.Prefix, mtu int) install.Network {
	network := install.Network{
		Name: s.Network, Bridge: s.Bridge, MTU: mtu, DataDir: s.DataDir, ReadyFile: s.StatusFile,
		TunnelDevice: s.Device, AddNeedsReady: s.addNeedsReady, DisableGC: s.DisableGC, BridgeType: s.typeOf(BridgeType),
	}
	for _, cidr := range podCIDRs {
		network.Subnets = append(network.Subnets, install.Subnet{Prefix: cidr})
	}
	return network
}

// Render returns the conflist of a node.
func (s Settings) Render(podCIDRs []netip.Prefix, mtu int) ([]byte, error) {
	content, err := s.renderStandard(podCIDRs, mtu)
	if err != nil {
		return nil, err
	}
	return s.withChain(content)
}

// renderStandard returns the conflist without Chain, which thus cannot displace a standard plugin.
func (s Settings) renderStandard(podCIDRs []netip.Prefix, mtu int) ([]byte, error) {
	content, err := s.render(s.podNetwork(podCIDRs, mtu))
	if err != nil {
		return nil, err
	}
	return s.withBandwidth(content)
}

// render returns the conflist from the template, or else the default one. Both get portmap if that is usable.
func (s Settings) render(network install.Network) ([]byte, error) {
	if s.BadTemplate != nil {
		return nil, s.BadTemplate
	}

	if s.wantsPortmap && s.noPortmap() == nil {
		network.Chained = []json.RawMessage{chained(s.typeOf(portmapType), "portMappings")}
	}

	if s.Template != nil {
		content, err := s.Template.Render(network)
		if err == nil && s.Masqueraded {
			content, err = withoutMasquerade(content)
		}
		return content, s.templateError(err)
	}

	content, err := s.renderDefault(network)
	if err != nil {
		return nil, fmt.Errorf("conflist: %w", err)
	}
	return content, nil
}

// mapsPorts reports whether a plugin serves hostPort.
func (k Keys) mapsPorts() bool {
	return k.Capabilities["portMappings"] || strings.HasSuffix(k.Type, "portmap")
}

// portsNote says that a template has no plugin for hostPort. That may be intended, but runtimes do not report it.
func (s Settings) portsNote(own []byte, foreign []foreignPlugin) reconcile.Findings {
	mapped := slices.ContainsFunc(KeysOf(own), Keys.mapsPorts) || slices.ContainsFunc(foreign, foreignPlugin.mapsPorts)
	if s.Template == nil || own == nil || mapped {
		return nil
	}

	return reconcile.Findings{{
		Level: reconcile.Note, Code: codes.HostPortsIgnored, Subject: "hostPort",
		Message: "hostPort is ignored, because no plugin in the conflist has the portMappings capability",
		Fix: "if pods need it, install " + s.typeOf(portmapType) + " and end the template's plugins with " +
			"{{range .Chained}}, {{json .}}{{end}}",
	}}
}

// chained returns the configuration of a plugin with one capability.
func chained(plugin, capability string) json.RawMessage {
	return fmt.Appendf(nil, `{"type":%s,"capabilities":{%q:true}}`, ordered.Quote(plugin), capability)
}

func (s Settings) renderDefault(network install.Network) ([]byte, error) {
	if s.Plugin == "bridge" {
		return install.Conflist(network)
	}

	template, err := install.ParseTemplate(strings.Replace(install.PTPTemplate, PTPType, s.typeOf(PTPType), 1))
	if err != nil {
		return nil, err
	}
	return template.Render(network)
}

// templateError adds the -conflist-template flag to an error, if the flag is set.
func (s Settings) templateError(err error) error {
	if err == nil || s.TemplateFile == "" {
		return err
	}
	return fmt.Errorf("-conflist-template=%q: %w", s.TemplateFile, err)
}

// withoutMasquerade switches ipMasq off in all plugins. The agent masquerades pods, and a
// plugin would do it between pods of different nodes, too.
func withoutMasquerade(conflist []byte) ([]byte, error) {
	return editPlugins(conflist, func(plugin map[string]json.RawMessage) (changed bool) {
		for key, value := range plugin {
			if strings.EqualFold(key, "ipMasq") && string(value) == "true" {
				plugin[key], changed = json.RawMessage("false"), true
			}
		}
		return changed
	})
}

// withAgentKeys adds the keys that our plugins get only under an agent.
func (s Settings) withAgentKeys(conflist []byte) ([]byte, error) {
	dir, _ := json.Marshal(s.RulesDir()) // cannot fail for a string
	statusFile, _ := json.Marshal(s.StatusFile)

	return editPlugins(conflist, func(plugin map[string]json.RawMessage) (changed bool) {
		var keys Keys
		text, _ := json.Marshal(plugin) // was decoded before
		_ = json.Unmarshal(text, &keys) // a key with another JSON type belongs to another plugin

		ours := s.IsBridgeOrPTP(keys.Type)
		if s.Is(keys.Type, portmapType) || (ours && keys.writesRules()) {
			plugin["rulesDir"], changed = dir, true
		}
		if ours && bytes.Equal(plugin["readyFile"], statusFile) && plugin["addNeedsReady"] == nil {
			plugin["addNeedsReady"], changed = json.RawMessage("true"), true // a stored template may lack the key
		}
		return changed
	})
}

// editPlugins calls edit for each plugin.
func editPlugins(conflist []byte, edit func(plugin map[string]json.RawMessage) (changed bool)) ([]byte, error) {
	return editList(conflist, func(plugins []map[string]json.RawMessage) ([]map[string]json.RawMessage, bool) {
		changed := false
		for _, plugin := range plugins {
			changed = edit(plugin) || changed
		}
		return plugins, changed
	})
}

// editList replaces the plugins of a conflist. It keeps the text of a conflist that edit does not change.
func editList[P any](conflist []byte, edit func([]P) (_ []P, changed bool)) ([]byte, error) {
	var list map[string]json.RawMessage
	var plugins []P
	if err := json.Unmarshal(conflist, &list); err != nil {
		return nil, err
	}
	if err := json.Unmarshal(list["plugins"], &plugins); err != nil {
		return nil, err
	}

	plugins, changed := edit(plugins)
	if !changed {
		return conflist, nil
	}

	list["plugins"], _ = json.Marshal(plugins) // was decoded before
	return json.MarshalIndent(list, "", "  ")
}

// Services are the services of the agent that the conflist names.
type Services struct{ IPAM, Notices, Gate bool }

// Gated reports whether the gate decides which pods wait for the agent. With Notices, all of them wait.
func (s Services) Gated() bool { return s.Gate && !s.Notices }

// withServices adds the keys that connect a conflist's plugins to the agent.
func (s Settings) withServices(conflist []byte, serve Services) ([]byte, error) {
	var list map[string]any
	decoder := json.NewDecoder(bytes.NewReader(conflist))
	decoder.UseNumber()
	if err := decoder.Decode(&list); err != nil {
		return nil, err
	}

	members, _ := list["plugins"].([]any)
	if (serve.Notices || serve.Gate) && s.chainsNotices() {
		members = slices.Insert(members, 1, any(map[string]any{"type": s.typeOf(NoticesType)})) // before host ports open
		list["plugins"] = members
	}

	if serve.IPAM && !s.connect(members, useIPAM) {
		return nil, fmt.Errorf("-serve=ipam: the conflist does not use %s; "+
			"set ipam.type to it in the template, or remove ipam from -serve", plugin.Type)
	}
	if serve.Notices && !s.connect(members, s.useNotices) {
		return nil,
			errors.New("-serve=notices: no plugin in the conflist reports pods to the agent; " +
				`add {"type": "` + NoticesType + `"} after the first plugin of the template, or remove notices from -serve`)
	}
	useGate := func(config map[string]any) bool { return s.useGate(config, serve) }
	gated := serve.Gated() && s.connect(members, useGate)

	if !gated && !serve.IPAM && !serve.Notices {
		return conflist, nil
	}
	return json.MarshalIndent(list, "", "  ")
}

// useGate enables the gate in a plugin that sends notices, and reports whether it did. It uses only keys that released
// plugins accept: after a rollback, a runtime deletes a pod with the conflist of its ADD.
func (s Settings) useGate(config map[string]any, serve Services) bool {
	if !s.useNotices(config) {
		return false
	}

	settings := objectAt(config, "agent")
	settings["gate"] = true
	if !serve.IPAM {
		settings["skipMTU"] = true
	}
	return true
}

// objectAt returns an object in the configuration of a plugin, and adds it unless the template has one.
func objectAt(config map[string]any, key string) map[string]any {
	object, ok := config[key].(map[string]any)
	if !ok {
		object = map[string]any{}
		config[key] = object
	}
	return object
}

// connect adds the socket to each plugin that use has changed, and reports whether there was one.
func (s Settings) connect(members []any, use func(config map[string]any) bool) (found bool) {
	for _, member := range members {
		if config, _ := member.(map[string]any); use(config) {
			objectAt(config, "agent")["socket"] = Socket(s.DataDir, s.Network)
			found = true
		}
	}
	return found
}

// useIPAM makes a plugin with cnikit-ipam get its IPs from the agent, and reports whether it did.
func useIPAM(config map[string]any) bool {
	ipam, _ := config["ipam"].(map[string]any)
	if ipam["type"] != plugin.Type {
		return false
	}
	ipam["remote"] = true
	return true
}

// useNotices enables notices in a plugin that can send them, and reports whether it did.
func (s Settings) useNotices(config map[string]any) bool {
	plugin, _ := config["type"].(string)
	if !s.sendsNotices(Keys{Type: plugin, Notify: config["notify"]}) {
		return false
	}
	config["notify"] = NoticesType
	s.askForAnnotations(config)
	return true
}

// askForAnnotations makes the runtime pass a pod's annotations to a plugin that sends notices. The plugin also gets the
// keys to keep, because behind a gate it writes the record itself.
func (s Settings) askForAnnotations(config map[string]any) {
	if len(s.PodAnnotations) > 0 {
		objectAt(config, "capabilities")[annotationsCapability] = true
		objectAt(config, "agent")["annotations"] = s.PodAnnotations
	}
}

// annotationsCapability is the key of runtimeConfig with a pod's annotations.
const annotationsCapability = "io.kubernetes.cri.pod-annotations"

// validateAnnotations refuses a key that no pod can have, such as a prefix or a pattern.
func (s Settings) validateAnnotations() error {
	valid := regexp.MustCompile(`^([A-Za-z0-9.-]+/)?[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?$`)
	for i, key := range s.PodAnnotations {
		if !valid.MatchString(key) {
			return cli.Invalid(fmt.Sprintf("Config.PodAnnotations[%d]", i), key, "is not the key of an annotation",
				"write one whole key, such as example.com/quota")
		}
	}
	return nil
}

// sendsNotices accepts a plugin of any type, if the template says that it sends notices. A type's suffix is not
// enough, because another project's plugin may report to its own agent.
func (s Settings) sendsNotices(k Keys) bool {
	if k.Notify != nil {
		return k.Notify == NoticesType
	}

	chained := k.Type == NoticesType || k.Type == s.Program+"-notices"
	return chained || k.Ours() || slices.Contains(s.notifying, s.mainType(k.Type))
}

// SendsNotices reports whether a plugin of the conflist can report its pods to the agent.
func (s Settings) SendsNotices() bool {
	return s.chainsNotices() || slices.ContainsFunc(s.keys, s.sendsNotices)
}

// chainsNotices reports whether the conflist needs the program's own plugin for notices.
func (s Settings) chainsNotices() bool {
	return s.typeOf(NoticesType) != NoticesType && !slices.ContainsFunc(s.keys, s.sendsNotices)
}

// ErrPluginsUnseen is not worth a warning: the node may be healthy, and its pods may not use host ports.
var ErrPluginsUnseen = errors.New(
	"the agent cannot see the runtime's plugins; set -bin-dir, or a -conflist-template with " + portmapType)

// noPortmap returns the reason why the agent cannot chain the portmap plugin, or nil. A plugin that the runtime
// does not find would fail every pod, and without nf_tables its STATUS would take the whole node out of service.
func (s Settings) noPortmap() error {
	dirs := []string{s.From}
	if s.BinDir == "" {
		dirs = s.pluginDirs()
		if !host.HasPlugin("/", dirs, s.defaultType()) {
			return ErrPluginsUnseen
		}
	}

	if name := s.typeOf(portmapType); !slices.Contains(s.bundled, name) && !host.HasPlugin("/", dirs, name) {
		return reconcile.Finding{
			Code: codes.HostPortsIgnored, Message: text.Cell(dirs) + " lacks " + name,
			Fix: "install the plugin in that directory",
		}
	}
	return s.portsRefused()
}

// tryPorts returns the reason why the kernel rejects portmap's nftables table, or nil.
func tryPorts(ctx context.Context) error {
	_, err := portmap.Plugin().Handler().Handle(ctx, cni.Invocation{
		Command: cni.CommandStatus, Config: []byte(`{"cniVersion": "1.1.0", "name": "ports", "type": "` + portmapType + `"}`),
	})
	if errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	return nil
}

// IgnoredPorts returns an error if the default conflist is in use, and lacks the portmap plugin.
func (s Settings) IgnoredPorts() error {
	if s.Template != nil || s.BadTemplate != nil {
		return nil
	}
	if err := s.noPortmap(); err != nil {
		return fmt.Errorf("hostPort is ignored: %w", err)
	}
	return nil
}

// PortFindings returns the result of [Settings.IgnoredPorts] as findings.
func PortFindings(err error) reconcile.Findings {
	return text.Findings(codes.HostPortsIgnored, "hostPort", err)
}

// withBandwidth appends the bandwidth plugin if the settings ask for it, unless another plugin in the conflist
// already applies the limits: the two would compete for the root qdisc.
func (s Settings) withBandwidth(conflist []byte) ([]byte, error) {
	if !s.Bandwidth || s.ignoredLimits() != nil {
		return conflist, nil
	}
	return editList(conflist, func(plugins []json.RawMessage) ([]json.RawMessage, bool) {
		ours := chained(s.typeOf(bandwidthType), "bandwidth")
		return append(plugins, ours), !slices.ContainsFunc(plugins, s.limitsBandwidth)
	})
}

func (s Settings) limitsBandwidth(plugin json.RawMessage) bool {
	var keys struct {
		Type         string
		Capabilities struct{ Bandwidth bool }
	}
	_ = json.Unmarshal(plugin, &keys) // a key with another JSON type belongs to another plugin
	return keys.Capabilities.Bandwidth || s.Is(keys.Type, bandwidthType) || keys.Type == "bandwidth"
}

// ignoredLimits returns a warning if something else installs the plugins and has omitted the bandwidth plugin, so that
// chaining it would fail every pod. An agent that does not see the runtime's plugins trusts the flag.
func (s Settings) ignoredLimits() reconcile.Findings {
	if !s.Bandwidth || s.BinDir != "" {
		return nil
	}

	dirs := s.pluginDirs()
	name := s.typeOf(bandwidthType)
	if !host.HasPlugin("/", dirs, s.defaultType()) || host.HasPlugin("/", dirs, name) {
		return nil
	}

	return reconcile.Findings{{
		Code: codes.BandwidthIgnored, Subject: name,
		Message: fmt.Sprintf("the bandwidth annotations of pods are ignored: %s lacks %s", text.Cell(dirs), name),
		Fix:     "install the plugin in that directory",
	}}
}
