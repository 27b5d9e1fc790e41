package hostnet

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// SplitPodRanges returns the pod ranges whose unknown addresses a node may block, and a finding for each of the others.
// These contain an IP of the node, so blocking them would drop the traffic between nodes.
func SplitPodRanges(all []netip.Prefix, self overlay.Peer) (usable []netip.Prefix, found reconcile.Findings) {
	for _, r := range all {
		if !r.Contains(self.Underlay) && !r.Contains(self.Alternate) {
			usable = append(usable, withoutBroadcast(r)...)
			continue
		}

		found = append(found, reconcile.Finding{
			Code: codes.UnguardedPodRange, Subject: r.String(),
			Message: fmt.Sprintf(
				"pod range %v: contains the address of this node, so packets for its unknown pods leave unencrypted", r),
			Fix: "list only ranges that contain nothing but pods",
		})
	}
	return usable, found
}

// withoutBroadcast returns prefixes that cover a range except for 255.255.255.252/30, which cannot be a Pod CIDR.
// Blocking all of 240.0.0.0/4 would drop the host's broadcasts, and with them DHCP.
func withoutBroadcast(r netip.Prefix) (parts []netip.Prefix) {
	if !r.Contains(netip.MustParseAddr("255.255.255.255")) {
		return []netip.Prefix{r}
	}

	const smallestPodCIDR = 30
	start := r.Addr()
	for bits := r.Bits() + 1; bits <= smallestPodCIDR; bits++ {
		lowerHalf := netip.PrefixFrom(start, bits)
		parts = append(parts, lowerHalf)
		start = inet.Last(lowerHalf).Next()
	}
	return parts
}
