package conflist

// The conflist is shared. The installers of service meshes append their plugin to it, and runtimes with libcni 1.3 add
// the drop-ins in the directory that is named after the network.

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/confdir"
	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/internal/textfile"
	"github.com/cnikit/cnikit/reconcile"
)

// templateKey lists the other projects' plugins that our template has chained, so that one which leaves the template is
// not taken for an installer's. It is a key of the conflist, because the two must change together.
const templateKey = "templatePlugins"

// A foreignPlugin is a plugin that another program has added to our network.
type foreignPlugin struct {
	Keys
	config      json.RawMessage
	executables []string
	file        string // the conflist or a drop-in
}

// parseForeign returns an error for a plugin that would make runtimes reject the whole network.
func parseForeign(config []byte, file string) (foreignPlugin, error) {
	if _, err := ordered.Parse(config); err != nil {
		return foreignPlugin{}, err
	}

	list, err := chain.Parse(fmt.Appendf(nil, `{"cniVersion": "1.0.0", "name": "any", "plugins": [%s]}`, config))
	if err != nil {
		return foreignPlugin{}, err
	}
	keys := Keys{Type: list.Plugins[0].Type, Capabilities: list.Plugins[0].Capabilities}
	return foreignPlugin{Keys: keys, config: config, executables: list.PluginTypes(), file: file}, nil
}

// isStandard reports whether a type names one of the plugins that the agent itself puts into a conflist.
func (s Settings) isStandard(kind string) bool {
	kind = s.mainType(kind)
	return slices.ContainsFunc([]string{BridgeType, PTPType, portmapType, bandwidthType, NoticesType},
		func(ours string) bool { return kind == ours || kind == s.Program+strings.TrimPrefix(ours, "cnikit") })
}

// templateTypes returns the value of templateKey for a rendered conflist.
func (s Settings) templateTypes(conflist []byte) (types []string) {
	for _, p := range KeysOf(conflist)[1:] {
		if !s.isStandard(p.Type) {
			types = append(types, p.Type)
		}
	}
	return types
}

// splitPlugins separates the plugins of the present conflist into ours and those that other programs have appended.
// Invalid entries count as ours, so that they are repaired. wanted may be nil.
func (s Settings) splitPlugins(wanted, present []byte) (own []json.RawMessage, appended []foreignPlugin) {
	var earlier []string
	_ = json.Unmarshal(objectOf(present).Get(templateKey), &earlier) // absent for the default conflist
	current := s.templateTypes(wanted)

	// Entries are counted, because an installer may add a second one of a type that the template has.
	var seen []string
	for i, config := range pluginsOf(present) {
		p, err := parseForeign(config, s.Path())
		fromTemplate := count(seen, p.Type) < max(count(earlier, p.Type), count(current, p.Type))
		if i > 0 {
			seen = append(seen, p.Type)
		}

		if i == 0 || err != nil || fromTemplate || s.isStandard(p.Type) || s.isReplaced(p, wanted, present) {
			own = append(own, config)
		} else {
			appended = append(appended, p)
		}
	}
	return own, appended
}

// isReplaced reports whether a new plugin of ours takes over the host ports or bandwidth limits of p, which may be a
// template's entry in a stored conflist that lacks templateKey. A plugin of Chain takes nothing over.
func (s Settings) isReplaced(p foreignPlugin, wanted, present []byte) bool {
	var running []string
	for _, k := range KeysOf(present) {
		running = append(running, s.parts(k.Type)...)
	}
	isAbsent := func(kind string) bool { return !slices.Contains(running, kind) }

	return slices.ContainsFunc(KeysOf(wanted), func(ours Keys) bool {
		shares := func(capability string) bool { return ours.Capabilities[capability] && p.Capabilities[capability] }
		isNew := slices.ContainsFunc(s.parts(ours.Type), isAbsent)
		return isNew && s.chainIndex(ours.Type) < 0 && (shares("portMappings") || shares("bandwidth"))
	})
}

// isOurs reports whether a file is our conflist, perhaps with a damaged or former name.
func (s Settings) isOurs(present []byte) bool {
	sameMain := s.mainType(KeysOf(present)[0].Type) == s.mainType(s.First().Type)
	return sameMain || objectOf(present).Text("name") == s.Network
}

// merge returns the wanted conflist with the plugins that other programs have appended to the present one. It keeps
// the present text if the values are right, because installers reformat the file.
func (s Settings) merge(wanted, present install.File) install.File {
	if text, err := textfile.Decode(present.Content); err == nil { // an editor may have added a byte order mark
		present.Content = text
	}
	if bytes.Equal(wanted.Content, present.Content) || !s.isOurs(present.Content) {
		return wanted
	}

	own, appended := s.splitPlugins(wanted.Content, present.Content)
	merged := install.File{Content: withForeign(wanted.Content, appended)}
	if sameJSON(withPlugins(present.Content, own), wanted.Content) {
		merged.Content = present.Content
	}
	if len(appended) > 0 && (present.Mode == 0o600 || present.Mode == 0o640) { // their entries may be confidential
		merged.Mode = present.Mode
	}
	return merged
}

// withAppended is merge for the file as it is now.
func (s Settings) withAppended(wanted []byte) install.File {
	present := install.File{Content: s.Own()}
	if info, err := os.Stat(s.Path()); err == nil {
		present.Mode = info.Mode()
	}
	return s.merge(install.File{Content: wanted}, present)
}

// withoutAppended returns our part of a conflist.
func (s Settings) withoutAppended(present []byte) []byte {
	own, appended := s.splitPlugins(nil, present)
	if len(appended) == 0 {
		return present
	}
	return withPlugins(present, own)
}

// foreignPlugins returns the plugins that the runtime runs besides the wanted ones, and a warning for each invalid
// drop-in.
func (s Settings) foreignPlugins(wanted []byte) (foreign []foreignPlugin, invalid reconcile.Findings) {
	_, foreign = s.splitPlugins(wanted, s.Own())
	if string(objectOf(wanted).Get("loadOnlyInlinedPlugins")) == "true" {
		return foreign, nil
	}

	entries, _ := os.ReadDir(s.dropInDir()) // usually absent
	for _, e := range entries {
		if e.IsDir() || filepath.Ext(e.Name()) != ".conf" {
			continue
		}

		path := filepath.Join(s.dropInDir(), e.Name())
		switch p, err := readDropIn(path); {
		case err == nil:
			foreign = append(foreign, p)
		case !errors.Is(err, fs.ErrNotExist): // a link may lead out of our mounts
			invalid = append(invalid, reconcile.Finding{
				Code: codes.InvalidDropIn, Subject: path, Fix: "correct or remove the file",
				Message: fmt.Sprintf(
					"%s: is not a valid plugin configuration, so runtimes that read drop-ins cannot start pods: %v",
					path, err),
			})
		}
	}
	return foreign, invalid
}

func (s Settings) dropInDir() string { return filepath.Join(s.Dir, s.Network) }

func readDropIn(path string) (foreignPlugin, error) {
	config, err := confdir.ReadDropIn(path)
	if err != nil {
		return foreignPlugin{}, err
	}
	return parseForeign(config, path)
}

// foreignFindings returns a note for each foreign plugin, or a warning if its executable is missing. The agent never
// removes such an entry, because pods would then start outside their mesh.
func (s Settings) foreignFindings(foreign []foreignPlugin) (found reconcile.Findings) {
	for _, p := range foreign {
		origin, removal := "the drop-in "+p.file, "delete that file, and restart the container runtime"
		if p.file == s.Path() {
			origin, removal = "an entry in "+p.file, "remove its entry from the plugins in that file"
		}

		if missing := s.missingTypes(p.executables); len(missing) > 0 {
			fix := "reinstall the program that added " + p.Type + "; if it is gone for good, " + removal
			found = append(found, s.pluginMissing(p.file, missing, fix))
			continue
		}
		found = append(found, reconcile.Finding{
			Level: reconcile.Note, Code: codes.ForeignPlugin, Subject: p.Type,
			Message: "another program has chained the plugin " + p.Type + " through " + origin,
		})
	}
	return found
}

// finish combines the plugins of a rendered conflist, adds templateKey, and keeps only the CNI versions that the
// foreign plugins support too. It returns a usable conflist even with an error, which says why versions were dropped.
func (s Settings) finish(ctx context.Context, versions *install.Versions, rendered []byte) ([]byte, error) {
	rendered = s.withCombined(rendered)
	if types := s.templateTypes(rendered); len(types) > 0 {
		rendered = withKey(rendered, templateKey, types)
	}

	foreign, _ := s.foreignPlugins(rendered) // the findings have the invalid drop-ins
	agreed, err := s.commonVersions(ctx, versions, withForeign(rendered, foreign))
	if len(foreign) > 0 {
		agreed = withPlugins(agreed, pluginsOf(rendered))
	}
	return agreed, err
}

// withForeign appends plugins to a conflist.
func withForeign(conflist []byte, foreign []foreignPlugin) []byte {
	if len(foreign) == 0 {
		return conflist
	}

	plugins := pluginsOf(conflist)
	for _, p := range foreign {
		plugins = append(plugins, p.config)
	}
	return withPlugins(conflist, plugins)
}

func count(types []string, kind string) (n int) {
	for _, t := range types {
		if t == kind {
			n++
		}
	}
	return n
}
