package underlay

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// HiddenGateways returns a warning for each default gateway that lies in a Pod CIDR. The planner accepts such a CIDR if
// the host's network is larger, and refusing it would take running pods away.
func (o *Observer) HiddenGateways() (found reconcile.Findings) {
	conn, err := nl.Open()
	if err != nil {
		return nil // the targets report it
	}
	defer conn.Close()

	for _, family := range []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()} {
		gateway, link := nextHop(conn, nat.Elsewhere(family))
		if !gateway.IsGlobalUnicast() {
			continue
		}

		// Only a diverted route to the gateway is worth a search through thousands of peers.
		t, _ := o.Tracker.Summary()
		if via, out := nextHop(conn, gateway); via.IsValid() || out != link {
			t, _ = o.Tracker.Topology()
		}
		if t.Self != nil {
			found = append(found, hiddenBy(slices.Concat([]overlay.Peer{*t.Self}, t.Peers), gateway)...)
		}
	}
	return found
}

// nextHop returns the gateway and the link index of the route to an address. Both are zero without a route.
func nextHop(conn *nl.Conn, to netip.Addr) (gateway netip.Addr, link int) {
	routes, err := conn.RouteTo(to)
	if err != nil || len(routes) == 0 {
		return netip.Addr{}, 0
	}
	return inet.Addr(routes[0].Gw), routes[0].LinkIndex
}

func hiddenBy(nodes []overlay.Peer, gateway netip.Addr) reconcile.Findings {
	for _, node := range nodes {
		for _, cidr := range node.PodCIDRs {
			if cidr.Contains(gateway) {
				return reconcile.Findings{{
					Code: codes.GatewayInPodCIDR, Subject: gateway.String(),
					Message: fmt.Sprintf("the Pod CIDR %v of node %q contains this host's gateway %v, "+
						"so packets for that router and its neighbors go to pods", cidr, node.Name, gateway),
					Fix: "give the cluster a pod range outside the nodes' network (kubeadm: --pod-network-cidr)",
				}}
			}
		}
	}
	return nil
}
