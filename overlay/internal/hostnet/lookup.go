package hostnet

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay"
)

// A Link is an interface of the host.
type Link struct {
	Name, Kind, Alias string
	Index, Master     int
	Up                bool
	Addrs             []netip.Addr // Only those of global scope are listed.
}

// Paired reports whether the link is one end of a pair.
func (l Link) Paired() bool { return l.Kind == "veth" || l.Kind == "netkit" }

// An Exit is the link and source address that the node uses to reach an address. It is zero without a route.
type Exit struct {
	Link   string
	Source netip.Addr
}

// LinksTo returns each interface that leads to one of these peers. "" stands for a peer without a route.
func (r *Routes) LinksTo(peers []overlay.Peer) (links []string) {
	for _, p := range peers {
		if link := r.To(p.Underlay).Link; !slices.Contains(links, link) {
			links = append(links, link)
		}
	}
	return links
}

// LinkTo returns the interface that leads to all these peers, or "".
func (r *Routes) LinkTo(peers []overlay.Peer) string {
	if links := r.LinksTo(peers); len(links) == 1 {
		return links[0]
	}
	return ""
}
