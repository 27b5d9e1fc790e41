package conflist

// A combined plugin, such as cnikit-portmap-bridge, runs the main plugin and then portmap with one configuration, which
// saves each pod the start of a process. Its type ends like that of its main plugin, because agents of every release
// tell bridge from ptp by the suffix.

import (
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// The types of our combined plugins.
const (
	portmapBridgeType = "cnikit-portmap-bridge"
	portmapPTPType    = "cnikit-portmap-ptp"
)

// referenceAgent is the program that ships the plugins of the reference network unchanged.
const referenceAgent = "cnikit-agent"

// partsOf returns the types of the plugins that a type stands for: two for a combined plugin, and else itself.
func partsOf(kind string) []string {
	for _, main := range []string{"-bridge", "-ptp"} {
		if prefix, ok := strings.CutSuffix(kind, "-portmap"+main); ok {
			return []string{prefix + main, prefix + "-portmap"}
		}
	}
	return []string{kind}
}

// combinedType returns the type that may replace the default conflist's main plugin and portmap, or "". A program
// other than the reference agent must have it in Builtin, because it may have wrapped one of the two plugins.
func (s Settings) combinedType() string {
	kind := s.typeOf(portmapType) + "-" + s.Plugin
	optedIn := s.Program == referenceAgent || s.Builtin[kind] != nil
	if !optedIn || s.Template != nil {
		return ""
	}

	seen := s.BinDir == "" && host.HasPlugin("/", s.pluginDirs(), kind)
	if !seen && !slices.Contains(s.bundled, kind) {
		return ""
	}
	return kind
}

// combine replaces the entries of the main plugin and portmap with one, if nothing runs between them.
func (s Settings) combine(conflist []byte) []byte {
	kind, keys := s.combinedType(), KeysOf(conflist)
	if len(keys) < 2 || !slices.Equal(partsOf(kind), []string{keys[0].Type, keys[1].Type}) {
		return conflist
	}

	plugins := pluginsOf(conflist)
	main := objectOf(plugins[0]).With("type", ordered.Quote(kind)).Encode()
	return withPlugins(conflist, slices.Replace(plugins, 0, 2, withMissingKeys(main, plugins[1])))
}
