package gc

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"slices"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/ipam/orphan"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// findDead returns the leases of the containers that show no sign of life. It reads the leases first, in the order of
// an ADD, and takes each costlier step only while some leases are still unexplained.
func (r *Reclaimer) findDead(ctx context.Context, file conflist.File) ([]lease, error) {
	leases, err := readLeases(ctx, file)
	if err != nil {
		return nil, err
	}
	links, err := host.Links()
	if err != nil {
		return nil, err
	}

	subnets := conflist.Subnets(file.Text)
	alive, unexplained := linkedContainers(file.Name, subnets, leases, links)
	isAlive := func(l lease) bool { return alive[l.Owner.ContainerID] }
	leases = slices.DeleteFunc(leases, isAlive)
	if len(leases) == 0 {
		return nil, nil
	}

	if err := r.addKnownToRuntime(ctx, alive); err != nil {
		return nil, err
	}
	leases = slices.DeleteFunc(leases, isAlive)
	if len(leases) == 0 {
		return nil, nil
	}

	if err := addMounted(leases, alive); err != nil {
		return nil, err
	}
	leases = slices.DeleteFunc(leases, isAlive)
	if len(leases) == 0 {
		return nil, nil
	}

	if port, found := portOfPods(unexplained, links, conflist.KeysOf(file.Text)[0].Bridge, subnets); found {
		return nil, fmt.Errorf("the bridge port %s has no known IP, so it may lead to a VM that uses any of them; "+
			"delete its pod, or remove the stale leases yourself", port.Name)
	}
	return orphans(ctx, file.Name, subnets, leases)
}

// linkedContainers returns the IDs of the containers that have a link on the host. Flannel and the reference plugins
// set no alias, so their pods count by the IPs behind a link and by the routes to it. unexplained has the pairs without
// an alias or an IP of the network.
func linkedContainers(
	network string, subnets []netip.Prefix, leases []lease, links []netif.Link,
) (alive map[string]bool, unexplained []netif.Link) {
	owners := map[netip.Addr]string{}
	for _, l := range leases {
		owners[l.Address] = l.Owner.ContainerID
	}

	alive = map[string]bool{}
	for _, link := range links {
		if owner, marked := netif.ParseOwner(link.Alias); marked {
			alive[owner.ContainerID] = alive[owner.ContainerID] || owner.Network == network
			continue
		}
		if !link.Paired() {
			continue
		}

		addrs := host.PodAddresses(link.Name)
		if link.Master == 0 {
			addrs = append(addrs, host.RoutedHosts(link)...)
		}

		explained := false
		for _, addr := range addrs {
			id, leased := owners[addr]
			if leased {
				alive[id] = true
			}
			explained = explained || leased || inSubnets(subnets, addr)
		}
		if !explained {
			unexplained = append(unexplained, link)
		}
	}
	return alive, unexplained
}

func inSubnets(subnets []netip.Prefix, addr netip.Addr) bool {
	return slices.ContainsFunc(subnets, func(p netip.Prefix) bool { return p.Contains(addr) })
}

// portOfPods returns one of the candidates that is a port of the named bridge, or of a former bridge of the subnets.
func portOfPods(candidates, links []netif.Link, bridge string, subnets []netip.Prefix) (_ netif.Link, found bool) {
	isGateway := func(p netip.Prefix) bool { return inSubnets(subnets, p.Addr()) }
	for _, master := range links {
		i := slices.IndexFunc(candidates, func(port netif.Link) bool { return port.Master == master.Index })
		if i < 0 {
			continue
		}

		addrs, err := host.LinkAddresses(master)
		if err != nil || master.Name == bridge || slices.ContainsFunc(addrs, isGateway) {
			return candidates[i], true
		}
	}
	return netif.Link{}, false
}

// addKnownToRuntime adds the containers that the runtime lists, and those whose cached namespace still exists. Such a
// pod keeps its IP in Kubernetes even if it has lost its link. By default the agent sees neither list nor cache.
func (r *Reclaimer) addKnownToRuntime(ctx context.Context, alive map[string]bool) error {
	cached, _ := r.Settings.runner().Cached(nil) // a power cut leaves damaged entries, along with dead pods
	for _, c := range cached {
		if path := namespaceOf(c); path != "" {
			_, err := os.Stat(path)
			alive[c.ContainerID] = alive[c.ContainerID] || !errors.Is(err, fs.ErrNotExist)
		}
	}

	if r.Settings.Sandboxes == nil {
		return nil
	}
	listed, err := r.Settings.Sandboxes(ctx)
	for id := range listed { // a stopped pod still gets its DEL
		alive[id] = true
	}
	return err
}

// addMounted adds the containers whose IPs are in a mounted namespace. An earlier conflist of the network may have had
// a plugin without links on the host, such as macvlan, and package orphan needs CAP_SYS_ADMIN to find its pods.
func addMounted(leases []lease, alive map[string]bool) error {
	addrs, err := host.MountedAddresses(host.NamespaceDir)
	for _, l := range leases {
		if slices.Contains(addrs, l.Address) {
			alive[l.Owner.ContainerID] = true
		}
	}
	return err
}

// orphans returns the leases whose IPs are not in any other namespace that the agent can see.
func orphans(ctx context.Context, network string, subnets []netip.Prefix, leases []lease) (dead []lease, _ error) {
	attachments := make([]orphan.Attachment, len(leases))
	for i, l := range leases {
		attachments[i] = orphan.Attachment{Owner: l.Owner, Addresses: []netip.Addr{l.Address}}
	}

	// The plugin is one of ours, by any name. Reclaim checks the age itself.
	paired := orphan.Network{Name: network, Plugin: conflist.PTPType, Subnets: subnets, Grace: noGrace}
	verdicts, err := orphan.Judge(ctx, paired, attachments)
	for i, v := range verdicts {
		switch v.State {
		case orphan.Orphan:
			dead = append(dead, leases[i])
		case orphan.Unknown:
			return nil, errors.New(v.Reason)
		default:
		}
	}
	return dead, err
}
