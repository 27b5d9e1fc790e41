package uninstall

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// obstacles returns the reasons why uninstall cannot start. If there are pods, it returns only this
// reason, because the advice for the bridge is valid only without pods.
func (r removal) obstacles() error {
	links, err := host.Links()
	if err != nil {
		return err
	}
	return cmp.Or(r.podsLeft(links), errors.Join(r.foreignBridge(links), r.foreignConflist()))
}

// podsLeft returns an error if the host still has pod interfaces of the network: links with its alias or in its
// records, ports of its segments, and unless it is replaced, ports of its bridge and other links with a route to an IP
// in its subnets.
func (r removal) podsLeft(links []netif.Link) error {
	own, _ := host.Named(links, r.bridge)
	isOnSegment := segmentPorts(r.Files.Network, links)
	var left []string
	for _, link := range links {
		_, marked := host.Owner(r.Files.Network, link)
		isPort := !r.replaced && own.Kind == "bridge" && link.Master == own.Index
		if marked || isPort || isOnSegment(link) || slices.Contains(r.recorded, link.Name) {
			left = append(left, link.Name)
		}
	}
	if link := host.UnmarkedPod(links, r.subnets); link != "" && !slices.Contains(left, link) {
		left = append(left, link)
	}
	if len(left) == 0 {
		return nil
	}

	examples := strings.Join(left[:min(len(left), 3)], ", ")
	return fmt.Errorf("%d pod interfaces of network %q are still attached, such as %s; delete the pods and try again, "+
		"but first stop any DaemonSet that would recreate them", len(left), r.Files.Network, examples)
}

// segmentPorts returns a function that reports whether a link leads from a network's segments to a pod or a VM. Its
// alias would name the tenant's network. It has the segments' group even after its bridge was deleted, unless another
// program has attached it.
func segmentPorts(network string, links []netif.Link) func(netif.Link) bool {
	names := segment.Of(network)
	inGroup := map[int]bool{}
	ofOtherNetwork := map[int]bool{} // Two networks may have the same group.
	for _, link := range links {
		id, _ := segment.ParseAlias(link.Alias)
		inGroup[link.Index] = link.Group == names.Group()
		ofOtherNetwork[link.Index] = id != "" && !names.Owns(id)
	}

	return func(link netif.Link) bool {
		isAgents := link.Kind == "bridge" || link.Kind == "vxlan"
		isMarked := inGroup[link.Index] || inGroup[link.Master]
		return isMarked && !isAgents && !ofOtherNetwork[link.Master]
	}
}

// foreignBridge returns an error if our plugin did not create the bridge.
func (r removal) foreignBridge(links []netif.Link) error {
	switch link, exists := host.Named(links, r.bridge); {
	case !exists, r.replaced:
	case link.Kind != "bridge":
		return fmt.Errorf(`%s is a %s, not a bridge; set -bridge= to skip it`, link.Name, link.Kind)
	case !strings.HasPrefix(link.Alias, bridge.Mark):
		return fmt.Errorf(`the bridge %s was created by another program; set -bridge= to skip it, or run ip link delete %s`,
			link.Name, link.Name)
	}
	return nil
}

// foreignConflist returns an error if the conflist is not this network's.
func (r removal) foreignConflist() error {
	if r.Files.Name == "" {
		return nil
	}
	if err := r.Files.Foreign(); err != nil {
		return fmt.Errorf(`%w; set -conflist= to skip it, or set -network to uninstall another network`, err)
	}
	return nil
}

// LateADD is the time within which an ADD that has read the conflist creates its interface, once it has the host lock.
// Until then, it only allocates IPs.
const LateADD = 2 * time.Second

const pollInterval = 50 * time.Millisecond

// awaitPods returns an error as soon as there are pods, and nil if none appears within LateADD. Time spent waiting
// for the lock does not count, because an ADD may be waiting too.
func (r removal) awaitPods(ctx context.Context) error {
	for left := LateADD; ; left -= pollInterval {
		if err := r.latePods(ctx); err != nil || left <= 0 {
			return err
		}
		if !wait.Sleep(ctx, pollInterval) {
			return ctx.Err()
		}
	}
}

// latePods returns an error if there are pods. It takes the host lock, which an ADD holds while it creates an
// interface.
func (r removal) latePods(ctx context.Context) error {
	ns, err := netif.Current()
	if err != nil {
		return err
	}
	defer ns.Close()

	unlock, err := ns.Lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	links, err := ns.Links()
	if err != nil {
		return err
	}
	if err := r.podsLeft(links); err != nil {
		return fmt.Errorf("pods were attached during the uninstall, so the conflist is kept: %w", err)
	}
	return nil
}
