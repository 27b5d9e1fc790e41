package pods

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/internal/hostfirewall"
	"github.com/cnikit/cnikit/reconcile"
)

// A Request has what the choice of the plugin depends on, besides the state of the host.
type Request struct {
	Files   conflist.Settings // need not be loaded; Plugin is the value of -plugin
	Backend overlay.Backend   // nil until a feature has set it
	Filter  filter.Config

	Keep       bool // -keep-plugin
	Migrating  bool // -flannel is set
	Standalone bool // the nodes come from a topology file, and neither program nor flag sets the plugin
	ForAgent   bool // the command is run, or takes its flags
}

// A Choice is the node's plugin, which the agent chooses once, at its start.
type Choice struct {
	Requested string // the value of -plugin
	Plugin    string

	reason       string // why the node has another plugin than the flag suggests
	leavesBridge bool   // the present conflist still has the bridge
	needsBridge  bool   // the node lacks br_netfilter, but its firewall would drop packets of routed pods
}

// Choose applies -keep-plugin and -plugin=auto.
func Choose(r Request) Choice {
	requested := r.Files.Plugin
	choice := Choice{Plugin: requested}

	canKeep := requested == "bridge" || requested == "ptp" // validation reports other values
	switch {
	case requested == "auto":
		choice = r.limitChoice(r.autoPlugin())
	case r.Keep && canKeep && !r.Files.Lacks(conflist.OtherPlugin(requested)):
		choice = keptPlugin(requested, presentPlugin(r.Files))
	}

	choice.Requested = requested
	return choice
}

const alreadyInUse = "the node was already using it"

// keptPlugin returns the node's present plugin, and on a new node the requested one.
func keptPlugin(requested, present string) Choice {
	if present != "" && present != requested {
		return Choice{Plugin: present, reason: alreadyInUse}
	}
	return Choice{Plugin: requested}
}

// autoPlugin prefers the bridge, except where it cannot work and nothing depends on it.
func (r Request) autoPlugin() Choice {
	present := presentPlugin(r.Files)
	if present == "" && !r.Migrating {
		if obstacle := host.BridgeObstacle(); obstacle != "" {
			return Choice{Plugin: "ptp", reason: obstacle}
		}
	}

	if host.LacksBridgeNetfilter() {
		switch {
		case presentKeys(r.Files).Routes(): // even if an older plugin has put a pod on the bridge since
			return Choice{Plugin: "ptp", reason: alreadyInUse + ", and " + host.NoBridgeNetfilter}
		case present == "bridge" && r.firewallNeedsBridge():
			return Choice{Plugin: "bridge", needsBridge: true}
		case present == "bridge" && r.mayLeaveBridge():
			reason := "it has switched from the bridge while it had no pods: " + host.NoBridgeNetfilter
			return Choice{Plugin: "ptp", reason: reason, leavesBridge: true}
		}
	}
	return keptPlugin("bridge", present)
}

// limitChoice overrules the plugin that suits the kernel if the program lacks it, or if the node keeps its bridge.
func (r Request) limitChoice(choice Choice) Choice {
	if choice.Plugin == "ptp" && r.keepsBridgeByDefault() {
		choice = Choice{Plugin: "bridge"}
	}

	// Our plugin is no substitute for the program's own, because pods would miss whatever that one adds.
	other := conflist.OtherPlugin(choice.Plugin)
	if r.Files.HasOwn(other) && !r.Files.HasOwn(choice.Plugin) && choice.Plugin != presentPlugin(r.Files) {
		return Choice{Plugin: other}
	}

	if r.Files.Lacks(choice.Plugin) {
		return Choice{Plugin: other}
	}
	return choice
}

// keepsBridgeByDefault reports whether the node has a bridge, a topology file, and no setting for the plugin. Without
// Kubernetes, a bridge needs no br_netfilter, and the host's other links or rules may depend on it.
func (r Request) keepsBridgeByDefault() bool {
	if !r.Standalone {
		return false
	}
	if present := presentPlugin(r.Files); present != "" {
		return present == "bridge"
	}

	link, err := host.Link(r.Files.Bridge)
	return err == nil && link.Kind == "bridge"
}

// presentKeys returns the first plugin of the present conflist. It is zero on a new node.
func presentKeys(files conflist.Settings) conflist.Keys { return conflist.KeysOf(files.Own())[0] }

// firewallNeedsBridge reports whether the host's firewall admits pods by the name of their bridge, or cannot be read.
func (r Request) firewallNeedsBridge() bool {
	tunnel, _ := overlay.Describe(r.Backend)
	name := cmp.Or(presentKeys(r.Files).Bridge, r.Files.Bridge)

	network := hostfirewall.Network{
		NetNS: r.Filter.NetNS, Tunnel: hostfirewall.Tunnel{Device: tunnel.Device},
		AcceptsForward: !r.Filter.SkipAcceptForward, Masquerades: !r.Filter.SkipMasquerade,
	}
	needs, err := hostfirewall.NeedsBridge(network, name, conflist.Subnets(r.Files.Own()))
	return needs || err != nil
}

// presentPlugin returns the plugin of the running pods, or "" on a new node. With no pods, or pods of both plugins,
// the conflist decides, because the runtime may start a pod from it at any time.
func presentPlugin(files conflist.Settings) string {
	var bridged, routed bool
	links, _ := host.Links() // CheckPrivileges reports the cause
	for _, link := range links {
		if owner, ours := host.Owner(files.Network, link); ours && link.Carrier {
			_, _, ofBridge := bridge.Owner(link.Alias)
			bridged = bridged || ofBridge
			routed = routed || owner.Plugin == conflist.PTPType
		}
	}

	if bridged == routed {
		first := presentKeys(files)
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
func (r Request) mayLeaveBridge() bool {
	// Only an agent's status file stops the ADDs that still have the old conflist.
	if !r.ForAgent || r.Files.StatusFile == "" || r.Migrating {
		return false
	}

	if r.Files.HasTemplate() || r.Files.Lacks("ptp") {
		return false
	}
	return !hasPodsOnAnyBridge(r.Files)
}

// hasPodsOnAnyBridge is [AnyRunning] for a node whose conflist may name another bridge than -bridge does.
func hasPodsOnAnyBridge(files conflist.Settings) bool {
	links, err := host.Links()
	hasPods := func(bridge string) bool { return hasRunningPod(files.Network, bridge, links) }
	return err != nil || slices.ContainsFunc([]string{files.Bridge, presentKeys(files).Bridge}, hasPods)
}

// Confirm returns an error if the former agent has admitted a pod while this one waited for the lock.
func (c Choice) Confirm(files conflist.Settings) error {
	if c.leavesBridge && hasPodsOnAnyBridge(files) {
		return errors.New("a pod has started on the bridge since this agent chose ptp; restart the agent to keep the bridge")
	}
	return nil
}

// RefusesBridge reports whether the bridge plugin must not attach the network's pods. That holds for as long as the
// node has ptp, because a runtime or Multus may keep the old conflist beyond a restart of the agent.
func (c Choice) RefusesBridge(files conflist.Settings) bool {
	return c.Requested == "auto" && c.Plugin == "ptp" && !files.HasTemplate()
}

// Notes explains the choice, unless a template overrides it.
func (c Choice) Notes(files conflist.Settings) reconcile.Findings {
	if c.reason == "" || files.Template != nil {
		return nil
	}

	note := reconcile.Finding{
		Level: reconcile.Note, Code: codes.PluginChoice, Subject: c.Plugin,
		Message: fmt.Sprintf("this node uses the plugin %s, because %s", c.Plugin, c.reason),
	}
	if c.Requested != "auto" {
		note.Fix = "to switch to " + c.Requested + ", remove the node's pods and pass -keep-plugin=false"
	}
	return reconcile.Findings{note}
}

// NetfilterFindings returns a warning if the pods are on a bridge that kube-proxy and policies cannot see into.
func (c Choice) NetfilterFindings(files conflist.Settings) reconcile.Findings {
	if files.First().Bridge == "" || host.HasBridgeNetfilter() {
		return nil
	}

	found := host.BridgeNetfilterFinding()
	if c.needsBridge {
		found.Message += "; the node keeps the bridge, because the host's firewall would drop packets of ptp pods"
		found.Fix += "; or let the firewall admit the Pod CIDRs instead of " + files.First().Bridge +
			", so that the node switches to ptp when the agent next starts without pods"
	} else {
		found.Fix += "; or reboot the node, " +
			"which then switches to ptp if it has -plugin=auto, no conflist template and no flannel migration"
	}
	return reconcile.Findings{found}
}
