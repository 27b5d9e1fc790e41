package agent

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/reconcile"
)

// A pluginChoice is the node's plugin, which the agent chooses once, at its start.
type pluginChoice struct {
	requested string // the value of -plugin
	plugin    string
	reason    string // why the node has another plugin than the flag suggests

	leavesBridge bool // the present conflist still has the bridge
	needsBridge  bool // the node lacks br_netfilter, but its firewall would drop packets of routed pods
}

// choosePlugin applies -keep-plugin and -plugin=auto. It can be called again after other options have changed.
func (o *options) choosePlugin() {
	requested := o.Conflist.Plugin
	if requested == o.choice.plugin { // the result of an earlier call
		requested = o.choice.requested
	}

	canKeep := requested == "bridge" || requested == "ptp" // validation reports other values
	switch {
	case requested == "auto":
		o.choice = o.limitChoice(o.autoPlugin())
	case o.keepPlugin && canKeep:
		o.choice = keptPlugin(requested, o.presentPlugin())
	default:
		o.choice = pluginChoice{plugin: requested}
	}

	o.choice.requested = requested
	o.Conflist.Plugin = o.choice.plugin
}

// flagsAsGiven returns the command's flags, with the value of -plugin from before the choice.
func (o *options) flagsAsGiven() string {
	o.Conflist.Plugin = o.choice.requested
	defer func() { o.Conflist.Plugin = o.choice.plugin }()

	return o.flags.String()
}

const alreadyInUse = "the node was already using it"

// keptPlugin returns the node's present plugin, and on a new node the requested one.
func keptPlugin(requested, present string) pluginChoice {
	if present != "" && present != requested {
		return pluginChoice{plugin: present, reason: alreadyInUse}
	}
	return pluginChoice{plugin: requested}
}

// autoPlugin prefers the bridge, except where it cannot work and nothing depends on it.
func (o *options) autoPlugin() pluginChoice {
	present := o.presentPlugin()
	if present == "" && o.flannel == "" {
		if obstacle := host.BridgeObstacle(); obstacle != "" {
			return pluginChoice{plugin: "ptp", reason: obstacle}
		}
	}

	if host.LacksBridgeNetfilter() {
		switch {
		case o.presentKeys().Routes(): // even if an older plugin has put a pod on the bridge since
			return pluginChoice{plugin: "ptp", reason: alreadyInUse + ", and " + host.NoBridgeNetfilter}
		case present == "bridge" && o.firewallNeedsBridge():
			return pluginChoice{plugin: "bridge", needsBridge: true}
		case present == "bridge" && o.mayLeaveBridge():
			reason := "it has switched from the bridge while it had no pods: " + host.NoBridgeNetfilter
			return pluginChoice{plugin: "ptp", reason: reason, leavesBridge: true}
		}
	}
	return keptPlugin("bridge", present)
}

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

// presentConflist returns nil on a new node.
func (o *options) presentConflist() []byte {
	return conflist.Settings{Network: o.Network, Dir: o.Conflist.Dir, Name: o.Conflist.Name}.Own()
}

// presentKeys returns the first plugin of the present conflist. It is zero on a new node.
func (o *options) presentKeys() conflist.Keys { return conflist.KeysOf(o.presentConflist())[0] }

// firewallNeedsBridge reports whether the host's firewall admits pods by the name of their bridge, or cannot be read.
func (o *options) firewallNeedsBridge() bool {
	tunnel := o.Backend.Describe()
	name := cmp.Or(o.presentKeys().Bridge, o.Conflist.Bridge)

	needs, err := filter.NeedsBridge(o.Filter, name, tunnel.Device, conflist.Subnets(o.presentConflist()))
	return needs || err != nil
}

// presentPlugin returns the plugin of the running pods, or "" on a new node. With no pods, or pods of both plugins,
// the conflist decides, because the runtime may start a pod from it at any time.
func (o *options) presentPlugin() string {
	var bridged, routed bool
	links, _ := host.Links() // CheckPrivileges reports the cause
	for _, link := range links {
		if owner, ours := host.Owner(o.Network, link); ours && link.Carrier {
			_, _, ofBridge := bridge.Owner(link.Alias)
			bridged = bridged || ofBridge
			routed = routed || owner.Plugin == conflist.PTPType
		}
	}

	if bridged == routed {
		first := o.presentKeys()
		bridged, routed = first.Bridge != "", first.Routes()
	}

	switch {
	case bridged:
		return "bridge"
	case routed:
		return "ptp"
	}
	return ""
}

// mayLeaveBridge reports whether a node can change from the bridge to ptp without harm; if in doubt, it cannot.
func (o *options) mayLeaveBridge() bool {
	// Only an agent's status file stops the ADDs that still have the old conflist.
	if !o.hasRunFlags || o.StatusFile == "" || o.flannel != "" {
		return false
	}

	files, err := o.fileSettings()
	if err != nil || files.HasTemplate() || files.Lacks("ptp") {
		return false
	}
	return !o.hasPodsOnAnyBridge()
}

// hasPodsOnAnyBridge is [agent.hasPods] for a node whose conflist may name another bridge than -bridge does.
func (o *options) hasPodsOnAnyBridge() bool {
	links, err := host.Links()
	hasPods := func(bridge string) bool { return hasRunningPod(o.Network, bridge, links) }
	return err != nil || slices.ContainsFunc([]string{o.Conflist.Bridge, o.presentKeys().Bridge}, hasPods)
}

// confirmPlugin returns an error if the former agent has admitted a pod while this one waited for the lock.
func (o *options) confirmPlugin() error {
	if o.choice.leavesBridge && o.hasPodsOnAnyBridge() {
		return errors.New("a pod has started on the bridge since this agent chose ptp; restart the agent to keep the bridge")
	}
	return nil
}

// refusesBridge reports whether the bridge plugin must not attach the network's pods. That holds for as long as the
// node has ptp, because a runtime or Multus may keep the old conflist beyond a restart of the agent.
func (o *options) refusesBridge() bool {
	return o.choice.requested == "auto" && o.choice.plugin == "ptp" && !o.files.HasTemplate()
}

// pluginNotes explains the result of choosePlugin, unless a template overrides it.
func (o *options) pluginNotes() reconcile.Findings {
	if o.choice.reason == "" || o.files.Template != nil {
		return nil
	}
	return reconcile.Findings{{
		Level: reconcile.Note, Code: codes.PluginChoice, Subject: o.choice.plugin,
		Message: fmt.Sprintf("this node uses the plugin %s, because %s", o.choice.plugin, o.choice.reason),
	}}
}

// netfilterFindings returns a warning if the pods are on a bridge that kube-proxy and policies cannot see into.
func (o *options) netfilterFindings() reconcile.Findings {
	if o.files.First().Bridge == "" || host.HasBridgeNetfilter() {
		return nil
	}

	found := host.BridgeNetfilterFinding()
	if o.choice.needsBridge {
		found.Message += "; the node keeps the bridge, because the host's firewall would drop packets of ptp pods"
		found.Fix += "; or let the firewall admit the Pod CIDRs instead of " + o.files.First().Bridge +
			", so that the node switches to ptp when the agent next starts without pods"
	} else {
		found.Fix += "; or reboot the node, " +
			"which then switches to ptp if it has -plugin=auto, no conflist template and no flannel migration"
	}
	return reconcile.Findings{found}
}
