package conflist

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/confdir"
	"github.com/cnikit/cnikit/reconcile"
)

// Precedence returns a warning if the runtime takes another file than our conflist, unless that file passes pods on to
// our network. The node stays ready, because the runtime does not call our plugin then.
func (s Settings) Precedence() reconcile.Findings {
	entries, _ := os.ReadDir(s.Dir) // sorted by name, as runtimes take them; the target reports the error
	first := slices.IndexFunc(entries, confdir.IsNetwork)
	if first < 0 || entries[first].Name() >= s.Name {
		return nil
	}

	path := filepath.Join(s.Dir, entries[first].Name())
	warn := func(message, fix string) reconcile.Findings {
		return reconcile.Findings{{Code: codes.ConflistPrecedence, Subject: path, Message: path + ": " + message, Fix: fix}}
	}

	earlier, _ := Read(path) // an invalid file delegates to nothing
	copied, delegates := s.findDelegation(earlier.Text)
	if !delegates || earlier.hasMark {
		fix := "remove it, or set -conflist to a name that sorts before it"
		if strings.HasPrefix(KeysOf(earlier.Text)[0].Type, "multus") {
			fix = "make " + s.Name + " the cluster network of Multus, and restart its pod on this node"
		}
		return warn(fmt.Sprintf("sorts before %s, and the runtime uses the first file, so new pods do not join network %q",
			s.Name, s.Network), fix)
	}

	types := earlier.PluginTypes()
	if list, err := chain.Parse(copied); err == nil {
		types = slices.Compact(slices.Sorted(slices.Values(append(types, list.PluginTypes()...))))
	}

	const fix = "restart the program that wrote the file, such as Multus, or remove the file if that program is gone"
	if missing := s.missingTypes(types); len(missing) > 0 {
		return reconcile.Findings{s.pluginMissing(path, missing, fix)}
	}
	if copied != nil && s.isOutdated(copied, types) {
		return warn("contains an outdated copy of "+s.Name+", which the runtime uses for new pods", fix)
	}
	return nil
}

// HasOtherNetwork reports whether the runtime's directory has the configuration of another network.
func (s Settings) HasOtherNetwork() (bool, error) {
	entries, err := os.ReadDir(s.Dir)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}

	isOther := func(e fs.DirEntry) bool { return confdir.IsNetwork(e) && e.Name() != s.Name }
	return slices.ContainsFunc(entries, isOther), err
}

// findDelegation reports whether a configuration runs our network. Multus's thick plugin names our file. Its thin
// plugin and Istio's own conflist embed a copy, which is returned.
func (s Settings) findDelegation(config []byte) (copied []byte, found bool) {
	var keys struct {
		Name, ClusterNetwork string
		Plugins, Delegates   []json.RawMessage
	}
	_ = json.Unmarshal(config, &keys) // a key with another JSON type belongs to another plugin

	switch {
	case keys.Name == s.Network && len(keys.Plugins) > 0:
		return config, true
	case keys.ClusterNetwork == s.Network, filepath.Base(keys.ClusterNetwork) == s.Name: // Multus has its own mounts
		return nil, true
	case len(keys.Delegates) > 0: // the first is the pod network
		return s.findDelegation(keys.Delegates[0])
	case len(keys.Plugins) > 0:
		return s.findDelegation(keys.Plugins[0])
	}
	return nil, false
}

// isOutdated reports whether the conflist has changed since a program copied it into a file that runs these types. Its
// pods could get the IPs of a former Pod CIDR, or start without their policies or their mesh.
func (s Settings) isOutdated(copied []byte, types []string) bool {
	present := s.Own()
	if present == nil {
		return false
	}

	own, appended := s.splitPlugins(nil, present)
	copiedOwn, _ := s.splitPlugins(withPlugins(present, own), copied)

	// The same plugins run whether or not they are combined.
	own, _ = s.combine(own)
	copiedOwn, _ = s.combine(copiedOwn)

	skipped := func(p foreignPlugin) bool { return !slices.Contains(types, p.Type) }
	return !slices.EqualFunc(own, copiedOwn, sameJSON) || slices.ContainsFunc(appended, skipped)
}
