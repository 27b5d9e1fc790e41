package agent

import (
	"fmt"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// choosePlugin applies -keep-plugin and -plugin=auto.
func (o *options) choosePlugin() {
	c := &o.Conflist
	auto := c.Plugin == "auto"
	if auto {
		c.Plugin = "bridge"
	}
	if !auto && !o.keepPlugin || c.Plugin != "bridge" && c.Plugin != "ptp" { // validation reports an unknown one
		return
	}
	switch present := o.presentPlugin(); {
	case present != "" && present != c.Plugin:
		c.Plugin, o.pluginReason = present, "it has used it before"
	case present == "" && auto && o.flannel == "" && !host.HasBridgeNetfilter():
		c.Plugin, o.pluginReason = "ptp", "a bridge needs the module br_netfilter, which is not loaded"
	}
}

// presentPlugin returns the plugin of the running pods, or "" on a new node. If they do not settle it, the conflist
// does, because the runtime may start a pod from it at any time.
func (o *options) presentPlugin() string {
	var bridged, routed bool
	links, _ := host.Links() // the check of the privileges reports the cause
	for _, link := range links {
		if owner, ours := host.Owner(o.Network, link); ours {
			_, _, ofBridge := bridge.Owner(link.Alias)
			bridged = bridged || ofBridge
			routed = routed || owner.Plugin == conflist.PTPType
		}
	}
	if bridged == routed {
		present := conflist.Settings{Network: o.Network, Dir: o.Conflist.Dir, Name: o.Conflist.Name}.Own()
		first := conflist.KeysOf(present)[0]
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

// pluginNotes explains the result of choosePlugin, unless a template overrides it.
func (o *options) pluginNotes() reconcile.Findings {
	if o.pluginReason == "" || o.files.Template != nil {
		return nil
	}
	return text.Lines(codePluginChoice, o.Conflist.Plugin,
		fmt.Sprintf("this node uses the plugin %s, because %s", o.Conflist.Plugin, o.pluginReason))
}

// netfilterFindings returns a warning if the pods are on a bridge that kube-proxy and policies cannot see into.
func (o *options) netfilterFindings() reconcile.Findings {
	if o.files.First().Bridge == "" || host.HasBridgeNetfilter() {
		return nil
	}
	return reconcile.Findings{host.BridgeNetfilterFinding()}
}

// unmarked lists the protections that need marked links.
const unmarked = "the agent does not repair their links and routes, does not give them a changed MTU, " +
	"and cannot tie their addresses to them for NetworkPolicies"

// pluginFindings names the running pods that the agent cannot protect, or that do not fit the present plugin.
func (a *agent) pluginFindings(links []netif.Link) reconcile.Findings {
	self, first := a.summary().Self, a.files.First()
	if self == nil {
		return nil
	}
	for _, link := range links {
		if owner, ours := host.Owner(a.opts.Network, link); ours && owner.Plugin == conflist.PTPType && first.Bridge != "" {
			return reconcile.Findings{{
				Code: codeMixedPlugins, Subject: link.Name,
				Message: fmt.Sprintf("pods of cnikit-ptp, such as the pod at %s, do not reach the pods on %s",
					link.Name, first.Bridge),
				Fix: "create them again",
			}}
		}
	}
	if first.Ours() {
		return nil
	}
	if link := host.UnmarkedPod(links, self.PodCIDRs); link != "" {
		return reconcile.Findings{{
			Code: codeUnmarkedLinks, Subject: first.Type,
			Message: fmt.Sprintf("the plugin %s does not mark the links of its pods, so %s", first.Type, unmarked),
			Fix:     "use a plugin that marks them, such as cnikit-ptp",
		}}
	}
	return nil
}
