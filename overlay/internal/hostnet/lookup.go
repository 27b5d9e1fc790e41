package hostnet

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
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

// AfterLinkChanges calls update until it succeeds, after each change of a link or an address, until ctx ends.
func AfterLinkChanges(ctx context.Context, netNS string, update func() error) error {
	err := netns.Within(netNS, func() error {
		return nl.Watch(ctx, nil, []nl.EventKind{nl.LinkEvent, nl.AddrEvent}, func(events []nl.Event) {
			if nl.OnlyPortStates(events) {
				return
			}

			began := time.Now()
			for update() != nil && wait.Sleep(ctx, time.Second) {
				began = time.Now()
			}
			wait.Sleep(ctx, min(20*time.Since(began), time.Second)) // pods that come and go cause many events
		})
	})
	if errors.Is(err, errors.ErrUnsupported) { // another platform, which the engine reports
		<-ctx.Done()
		return nil
	}
	if err != nil {
		return fmt.Errorf("watch links: %w", err)
	}
	return nil
}
