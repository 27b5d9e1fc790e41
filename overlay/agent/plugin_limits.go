package agent

import (
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// limitChoice overrules the plugin that suits the kernel if the program lacks it, or if the node keeps its bridge.
func (o *options) limitChoice(choice pluginChoice) pluginChoice {
	if choice.plugin == "ptp" && o.keepsBridgeByDefault() {
		choice = pluginChoice{plugin: "bridge"}
	}

	files, err := o.fileSettings()
	if err != nil {
		return choice // loadFiles reports it
	}

	// Our plugin is no substitute for the program's own, because pods would miss whatever that one adds.
	other := conflist.OtherPlugin(choice.plugin)
	if files.HasOwn(other) && !files.HasOwn(choice.plugin) && choice.plugin != o.presentPlugin() {
		return pluginChoice{plugin: other}
	}

	if files.Lacks(choice.plugin) {
		return pluginChoice{plugin: other}
	}
	return choice
}

// keepsBridgeByDefault reports whether the node has a bridge, a topology file, and no setting for the plugin. Without
// Kubernetes, a bridge needs no br_netfilter, and the host's other links or rules may depend on it.
func (o *options) keepsBridgeByDefault() bool {
	if o.Source != nil || !o.pluginByDefault || o.given("plugin") {
		return false
	}
	if present := o.presentPlugin(); present != "" {
		return present == "bridge"
	}

	link, err := host.Link(o.Conflist.Bridge)
	return err == nil && link.Kind == "bridge"
}
