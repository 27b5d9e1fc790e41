package conflist

// A combined plugin, such as cnikit-portmap-bridge, runs the main plugin and then portmap with one configuration, which
// saves each pod the start of a process. Its type ends like that of its main plugin, because agents of every release
// tell bridge from ptp by the suffix.

import (
	"encoding/json"
	"slices"

	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// referenceAgent is the program that ships the plugins of the reference network unchanged.
const referenceAgent = "cnikit-agent"

// partsOf returns the main plugin and the portmap that a program's combined type stands for. Any other type stands for
// itself.
func partsOf(program, kind string) []string {
	for _, main := range []string{"-bridge", "-ptp"} {
		if kind == program+"-portmap"+main {
			return []string{program + main, program + "-portmap"}
		}
	}
	return []string{kind}
}

// parts is partsOf for the combined types with our name or the program's.
func (s Settings) parts(kind string) []string {
	if parts := partsOf("cnikit", kind); len(parts) > 1 {
		return parts
	}
	return partsOf(s.Program, kind)
}

// mainType returns the main plugin of a combined type, and any other type unchanged.
func (s Settings) mainType(kind string) string { return s.parts(kind)[0] }

// combinedTypes returns the combined types that the default conflist may name. A program must have them in Builtin,
// because it may have wrapped one of their parts, which another program's combination would bypass.
func (s Settings) combinedTypes() []string {
	portmap := s.typeOf(portmapType)
	types := []string{portmap + "-bridge", portmap + "-ptp"}
	if s.Program == referenceAgent && len(s.Builtin) == 0 {
		return types
	}
	return slices.DeleteFunc(types, func(kind string) bool { return s.Builtin[kind] == nil })
}

// withCombined returns the default conflist with one entry for the main plugin and portmap, if the runtime will find
// that plugin. A template keeps the entries that its author wrote.
func (s Settings) withCombined(conflist []byte) []byte {
	plugins, kind := s.combine(pluginsOf(conflist))
	if s.Template != nil || !slices.Contains(s.combinedTypes(), kind) || s.portmapStaysApart(conflist) {
		return conflist
	}

	seen := s.BinDir == "" && host.HasPlugin("/", s.pluginDirs(), kind)
	if !seen && !slices.Contains(s.bundled, kind) {
		return conflist
	}
	return withPlugins(conflist, plugins)
}

// portmapStaysApart reports whether another program has added a plugin that runs before portmap, or that maps ports
// itself. An agent without the combined types would remove the latter after a rollback, as a predecessor of portmap.
func (s Settings) portmapStaysApart(wanted []byte) bool {
	present := s.Own()
	_, appended := s.splitPlugins(wanted, present)
	if len(appended) == 0 {
		return false
	}

	keys := KeysOf(present)
	first := slices.IndexFunc(keys, func(k Keys) bool { return k.Type == appended[0].Type })
	return slices.ContainsFunc(keys[max(first, 0):], Keys.mapsPorts)
}

// combine replaces the first two plugins with one if they are the parts of a combined type, which it also returns.
// Otherwise it returns the same plugins and "".
func (s Settings) combine(plugins []json.RawMessage) (_ []json.RawMessage, kind string) {
	if len(plugins) < 2 {
		return plugins, ""
	}

	main, portmap := objectOf(plugins[0]), objectOf(plugins[1])
	parts := []string{main.Text("type"), portmap.Text("type")}
	for _, kind := range []string{parts[1] + "-bridge", parts[1] + "-ptp"} {
		if slices.Equal(s.parts(kind), parts) {
			entry := withMissingKeys(main.With("type", ordered.Quote(kind)).Encode(), plugins[1])
			return append([]json.RawMessage{entry}, plugins[2:]...), kind
		}
	}
	return plugins, ""
}
