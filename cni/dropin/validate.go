package dropin

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/confdir"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
)

const (
	versionWithStatus = "1.1.0"
	answerTimeout     = 10 * time.Second // for VERSION and STATUS together
)

var errDuplicate = errors.New("already has the plugin, which would run twice")

// render returns the drop-in's content, unless a runtime could not load it.
func (in *installer) render(config string) (ordered.Object, error) {
	text, err := document.Parse([]byte(config))
	if err != nil {
		return nil, err
	}
	keys, err := ordered.Parse(text)
	if err != nil {
		return nil, fmt.Errorf(`is %s; write an object such as {"key": "value"}`, document.Kind(text))
	}

	// libcni rejects the whole network if a standard key, such as dns, has another JSON type.
	var standard types.NetConf
	if err := json.Unmarshal(text, &standard); err != nil {
		return nil, err
	}
	if standard.Type != "" && standard.Type != in.name {
		return nil, &cni.FieldError{Key: "type", Value: standard.Type, Reason: "is not " + in.name, Fix: "remove it"}
	}

	keys = keys.With("type", ordered.Quote(in.name))
	_, err = chain.Parse(fmt.Appendf(nil, `{"name": "any", "plugins": [%s]}`, keys.Encode()))
	return keys, err
}

// askPlugin notes the plugin's CNI versions, and lets it validate its configuration.
func (in *installer) askPlugin(ctx context.Context, keys ordered.Object) error {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()

	keys = keys.With("cniVersion", ordered.Quote(versionWithStatus)).With("name", ordered.Quote("validation"))
	call := cni.Invocation{Command: cni.CommandVersion, Config: keys.Encode(), Path: []string{in.binDir}, Log: in.log}

	var answer struct{ SupportedVersions []string }
	out, err := in.handler.Handle(ctx, call)
	if err == nil {
		err = json.Unmarshal(out, &answer)
	}
	if err != nil {
		return fmt.Errorf("the plugin does not answer VERSION: %w", err)
	}
	if in.executableOnly {
		return nil // there is no configuration to validate
	}

	in.versions = answer.SupportedVersions
	if !slices.Contains(in.versions, versionWithStatus) {
		return fmt.Errorf("the plugin has no STATUS to validate -config; add %s to its Versions", versionWithStatus)
	}

	call.Command = cni.CommandStatus
	if _, err = in.handler.Handle(ctx, call); err == nil {
		return nil
	}
	switch cni.AsError(err).Code {
	case cni.CodeNotAvailable, cni.CodeLimitedConnectivity, cni.CodeTryAgain, cni.CodeIO:
		in.log.Warn("STATUS fails here, where the plugin may lack the node's files and sockets", "error", err)
		return nil
	}
	return fmt.Errorf("the plugin rejects -config: %w", err)
}

// A network is the pod network, with the paths of its conflist and of our drop-in.
type network struct {
	*chain.List
	conflist, dropIn string
}

// findNetwork returns the network that the runtime uses, if that takes drop-ins.
func (in *installer) findNetwork() (network, error) {
	entries, err := os.ReadDir(in.confDir)
	if err != nil {
		return network{}, err
	}
	first := slices.IndexFunc(entries, confdir.IsNetwork)
	if first < 0 {
		return network{}, fmt.Errorf("%s: has no pod network yet; install one, or %s", in.confDir, fixConfDir)
	}

	path := filepath.Join(in.confDir, entries[first].Name())
	if filepath.Ext(path) != ".conflist" {
		return network{}, fmt.Errorf("%s: is a single plugin, for which runtimes ignore drop-ins; "+
			"make a .conflist the first file, or add the plugin to the network's own configuration", path)
	}

	text, err := document.ReadFile(path, confdir.MaxFile)
	if err != nil {
		return network{}, err
	}
	list, err := chain.Parse(text)
	if err != nil {
		return network{}, fmt.Errorf("%s: %w", path, err)
	}
	if list.LoadOnlyInlinedPlugins {
		return network{}, fmt.Errorf("%s: loadOnlyInlinedPlugins turns drop-ins off; make the network omit that key", path)
	}

	return network{List: list, conflist: path, dropIn: in.dropInPath(list.Name)}, nil
}

// checkNetwork returns an error if the drop-in would break the network's pods.
func (in *installer) checkNetwork(n network) error {
	if file := in.findDuplicate(n); file != "" {
		return fmt.Errorf("%s: %w; remove it there", file, errDuplicate)
	}

	// libcni takes the highest version without asking the plugins. Chaining began with 0.3.0.
	usable := slices.DeleteFunc(slices.Clone(in.versions), func(v string) bool { return v == "0.1.0" || v == "0.2.0" })
	if !slices.Contains(usable, n.Version()) {
		return fmt.Errorf("%s: uses CNI %s, but the plugin can be chained only with %s; "+
			"change the network's cniVersion or the plugin's Versions", n.conflist, n.Version(), strings.Join(usable, ", "))
	}

	// k3s has links here, which lead out of the installer's mounts.
	if _, err := os.Lstat(filepath.Join(in.binDir, n.Plugins[0].Type)); err != nil {
		return fmt.Errorf("find the network's first plugin: %w; %s", err, fixBinDir)
	}
	return nil
}

// findDuplicate returns the conflist or the foreign drop-in that runs the plugin too, or "".
func (in *installer) findDuplicate(n network) string {
	if slices.ContainsFunc(n.Plugins, func(p chain.Plugin) bool { return p.Type == in.name }) {
		return n.conflist
	}

	dir := filepath.Dir(n.dropIn)
	entries, _ := os.ReadDir(dir) // absent at first
	for _, e := range entries {
		path := filepath.Join(dir, e.Name())
		if path == n.dropIn || filepath.Ext(path) != ".conf" {
			continue
		}

		var other struct{ Type string }
		text, _ := confdir.ReadDropIn(path) // awaitRuntime reports an invalid one
		if json.Unmarshal(text, &other) == nil && other.Type == in.name {
			return path
		}
	}
	return ""
}
