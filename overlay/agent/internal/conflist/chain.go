package conflist

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
)

// A ChainedPlugin is a plugin that the program adds to every conflist. Package agent documents the fields.
type ChainedPlugin struct {
	Type         string
	Handler      cni.Handler
	Capabilities []string
	Config       any
}

// ChainField returns the name by which the program's author knows a field of a chained plugin.
func ChainField(i int, name string) string { return fmt.Sprintf("Conflist.Chain[%d].%s", i, name) }

// Linked returns the plugins that a program's executable serves: the built-in ones, and the handlers of its chain.
func Linked(builtin cni.Builtin, chain []ChainedPlugin) cni.Builtin {
	linked := cni.Builtin{}
	maps.Copy(linked, builtin)
	for _, p := range chain {
		if p.Handler != nil {
			linked[p.Type] = p.Handler
		}
	}
	return linked
}

// chainIndex returns the index of a type in Chain, or -1.
func (s Settings) chainIndex(kind string) int {
	return slices.IndexFunc(s.Chain, func(p ChainedPlugin) bool { return p.Type == kind })
}

// chainExecutables returns the plugins that the chain needs, including the IPAM plugins that it names.
func (s Settings) chainExecutables() (types []string) {
	for _, entry := range s.chainEntries {
		types = append(types, entry.executables...)
	}
	return types
}

// parseChain returns the conflist's entry for each chained plugin, or the first mistake.
func (s Settings) parseChain() (entries []foreignPlugin, err error) {
	for i, p := range s.Chain {
		if reason, fix := s.typeFault(i); reason != "" {
			return nil, cli.Invalid(ChainField(i, "Type"), p.Type, reason, fix)
		}

		config, err := p.entry(i)
		if err != nil {
			return nil, err
		}
		entry, err := parseForeign(config, s.Path())
		if err != nil {
			return nil, fmt.Errorf("%s: runtimes would reject the plugin's entry: %w", ChainField(i, "Config"), err)
		}
		entries = append(entries, entry)
	}
	return entries, nil
}

// typeFault returns what is wrong with the type of a chained plugin, or "".
func (s Settings) typeFault(i int) (reason, fix string) {
	p := s.Chain[i]
	example := s.Program + "-quota"

	// A plugin whose name ends in -loopback may be chosen to serve the type loopback.
	isLoopback := p.Type == LoopbackType || strings.HasSuffix(p.Type, "-"+LoopbackType)
	isReserved := slices.Contains([]string{plugin.Type, "portmap", "bandwidth"}, p.Type)

	switch {
	case p.Type == "":
		return "is empty", "set it to the name of the plugin's executable, such as " + example
	case names.Identifier(p.Type) != "" || len(p.Type) > maxTypeLength:
		return "is not a plain file name",
			fmt.Sprintf("use up to %d letters, digits, '_', '.' and '-', and begin with a letter or digit", maxTypeLength)
	case s.chainIndex(p.Type) < i:
		return "repeats " + ChainField(s.chainIndex(p.Type), "Type"), "list each plugin once"
	case s.isStandard(p.Type) || isLoopback || isReserved:
		return "is the name of a standard plugin",
			"use another name, such as " + example + "; to replace a standard plugin, use Config.Plugins or a template"
	case p.Handler != nil && s.Builtin[p.Type] != nil:
		return "has a handler both here and in Config.Plugins", "remove one of them"
	}
	return "", ""
}

// maxTypeLength leaves room in a file name for the affixes of the installer's temporary files.
const maxTypeLength = 128

// entry returns the configuration of the plugin at index i of the chain.
func (p ChainedPlugin) entry(i int) (json.RawMessage, error) {
	entry := ordered.Object{{Key: "type", Value: ordered.Quote(p.Type)}}

	var capabilities ordered.Object
	for n, name := range p.Capabilities {
		if name == "" || name != strings.TrimSpace(name) {
			return nil, cli.Invalid(ChainField(i, fmt.Sprintf("Capabilities[%d]", n)), name,
				"is empty, or begins or ends with a space", `use a capability's name, such as "dns", or remove it`)
		}
		if meant := misspelledCapability(name); meant != "" {
			return nil, cli.Invalid(ChainField(i, fmt.Sprintf("Capabilities[%d]", n)), name,
				"would be ignored by runtimes", "write "+meant)
		}
		capabilities = capabilities.With(name, json.RawMessage("true"))
	}
	if len(capabilities) > 0 {
		entry = entry.With("capabilities", capabilities.Encode())
	}

	config, err := chainConfig(ChainField(i, "Config"), p.Config)
	return append(entry, config...).Encode(), err
}

// misspelledCapability returns the well-known capability from which a name differs only in case, punctuation or a
// final s, or "". Other names may be a runtime's own.
func misspelledCapability(name string) string {
	stem := func(name string) string {
		return strings.TrimSuffix(strings.NewReplacer("-", "", "_", "", ".", "").Replace(strings.ToLower(name)), "s")
	}

	for _, known := range []string{
		annotationsCapability, "portMappings", "ipRanges", "bandwidth", "infinibandGUID", "deviceID", "cgroupPath",
	} {
		if name != known && stem(name) == stem(known) {
			return known
		}
	}
	return ""
}

// chainConfig returns the keys in the Config of a chained plugin.
func chainConfig(field string, value any) (ordered.Object, error) {
	const fix = "use a struct, a map or a json.RawMessage with the plugin's keys, or nil"
	text, err := ordered.Marshal(value)
	if err != nil {
		return nil, fmt.Errorf("%s: cannot be written as JSON: %w; %s", field, err, fix)
	}
	if string(text) == "null" {
		return nil, nil
	}

	config, err := ordered.Parse(text)
	if err != nil {
		return nil, cli.Invalid(field, text, "is not a JSON object", fix)
	}
	for _, m := range config {
		if fix := reservedKeyFix(m.Key); fix != "" {
			return nil, cli.Invalid(field, m.Key, "is a key that the agent or the runtime sets", fix)
		}
	}
	return config, nil
}

// reservedKeyFix says what to do about a key that Config must not have, and returns "" for any other. Case does not
// matter, because Go's decoder ignores it.
func reservedKeyFix(key string) string {
	key = strings.ToLower(key)
	switch {
	case key == "type":
		return "remove the key; the field Type sets it"
	case key == "capabilities":
		return "remove the key, and list their names in the field Capabilities"
	case slices.Contains([]string{"name", "cniversion", "prevresult", "runtimeconfig"}, key),
		strings.HasPrefix(key, "cni.dev/"):
		return "rename or remove the key; if the plugin reads it into a struct field, tag that field omitzero"
	}
	return ""
}

// withChain adds the chained plugins to a rendered conflist. It doesn't use the template's .Chained, which a template
// may omit.
func (s Settings) withChain(conflist []byte) ([]byte, error) {
	if len(s.chainEntries) == 0 {
		return conflist, s.badChain
	}

	// The first plugin creates the interface, and the one that sends notices calls PodAdded.
	plugins, first := pluginsOf(conflist), 1
	for i, keys := range KeysOf(conflist) {
		if s.sendsNotices(keys) && s.chainIndex(keys.Type) < 0 {
			first = i + 1
		}
	}

	next := first
	for i, entry := range s.chainEntries {
		at := slices.IndexFunc(plugins, func(p json.RawMessage) bool { return KeysOf(p)[0].Type == entry.Type })
		switch {
		case at < 0:
			at = s.chainPlace(plugins, next)
			plugins = slices.Insert(plugins, at, entry.config)
		case at < first:
			return nil, s.templateError(cli.Invalid(ChainField(i, "Type"), entry.Type,
				"comes too early in the template", "move it behind the main plugin and the one that sends notices"))
		default:
			plugins[at] = withMissingKeys(plugins[at], entry.config)
		}
		next = max(next, at+1)
	}
	return withPlugins(conflist, plugins), nil
}

// chainPlace returns the index for a chained plugin that the template lacks: that of the next plugin that opens host
// ports, limits the bandwidth or comes later in the chain, or else the end.
func (s Settings) chainPlace(plugins []json.RawMessage, from int) int {
	for i := from; i < len(plugins); i++ {
		keys := KeysOf(plugins[i])[0]
		if keys.mapsPorts() || s.limitsBandwidth(plugins[i]) || s.chainIndex(keys.Type) >= 0 {
			return i
		}
	}
	return len(plugins)
}

// withMissingKeys adds the keys and capabilities of the program's entry that a template's entry lacks.
func withMissingKeys(template, program json.RawMessage) json.RawMessage {
	merged := objectOf(template)
	for _, m := range objectOf(program) {
		switch present := merged.Fold(m.Key).Get(m.Key); {
		case present == nil:
			merged = merged.With(m.Key, m.Value)
		case m.Key == "capabilities":
			merged = merged.With(m.Key, withMissingKeys(present, m.Value))
		}
	}
	return merged.Encode()
}
