package repair

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/neighbor"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// A search finds the MAC addresses that a deleted pod has left to another, as when a VM starts in a new pod before the
// old one is gone. The bridge did not learn such an address while it was pinned elsewhere, and it floods nothing to
// pods. So the clients that know the address would lose their packets until they give up on it.
//
// The node therefore asks for each pod IP whose MAC address may be unknown. The bridge learns from the answer, which
// also serves the clients in other pods.
type search struct {
	bridge       int                  // the index
	gatewayLinks []int                // the node's links to the pods: the bridge, and the gateways of its VLANs
	podIPs       map[int][]netip.Addr // by the index of the port
}

// requestSearch replaces a search that is still waiting.
func (b *bridgeLook) requestSearch() {
	s := search{bridge: b.bridge, gatewayLinks: b.gatewayLinks, podIPs: map[int][]netip.Addr{}}
	for _, p := range b.pods {
		s.podIPs[p.link.Index] = p.addrs
	}

	select {
	case <-b.searches:
	default:
	}
	b.searches <- s // it has room, because looks don't run concurrently
}

func (s search) run(ctx context.Context, bridgeName string) error {
	conn, err := nl.Open()
	if err != nil {
		return err
	}
	defer conn.Close()

	known, err := knownMACs(conn, s.bridge)
	if err != nil {
		return err
	}
	resolved, err := forgetUnknownNeighbors(conn, s.gatewayLinks, known)

	// The namespaces of most pods need no reading, because the node has resolved their IPs.
	skipped := map[int]nl.FarEnd{}
	for port, addrs := range s.podIPs {
		if !slices.ContainsFunc(addrs, func(addr netip.Addr) bool { return !resolved[addr] }) {
			skipped[port] = nl.FarEnd{Port: true}
		}
	}
	ends, endsErr := nl.ViewOf(ctx).FarEnds(conn, bridgeName, skipped)

	errs := []error{err, endsErr}
	for _, end := range ends {
		for _, addr := range s.podIPs[end.Index] {
			isOrdinary := slices.Contains(end.Addrs, addr) && known[string(end.MAC)]
			if !resolved[addr] && !isOrdinary {
				errs = append(errs, s.solicit(conn, addr))
			}
		}
	}
	return errors.Join(errs...)
}

// solicit makes the kernel resolve an address as if it had a packet for it, which needs no raw socket.
func (s search) solicit(conn *nl.Conn, addr netip.Addr) (err error) {
	for _, link := range s.gatewayLinks {
		use := &netlink.Neigh{LinkIndex: link, IP: addr.AsSlice(), State: netlink.NUD_INCOMPLETE, Flags: netlink.NTF_USE}
		err = errors.Join(err, conn.SetNeighbor(use))
	}
	return err
}

// knownMACs returns the addresses for which a bridge has a port, as strings of their bytes.
func knownMACs(conn *nl.Conn, bridge int) (map[string]bool, error) {
	entries, err := neighbor.Entries(conn, bridge)
	known := make(map[string]bool, len(entries))
	for _, e := range entries {
		known[string(e.MAC[:])] = true
	}
	return known, err
}

// forgetUnknownNeighbors deletes the node's learned neighbor entries whose MAC address the bridge doesn't know. Such an
// address may be behind a pod. The next packet then waits for a broadcast, instead of being lost. It returns the IPs
// that still have a MAC address.
func forgetUnknownNeighbors(conn *nl.Conn, links []int, known map[string]bool) (kept map[netip.Addr]bool, err error) {
	const learned = netlink.NUD_REACHABLE | netlink.NUD_STALE | netlink.NUD_DELAY | netlink.NUD_PROBE

	kept = map[netip.Addr]bool{}
	for _, link := range links {
		all, _ := conn.Neighbors(link, netlink.FAMILY_ALL) // an entry that is missed fails within a minute
		for _, n := range all {
			switch {
			case n.State&learned != 0 && !known[string(n.HardwareAddr)]:
				err = errors.Join(err, conn.DelNeighbor(&n))
			case len(n.HardwareAddr) > 0:
				kept[inet.Addr(n.IP)] = true
			}
		}
	}
	return kept, err
}
