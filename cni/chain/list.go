package chain

import (
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/ordered"
)

// List is a network configuration: a name and the plugins that make one attachment to the network.
// [Parse], [Load] and [LoadNetwork] return a List. Do not change it; it is safe for concurrent use.
type List struct {
	// Name is the network's name, valid by the specification's rule.
	Name string
	// CNIVersions are the versions that both the configuration (cniVersion and cniVersions) and package cni support,
	// the highest first. A configuration without a version means 0.1.0. The list is never empty.
	CNIVersions []string
	// DisableCheck makes CHECK succeed without running plugins.
	DisableCheck bool
	// DisableGC makes GC succeed without running plugins. It is for configurations that several runtimes use;
	// see [Runner.GC].
	DisableGC bool
	// LoadOnlyInlinedPlugins prevents [Load] from adding the plugins in the folder named after the network.
	LoadOnlyInlinedPlugins bool
	// Plugins run first to last for ADD, CHECK, STATUS and GC, last to first for DEL. The list is never empty.
	Plugins []Plugin

	source  ordered.Object // the document, with the plugins that were added from other files
	dropIns []Plugin       // the plugins from other files
}

// Plugin is one entry of a [List].
type Plugin struct {
	// Type is the file name of the executable.
	Type string
	// Capabilities are the capability arguments that the plugin accepts; false means that it does not accept them.
	Capabilities map[string]bool

	config ordered.Object // the entry with its original text
}

// Version returns the highest of CNIVersions. Requests have this version unless a plugin lacks it:
// see [Runner.Negotiate].
func (l *List) Version() string { return l.CNIVersions[0] }

// PluginTypes returns the types of all executables that the network needs, in alphabetical order: its plugins,
// and their "ipam" and "delegate" plugins.
func (l *List) PluginTypes() []string {
	var types []string
	for _, p := range l.Plugins {
		types = append(types, typesIn(p.config)...)
	}
	slices.Sort(types)
	return slices.Compact(types)
}

// delegates returns the valid types of the plugin's "ipam" and "delegate" plugins.
func (p Plugin) delegates() []string {
	return slices.DeleteFunc(typesIn(p.config), func(name string) bool {
		return name == p.Type || names.Plugin(name) != ""
	})
}

func typesIn(config ordered.Object) (types []string) {
	config = config.Fold("type", "ipam", "delegate")
	if name := config.Text("type"); name != "" {
		types = append(types, name)
	}

	for _, key := range []string{"ipam", "delegate"} {
		if inner, err := ordered.Parse(config.Get(key)); err == nil {
			types = append(types, typesIn(inner)...)
		}
	}
	return types
}

// MarshalJSON returns the configuration, including the plugins that [Load] added from other files.
// Unknown keys and numbers keep their original text; parsing the result again returns the same list.
func (l *List) MarshalJSON() ([]byte, error) { return l.source.Encode(), nil }

// MarshalJSON returns the entry with its original text.
func (p Plugin) MarshalJSON() ([]byte, error) { return p.config.Encode(), nil }

// single reports whether the list was made from a single plugin.
func (l *List) single() bool {
	return l.source.Get("plugins") == nil && len(l.Plugins) > 0
}

// checkComplete returns an error if the list has no plugins to run.
func (l *List) checkComplete() error {
	if len(l.Plugins) > 0 {
		return nil
	}
	if l.LoadOnlyInlinedPlugins {
		return &cni.FieldError{
			Key: "loadOnlyInlinedPlugins", Value: true, Reason: "requires the key \"plugins\"", Fix: "list the plugins",
		}
	}
	return missing("plugins", `list the plugins: "plugins": [{"type": …}]`)
}

// extensible reports whether the list accepts plugins from other files.
func (l *List) extensible() bool { return !l.LoadOnlyInlinedPlugins && !l.single() }

// add appends plugins from other files.
func (l *List) add(plugins ...Plugin) {
	l.Plugins = append(l.Plugins, plugins...)
	l.dropIns = append(l.dropIns, plugins...)

	raw, _ := ordered.Marshal(l.Plugins) // they were decoded from JSON
	l.source = l.source.With("plugins", raw)
}

// withVersion returns the list with only this version, or the unchanged list if it does not have the version.
func (l *List) withVersion(version string) *List {
	if !slices.Contains(l.CNIVersions, version) {
		return l
	}

	c := *l
	c.CNIVersions = []string{version}
	return &c
}
