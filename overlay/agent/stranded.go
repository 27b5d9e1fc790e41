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
)

// strandedPods finds the running pods whose IPs are from a Pod CIDR that the node no longer has.
type strandedPods struct {
	subnets []netip.Prefix
	sound   map[int]bool // by link index: the pods that fit the subnets, so that each is read only once
}

// warnings names all stranded pods in one line, because the status limits the number of lines.
func (s *strandedPods) warnings(files conflist.Settings, subnets []netip.Prefix, links []netif.Link) []string {
	ns, err := netif.Current()
	if err != nil {
		return nil // the targets report the cause
	}
	defer ns.Close()
	if !slices.Equal(subnets, s.subnets) {
		s.subnets, s.sound = subnets, nil
	}
	bridge, _ := ns.Link(files.UsedBridge()) // zero without one
	sound := map[int]bool{}
	names := sync.OnceValue(func() map[string]string { return podNames(files) })
	var stranded []string
	for _, link := range links {
		owner, ours := host.Owner(files.Network, link)
		unmarkedPort := link.Alias == "" && link.Master != 0 && link.Master == bridge.Index
		sound[link.Index] = s.sound[link.Index]
		if sound[link.Index] || !link.Carrier || !ours && !unmarkedPort {
			continue
		}
		addrs, _ := ns.PeerAddresses(link.Name) // none if the pod is starting or has ended
		if isStranded(addrs, subnets) {
			name := cmp.Or(names()[link.Name], owner.ContainerID, "a pod")
			stranded = append(stranded, fmt.Sprintf("%s (%s at %s)", name, text.Cell(addrs), link.Name))
		} else {
			sound[link.Index] = len(addrs) > 0
		}
	}
	s.sound = sound
	if len(stranded) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("pods with IPs outside of this node's Pod CIDRs %s are cut off: %s; "+
		"delete them, so that they get new IPs", text.Cell(subnets), strings.Join(stranded, ", "))}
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
