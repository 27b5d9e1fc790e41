// Package host reads the node that the agent runs on: its links, files, mounts, rights and container runtime.
package host

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/netif"
)

// Links returns the links of the node.
func Links() ([]netif.Link, error) {
	ns, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	return ns.Links()
}

// LockLinks opens the host's namespace and blocks ADD and DEL of our plugins until release.
func LockLinks(ctx context.Context) (ns *netif.Namespace, release func(), err error) {
	ns, err = netif.Current()
	if err != nil {
		return nil, nil, err
	}
	unlock, err := ns.Lock(ctx)
	if err != nil {
		ns.Close()
		return nil, nil, err
	}
	return ns, func() { unlock(); ns.Close() }, nil
}

// Link returns one link of the node.
func Link(name string) (netif.Link, error) {
	ns, err := netif.Current()
	if err != nil {
		return netif.Link{}, err
	}
	defer ns.Close()
	return ns.Link(name)
}

// LinkWith returns the link that has an address. It is zero if none is found.
func LinkWith(address netip.Addr) netif.Link {
	ns, err := netif.Current()
	if err != nil {
		return netif.Link{}
	}
	defer ns.Close()
	links, _ := ns.Links()
	for _, link := range links {
		if _, ofPod := netif.ParseOwner(link.Alias); ofPod {
			continue
		}
		has, _ := ns.On(link).Addresses()
		if slices.ContainsFunc(has, func(p netip.Prefix) bool { return p.Addr() == address }) {
			return link
		}
	}
	return netif.Link{}
}

// DeviceGone returns an error text if the tunnel device was removed or is down, else "". It also returns "" for a
// backend without a device, and if the check fails.
func DeviceGone(device string) string {
	if device == "" {
		return ""
	}
	switch link, err := Link(device); {
	case errors.Is(err, netif.ErrNotFound):
		return fmt.Sprintf("the agent has just started, and the tunnel device %s is not there", device)
	case err == nil && !link.Up:
		return fmt.Sprintf("the agent has just started, and the tunnel device %s is down", device)
	}
	return ""
}

// Owner returns the attachment of a network for which a plugin has marked a link.
func Owner(network string, link netif.Link) (netif.Owner, bool) {
	owner, ok := netif.ParseOwner(link.Alias)
	return owner, ok && owner.Network == network
}

// UnmarkedPod returns the name of a link without a mark that leads to a pod in the subnets, or "". It finds the pods of
// routing plugins by their routes, and does not look at the ports of bridges.
func UnmarkedPod(links []netif.Link, subnets []netip.Prefix) string {
	ns, err := netif.Current()
	if err != nil {
		return ""
	}
	defer ns.Close()
	toPod := func(r netif.Route) bool {
		inside := func(p netip.Prefix) bool { return p.Contains(r.Dst.Addr()) }
		return r.Dst.IsSingleIP() && slices.ContainsFunc(subnets, inside)
	}
	for _, link := range links {
		if _, marked := netif.ParseOwner(link.Alias); marked || link.Master != 0 || !link.Paired() {
			continue
		}
		if routes, _ := ns.On(link).Routes(); slices.ContainsFunc(routes, toPod) {
			return link.Name
		}
	}
	return ""
}

// Setting returns a sysctl, or "" if it cannot be read.
func Setting(key string) string {
	value, _ := os.ReadFile("/proc/sys/" + key)
	return strings.TrimSpace(string(value))
}

// HasBridgeNetfilter reports whether br_netfilter is loaded or built in. The kernel does not load it on demand.
func HasBridgeNetfilter() bool { return Setting("net/bridge/bridge-nf-call-iptables") != "" }

// NoBridgeNetfilter is the warning for a bridge without that module.
const NoBridgeNetfilter = "br_netfilter is not loaded, so pods of this node cannot reach each other through a " +
	"Service, and isolated pods do not start; run modprobe br_netfilter on the host, and add it to /etc/modules-load.d"

// IsNamespace is false for the empty file that a later namespace is in a mount without propagation.
func IsNamespace(path string) bool {
	ns, err := netif.Open(path)
	if err == nil {
		ns.Close()
	}
	return err == nil
}
