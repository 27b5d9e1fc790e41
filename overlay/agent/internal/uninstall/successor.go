package uninstall

// The next network often takes over our bridge and the Pod CIDRs before the uninstaller runs, so a port or a route no
// longer shows that a pod is ours.

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/pods"
)

// hasSuccessor reports whether the runtime has another network, and the pods that need our conflist can be told from
// that network's. Those of flannel or a foreign plugin cannot, because their links lack our alias.
func (r removal) hasSuccessor() bool {
	present := r.Files.Own()
	first := conflist.KeysOf(present)[0].Type
	marksLinks := r.Files.IsBridgeOrPTP(first)
	if r.Flannel.Step != "" || (present != nil && !marksLinks) {
		return false
	}

	other, _ := r.Files.HasOtherNetwork() // on a doubt, every port and route counts
	return other
}

// recordedLinks returns the names of the links that the network's notices and leases stand for. They identify a pod
// whose link has lost its alias. The links of stale ones don't exist.
func (r removal) recordedLinks(ctx context.Context) ([]string, error) {
	names := slices.Collect(maps.Keys(pods.Names(r.Files)))
	leases, err := host.Leases(ctx, r.Files.DataDir, r.Files.Network)
	for _, lease := range leases {
		names = append(names, netif.HostName(lease.Owner.ContainerID, lease.Owner.IfName))
	}
	return names, err
}

// bridgeServesOthers reports whether the network does not use a bridge, and the default one is foreign or has ports.
func (r removal) bridgeServesOthers() bool {
	unused := r.Files.UsedBridge() == ""
	if present := r.Files.Own(); present != nil {
		unused = unused || conflist.KeysOf(present)[0].Routes()
	}
	link, err := host.Link(r.bridge)
	if !unused || r.BridgeGiven || err != nil {
		return false
	}

	links, _ := host.Links() // obstacles reports the error
	isPort := func(port netif.Link) bool { return port.Master == link.Index }
	return !strings.HasPrefix(link.Alias, bridge.Mark) || slices.ContainsFunc(links, isPort)
}

// handOverBridge leaves the bridge to the next network's pods, without our alias, or deletes it if they don't use it.
func (r removal) handOverBridge(ctx context.Context) error {
	links, err := host.Links()
	link, _ := host.Named(links, r.bridge)
	if err != nil || !strings.HasPrefix(link.Alias, bridge.Mark) {
		return err
	}

	ports := slices.DeleteFunc(links, func(l netif.Link) bool { return l.Master != link.Index || l.Alias == bridge.Mark })
	if len(ports) == 0 {
		return bridge.Cleanup(ctx, link.Name)
	}
	for _, port := range ports {
		if _, marked := netif.ParseOwner(port.Alias); marked {
			return nil // that network uses our plugin too, and its uninstaller needs the alias
		}
	}
	return host.ClearAlias(link)
}
