package agent

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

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
	names := sync.OnceValue(func() map[string]string { return podNames(c) })
	var stranded []string
	for _, link := range links {
		if s.fitting[link.Index] {
			fitting[link.Index] = true
			continue
		}
		owner, ours := host.Owner(c.Network, link)
		unmarkedPort := link.Alias == "" && link.Master != 0 && link.Master == bridge.Index
		if !link.Carrier || !ours && !unmarkedPort {
			continue
		}
		addrs := host.PodAddresses(link.Name)
		if isStranded(addrs, subnets) {
			name := cmp.Or(names()[link.Name], owner.ContainerID, "a pod")
			stranded = append(stranded, fmt.Sprintf("%s (%s at %s)", name, text.Cell(addrs), link.Name))
		} else {
			fitting[link.Index] = len(addrs) > 0
		}
	}
	s.fitting = fitting
	if len(stranded) == 0 {
		return nil
	}
	return reconcile.Findings{{
		Code: codeStrandedPods,
		Message: fmt.Sprintf("pods with IPs outside of this node's Pod CIDRs %s are cut off: %s",
			text.Cell(subnets), strings.Join(stranded, ", ")),
		Fix: "delete them, so that they get new IPs",
	}}
}

// isStranded reports whether a pod has only foreign IPs, in all or in one of the node's families. It may have more IPs
// than ours, for example of a VPN.
func isStranded(addrs []netip.Addr, subnets []netip.Prefix) bool {
	var has, fits [2]bool // by family
	for _, addr := range addrs {
		family := addr.BitLen() / 128
		for _, subnet := range subnets {
			has[family] = has[family] || subnet.Addr().Is4() == addr.Is4()
			fits[family] = fits[family] || subnet.Contains(addr)
		}
	}
	return has != fits || len(addrs) > 0 && !fits[0] && !fits[1]
}

// podNames returns namespace and name by link, for the pods whose plugin has sent a notice.
func podNames(files conflist.Settings) map[string]string {
	names := map[string]string{}
	notices := &server.Notices{Dir: conflist.RecordsDir(files.DataDir, files.Network)}
	records, _ := notices.Attachments() // the container ID stands in
	for _, r := range records {
		names[r.Link] = strings.Trim(r.PodNamespace+"/"+r.PodName, "/")
	}
	return names
}
