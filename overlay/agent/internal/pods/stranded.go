package pods

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// Stranded finds the running pods whose IPs are from a Pod CIDR that the node no longer has. The zero value is ready
// for use.
type Stranded struct {
	subnets []netip.Prefix
	fitting map[int]bool // by link index: the pods that fit the subnets, so that each is read only once
}

// Findings names all stranded pods in one finding, because the status limits their number.
func (s *Stranded) Findings(c conflist.Settings, subnets []netip.Prefix, links []netif.Link) reconcile.Findings {
	if !slices.Equal(subnets, s.subnets) {
		s.subnets, s.fitting = subnets, nil
	}

	bridge, _ := host.Named(links, c.UsedBridge()) // zero without one
	fitting := map[int]bool{}
	nameOf := Namer(c)
	var stranded []string
	for _, link := range links {
		if s.fitting[link.Index] {
			fitting[link.Index] = true
			continue
		}

		if !isRunning(c.Network, bridge, link) {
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
