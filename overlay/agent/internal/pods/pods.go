// Package pods knows which pods run on the node, and chooses the plugin for new ones.
//
// The two belong together, because pods of the bridge and of ptp cannot reach each other: [Choose] keeps the plugin of
// the running pods. The package finds pods by their links on the host, and reports those that don't fit the node's
// plugin or Pod CIDRs. It changes nothing.
package pods

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/reconcile"
)

// AnyRunning reports whether a pod of the network runs on the node; if in doubt, one does.
func AnyRunning(ctx context.Context, files conflist.Settings) bool {
	links, err := host.Snapshot(ctx)
	return err != nil || hasRunningPod(files.Network, files.UsedBridge(), links)
}

// hasRunningPod reports whether one of the links leads to a pod of the network.
func hasRunningPod(network, bridgeName string, links []netif.Link) bool {
	bridge, _ := host.Named(links, bridgeName) // zero without one
	return slices.ContainsFunc(links, func(link netif.Link) bool {
		return link.Paired() && isRunning(network, bridge, link)
	})
}

// isRunning reports whether a link leads to a pod of the network. Other bridge plugins set no alias on their ports.
func isRunning(network string, bridge, link netif.Link) bool {
	_, ours := host.Owner(network, link)
	unmarkedPort := link.Alias == "" && link.Master != 0 && link.Master == bridge.Index
	isPod := ours || unmarkedPort
	return isPod && link.Carrier
}

// Namer returns a function that names the pod behind a link. It reads the records once, when they are first needed.
func Namer(files conflist.Settings) func(netif.Link) string {
	names := sync.OnceValue(func() map[string]string { return Names(files) })
	return func(link netif.Link) string {
		owner, _ := netif.ParseOwner(link.Alias)
		return cmp.Or(names()[link.Name], owner.ContainerID, "a pod")
	}
}

// Names maps link names to "namespace/name", for the pods whose plugin has sent a notice.
func Names(files conflist.Settings) map[string]string {
	names := map[string]string{}
	notices := &server.Notices{Dir: conflist.RecordsDir(files.DataDir, files.Network)}
	records, _ := notices.Attachments() // the caller falls back on the container ID
	for _, r := range records {
		names[r.Link] = strings.Trim(r.PodNamespace+"/"+r.PodName, "/")
	}
	return names
}

// PluginFindings names the running pods that the agent cannot protect, or that do not fit the present plugin.
func PluginFindings(files conflist.Settings, self *overlay.Peer, links []netif.Link) reconcile.Findings {
	if self == nil {
		return nil
	}

	first := files.First()
	for _, link := range links {
		if owner, ours := host.Owner(files.Network, link); ours && owner.Plugin == conflist.PTPType && first.Bridge != "" {
			return reconcile.Findings{{
				Code: codes.MixedPlugins, Subject: link.Name,
				Message: fmt.Sprintf("pods of cnikit-ptp, such as the pod at %s, cannot reach the pods on %s",
					link.Name, first.Bridge),
				Fix: "recreate the pods of cnikit-ptp, including those of DaemonSets",
			}}
		}
	}

	if first.Ours() {
		return nil
	}
	if link := host.UnmarkedPod(links, self.PodCIDRs); link != "" {
		return reconcile.Findings{{
			Code: codes.UnmarkedLinks, Subject: first.Type,
			Message: fmt.Sprintf("the plugin %s sets no owner alias on its pods' links, so the agent cannot change their MTU%s",
				first.Type, MissingNoticesHint(files)),
			Fix: "use a plugin that sets the alias, such as cnikit-ptp",
		}}
	}
	return nil
}

// MissingNoticesHint extends a message about unmarked links with the protection that the notices plugin would restore.
func MissingNoticesHint(files conflist.Settings) string {
	if files.SendsNotices() {
		return ""
	}
	return "; without the chained plugin " + conflist.NoticesType +
		", it also cannot stop them from spoofing IPs to bypass NetworkPolicies"
}
