package agent

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// missingNoticesHint extends a message about unmarked links with the protection that the notices plugin would restore.
func (o *options) missingNoticesHint() string {
	if o.files.SendsNotices() {
		return ""
	}
	return "; without the chained plugin " + conflist.NoticesType +
		", it also cannot stop them from spoofing IPs to bypass NetworkPolicies"
}

// pluginFindings names the running pods that the agent cannot protect, or that do not fit the present plugin.
func (a *agent) pluginFindings(links []netif.Link) reconcile.Findings {
	self, first := a.summary().Self, a.files.First()
	if self == nil {
		return nil
	}

	for _, link := range links {
		if owner, ours := host.Owner(a.opts.Network, link); ours && owner.Plugin == conflist.PTPType && first.Bridge != "" {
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
				first.Type, a.opts.missingNoticesHint()),
			Fix: "use a plugin that sets the alias, such as cnikit-ptp",
		}}
	}
	return nil
}

// hasPods reports whether a pod of the network runs on the node; if in doubt, one does.
func (a *agent) hasPods(ctx context.Context) bool {
	links, err := host.Snapshot(ctx)
	return err != nil || hasRunningPod(a.opts.Network, a.files.UsedBridge(), links)
}

// hasRunningPod reports whether one of the links leads to a pod of the network.
func hasRunningPod(network, bridgeName string, links []netif.Link) bool {
	bridge, _ := host.Named(links, bridgeName) // zero without one
	return slices.ContainsFunc(links, func(link netif.Link) bool {
		return link.Paired() && isRunningPod(network, bridge, link)
	})
}

// isRunningPod reports whether a link leads to a pod of the network. Other bridge plugins set no alias on their ports.
func isRunningPod(network string, bridge, link netif.Link) bool {
	_, ours := host.Owner(network, link)
	unmarkedPort := link.Alias == "" && link.Master != 0 && link.Master == bridge.Index
	isPod := ours || unmarkedPort
	return isPod && link.Carrier
}

// strandedPods finds the running pods whose IPs are from a Pod CIDR that the node no longer has.
type strandedPods struct {
	subnets []netip.Prefix
	fitting map[int]bool // by link index: the pods that fit the subnets, so that each is read only once
}

// findings names all stranded pods in one finding, because the status limits their number.
func (s *strandedPods) findings(c conflist.Settings, subnets []netip.Prefix, links []netif.Link) reconcile.Findings {
	if !slices.Equal(subnets, s.subnets) {
		s.subnets, s.fitting = subnets, nil
	}

	bridge, _ := host.Named(links, c.UsedBridge()) // zero without one
	fitting := map[int]bool{}
	nameOf := podNamer(c)
	var stranded []string
	for _, link := range links {
		if s.fitting[link.Index] {
			fitting[link.Index] = true
			continue
		}

		if !isRunningPod(c.Network, bridge, link) {
			continue
		}

		addrs := host.PodAddresses(link.Name)
		if isStranded(addrs, subnets) {
			stranded = append(stranded, fmt.Sprintf("%s (%s at %s)", nameOf(link), text.Cell(addrs), link.Name))
		} else {
			fitting[link.Index] = len(addrs) > 0
		}
	}
	s.fitting = fitting

	if len(stranded) == 0 {
		return nil
	}
	return reconcile.Findings{{
		Code: codes.StrandedPods,
		Message: fmt.Sprintf("pods with IPs outside of this node's Pod CIDRs %s are cut off: %s",
			text.Cell(subnets), strings.Join(stranded, ", ")),
		Fix: "delete them, so that they get new IPs",
	}}
}

// isStranded reports whether a pod has only foreign IPs, in all or in one of the node's families. It may have more IPs
// than ours, for example of a VPN.
func isStranded(addrs []netip.Addr, subnets []netip.Prefix) bool {
	var has, fits [2]bool // by family: 0 is IPv4, 1 is IPv6
	for _, addr := range addrs {
		family := addr.BitLen() / 128
		for _, subnet := range subnets {
			has[family] = has[family] || subnet.Addr().Is4() == addr.Is4()
			fits[family] = fits[family] || subnet.Contains(addr)
		}
	}

	allForeign := len(addrs) > 0 && !fits[0] && !fits[1]
	return allForeign || has != fits
}

// podNamer returns a function that names the pod behind a link. It reads the records once, when they are first needed.
func podNamer(files conflist.Settings) func(netif.Link) string {
	names := sync.OnceValue(func() map[string]string { return podNames(files) })
	return func(link netif.Link) string {
		owner, _ := netif.ParseOwner(link.Alias)
		return cmp.Or(names()[link.Name], owner.ContainerID, "a pod")
	}
}

// podNames maps link names to "namespace/name", for the pods whose plugin has sent a notice.
func podNames(files conflist.Settings) map[string]string {
	names := map[string]string{}
	notices := &server.Notices{Dir: conflist.RecordsDir(files.DataDir, files.Network)}
	records, _ := notices.Attachments() // the caller falls back on the container ID
	for _, r := range records {
		names[r.Link] = strings.Trim(r.PodNamespace+"/"+r.PodName, "/")
	}
	return names
}
