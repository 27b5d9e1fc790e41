// Package host reads the node that the agent runs on: its links, files, mounts, capabilities and container runtime.
package host

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/reconcile"
)

// read calls get with the node's network namespace.
func read[T any](get func(*netif.Namespace) (T, error)) (result T, _ error) {
	ns, err := netif.Current()
	if err != nil {
		return result, err
	}
	defer ns.Close()
	return get(ns)
}

// Links returns the links of the node, from a new dump.
func Links() ([]netif.Link, error) { return read((*netif.Namespace).Links) }

// Snapshot is [Links] from the agent's shared view, if ctx has one.
func Snapshot(ctx context.Context) ([]netif.Link, error) {
	return read(func(ns *netif.Namespace) ([]netif.Link, error) { return ns.Snapshot(ctx) })
}

// Watch calls changed after each change of the node's links, until ctx ends.
func Watch(ctx context.Context, changed func()) error {
	ns, err := netif.Current()
	if err != nil {
		return err
	}
	defer ns.Close()
	return ns.Watch(ctx, changed)
}

// Named returns the link with the given name, and whether the list has one.
func Named(links []netif.Link, name string) (netif.Link, bool) {
	if i := slices.IndexFunc(links, func(link netif.Link) bool { return link.Name == name }); i >= 0 {
		return links[i], true
	}
	return netif.Link{}, false
}

// Link returns one link of the node.
func Link(name string) (netif.Link, error) {
	return read(func(ns *netif.Namespace) (netif.Link, error) { return ns.Link(name) })
}

// ClearAlias removes the alias of a link.
func ClearAlias(link netif.Link) error {
	ns, err := netif.Current()
	if err != nil {
		return err
	}
	defer ns.Close()
	return ns.On(link).SetAlias("")
}

// LinkWith returns the link that has an address. It is zero if none is found.
func LinkWith(address netip.Addr) netif.Link {
	all, _ := Addresses(nil) // after an error, none is found
	for _, index := range all[address] {
		link, err := read(func(ns *netif.Namespace) (netif.Link, error) { return ns.LinkByIndex(index) })
		if _, ofPod := netif.ParseOwner(link.Alias); err == nil && !ofPod {
			return link
		}
	}
	return netif.Link{}
}

// Addresses returns the node's own addresses, each with the indexes of its links. The view may be nil.
func Addresses(view *nl.View) (map[netip.Addr][]int, error) {
	conn, err := nl.Open()
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	addrs, err := view.Addrs(conn, nil, syscall.AF_UNSPEC)
	services, _ := conn.Link(nat.IPVSLink) // most nodes lack it
	all := map[netip.Addr][]int{}
	for _, a := range addrs {
		if services == nil || a.LinkIndex != services.Attrs().Index {
			ip := inet.Addr(a.IP)
			all[ip] = append(all[ip], a.LinkIndex)
		}
	}
	return all, err
}

// LinkAddresses returns the addresses of a link.
func LinkAddresses(link netif.Link) ([]netip.Prefix, error) {
	return read(func(ns *netif.Namespace) ([]netip.Prefix, error) { return ns.On(link).Addresses() })
}

// RoutedVia returns the destinations that a link reaches through a gateway; none if the link is absent.
func RoutedVia(link string) map[netip.Prefix]bool {
	routes, _ := read(func(ns *netif.Namespace) ([]netif.Route, error) { return ns.Named(link).Routes() })
	found := map[netip.Prefix]bool{}
	for _, r := range routes {
		if r.Via.IsValid() {
			found[r.Dst] = true
		}
	}
	return found
}

// RoutedHosts returns the single IPs that the host routes to a link.
func RoutedHosts(link netif.Link) (addrs []netip.Addr) {
	routes, _ := read(func(ns *netif.Namespace) ([]netif.Route, error) { return ns.On(link).Routes() }) // it may be gone
	for _, r := range routes {
		if r.Dst.IsSingleIP() {
			addrs = append(addrs, r.Dst.Addr())
		}
	}
	return addrs
}

// PodAddresses returns the IPs of the pod behind a link; none if the pod is starting or has ended.
func PodAddresses(link string) []netip.Addr {
	addrs, _ := read(func(ns *netif.Namespace) ([]netip.Addr, error) { return ns.PeerAddresses(link) })
	return addrs
}

// DeviceGone returns an error text if the tunnel device was removed or is down, else "". It also returns "" for a
// backend without a device, and if the check fails.
func DeviceGone(device string) string {
	if device == "" {
		return ""
	}

	switch link, err := Link(device); {
	case errors.Is(err, netif.ErrNotFound):
		return fmt.Sprintf("the agent has just started, and the tunnel device %s does not exist", device)
	case err == nil && !link.Up:
		return fmt.Sprintf("the agent has just started, and the tunnel device %s is down", device)
	}
	return ""
}

// CountPods returns the number of links that a plugin has marked for a network.
func CountPods(network string, links []netif.Link) (count int) {
	for _, link := range links {
		if _, ours := Owner(network, link); ours {
			count++
		}
	}
	return count
}

// Owner returns the attachment in a link's alias, and whether it belongs to the network.
func Owner(network string, link netif.Link) (netif.Owner, bool) {
	owner, ok := netif.ParseOwner(link.Alias)
	return owner, ok && owner.Network == network
}

// UnmarkedPod returns the name of a link without our alias that leads to a pod in the subnets, or "". It finds the pods
// of routing plugins by their routes, and ignores bridge ports.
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

// LacksBridgeNetfilter reports whether br_netfilter is certainly missing, and its sysctls are not just unreadable.
func LacksBridgeNetfilter() bool {
	conn, err := nl.Open()
	if err != nil {
		return false
	}
	defer conn.Close()

	_, ofModule := conn.Sysctl("net/bridge/bridge-nf-call-iptables")
	_, ofAnyKernel := conn.Sysctl("net/ipv4/ip_forward")
	return errors.Is(ofModule, nl.ErrNotFound) && ofAnyKernel == nil
}

// NoBridgeNetfilter is the reason to avoid a bridge without that module.
const NoBridgeNetfilter = "a bridge needs the module br_netfilter, which is not loaded"

// BridgeObstacle returns why this kernel is unfit for a bridge, or "". WSL2's has br_netfilter, but no bridge family.
func BridgeObstacle() string {
	switch {
	case !HasBridgeNetfilter():
		return NoBridgeNetfilter
	case nft.LacksBridgeRules():
		return "policies on a bridge need the bridge family of nftables with nft_meta_bridge, which the kernel lacks"
	}
	return ""
}

// BridgeNetfilterFinding returns the warning for a bridge without that module.
func BridgeNetfilterFinding() reconcile.Finding {
	return reconcile.Finding{
		Code: codes.BrNetfilterMissing, Subject: "br_netfilter",
		Message: "br_netfilter is not loaded, so pods of this node cannot reach each other through a Service, " +
			"and pods that a policy isolates do not start",
		Fix: "run modprobe br_netfilter on the host, and add it to /etc/modules-load.d",
	}
}

// CheckNamespace returns an error if the agent cannot enter a pod's namespace. Without CAP_SYS_ADMIN it matches
// [io/fs.ErrPermission]. In a mount without propagation, the path of a later pod is only an empty file.
func CheckNamespace(path string) error {
	ns, err := netif.Open(path)
	if err != nil {
		return err
	}
	ns.Close()
	return nil
}
