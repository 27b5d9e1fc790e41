package hostnet

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// SplitPodRanges returns the pod ranges whose unknown addresses a node may block, and a finding for each of the others.
// These contain an IP of the node, so blocking them would drop the traffic between nodes.
func SplitPodRanges(all []netip.Prefix, self overlay.Peer) (usable []netip.Prefix, found reconcile.Findings) {
	for _, r := range all {
		if !r.Contains(self.Underlay) && !r.Contains(self.Alternate) {
			usable = append(usable, r)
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
